// Campaigns for the key "leader", publishes ADDRESS while it leads, and steps down on SIGTERM.
//
// HOLDFAST_CONTROLLER=http://127.0.0.1:7101 node election.js 10.0.0.5:8080

import { once } from "node:events";

import { Client, LeaseLost } from "holdfast-client";

const address = process.argv[2];
const client = new Client();
const terminated = new AbortController();
const { signal } = terminated;
process.on("SIGTERM", () => terminated.abort());

/** @param {import("holdfast-client").Lease} lease */
async function lead(lease) {
  console.log(`${address} leads with token ${lease.token}`);
  // The leader's work goes here. It ends with the lease's signal: at a loss, or on SIGTERM.
  // If it is still running at the hard deadline, the client ends the process.
  await once(lease.signal, "abort");
  console.log(`${address} leads no more`);
  // The work has stopped, so even after a loss the successor need not wait.
  await lease.release();
}

async function campaign() {
  const options = { holder: address, ttlMs: 6_000, waitMs: Infinity, signal };
  for (;;) {
    await client.hold("leader", lead, options).catch((error) => {
      if (!(error instanceof LeaseLost)) throw error;
    });
  }
}

async function follow() {
  const watch = client.watchHolder("leader", { signal });
  for await (const leader of watch) {
    if (leader) console.log(`the leader is ${leader.holder}`);
    else console.log(watch.isKnown ? "there is no leader" : "the leader is unknown");
  }
}

await Promise.all([campaign(), follow()]).catch((error) => {
  if (!signal.aborted) throw error;
});
