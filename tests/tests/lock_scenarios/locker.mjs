// Drives the JavaScript client in the lock scenarios. locker.rs describes its arguments and output.

import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../controller/client/js/src/index.js";

const [verb, key, waitS] = process.argv.slice(2);
const deadlineMs = parseInt(process.env.HOLDFAST_TIMEOUT ?? "30s", 10) * 1_000;

async function hold() {
  const terminated = new AbortController();
  const { signal } = terminated;
  process.on("SIGTERM", () => terminated.abort());
  /** @param {{ token: number }} lease */
  const work = async ({ token }) => {
    console.log(String(token));
    await sleep(3_600_000, undefined, { signal });
  };
  try {
    await new Client(undefined, { deadlineMs }).hold(key, work, { waitMs: Number(waitS) * 1_000, signal });
  } catch (error) {
    if (!signal.aborted) throw error;
  }
}

async function watch() {
  for await (const { kind } of new Client().watchKeys({ prefix: key })) console.log(kind);
}

(verb === "hold" ? hold() : watch()).catch((error) => {
  console.error(String(error));
  process.exitCode = 1;
});
