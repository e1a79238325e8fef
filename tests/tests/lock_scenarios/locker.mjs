// Drives the JavaScript client in the lock scenarios. locker.rs describes its arguments and output.

/* global Atomics, SharedArrayBuffer */

import assert from "node:assert/strict";
import { once } from "node:events";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";

import { Client, LeaseLost } from "../../../controller/client/js/src/index.js";

const HOUR_MS = 3_600_000;
/** How long after the end of the block every way to learn of a loss must have reported it. */
const REPORT_MS = 2_000;

const [verb, key, seconds, stepMs] = process.argv.slice(2);
const deadlineMs = parseInt(process.env.HOLDFAST_TIMEOUT ?? "30s", 10) * 1_000;
const terminated = new AbortController();

/** Holds the key and prints its token. SIGTERM aborts the wait or the work, and is no error. */
async function holdFor(work, options) {
  const { signal } = terminated;
  process.on("SIGTERM", () => terminated.abort());
  const announced = (lease) => {
    console.log(String(lease.token));
    return work(lease);
  };
  try {
    await new Client(undefined, { deadlineMs }).hold(key, announced, { ...options, signal });
  } catch (error) {
    if (!signal.aborted || error !== signal.reason) throw error;
  }
}

/** Starts each way to learn of a loss once. Each resolves to the `LeaseLost` that it has got. */
function lossReports(lease) {
  const { signal } = lease;
  const poll = async (hasEnded, cause) => {
    while (!hasEnded()) await sleep(20);
    return cause();
  };
  return [
    new Promise((resolve) => signal.addEventListener("abort", () => resolve(signal.reason))),
    lease.lost,
    once(signal, "abort").then(() => signal.reason),
    sleep(HOUR_MS, undefined, { signal }).catch((error) => error.cause),
    poll(() => signal.aborted, () => signal.throwIfAborted()).catch((error) => error),
    poll(() => !lease.held, () => lease.loss),
    poll(() => lease.loss, () => lease.loss),
  ];
}

async function work() {
  let lease;
  const reports = [];
  const block = (given) => {
    lease = given;
    reports.push(...lossReports(lease), ...lossReports(lease));
    return sleep(HOUR_MS, undefined, { signal: lease.signal });
  };
  const loss = await holdFor(block, { ttlMs: seconds * 1_000 }).catch((error) => error);
  if (loss === undefined) return;
  if (!(loss instanceof LeaseLost && lease)) throw loss;
  const silence = sleep(REPORT_MS, undefined, { ref: false });
  const causes = await Promise.all(reports.map((report) => Promise.race([report, silence])));
  const reasons = [...causes, lease.loss, lease.signal.reason].map((cause) => cause?.reason);
  assert.deepEqual(reasons, reasons.map(() => loss.reason));
  console.error(String(loss));
  console.log(`lost ${loss.reason}`);
  await sleep(HOUR_MS, undefined, { signal: terminated.signal }).catch(() => {});
}

async function blockInSteps({ signal }) {
  while (!signal.aborted) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Number(stepMs));
    await nextTurn();
  }
}

function blockForEver() {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
}

function printHolder(holder) {
  console.log(holder ? `${holder.token} ${holder.holder ?? holder.backend}` : "none");
}

const verbs = {
  hold: () => holdFor(({ signal }) => sleep(HOUR_MS, undefined, { signal }), { waitMs: seconds * 1_000 }),
  work,
  busy: () => holdFor(blockInSteps, { ttlMs: seconds * 1_000 }),
  stubborn: () => holdFor(blockForEver, { ttlMs: seconds * 1_000 }),
  holder: async () => printHolder(await new Client(undefined, { deadlineMs }).holder(key)),
  stop: async () => printHolder(await new Client(undefined, { deadlineMs }).stopKey(key)),
  async holders() {
    const watch = new Client(undefined, { deadlineMs }).watchHolder(key);
    for await (const holder of watch) {
      if (watch.isKnown) printHolder(holder);
      else console.log("unknown");
    }
  },
  async watch() {
    for await (const { kind } of new Client().watchKeys({ prefix: key })) console.log(kind);
  },
};

verbs[verb]().catch((error) => {
  console.error(String(error));
  process.exitCode = 1;
});
