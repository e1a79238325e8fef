/** Programs that block their event loop. They are child processes, so that the controller goes on. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { fakeController } from "./fake.js";
import { runProgram } from "./support.js";

const READY = [200, { status: "ready" }];

/** Asks for a status without retries, and blocks the event loop for each of `stepsMs`, one step a turn. */
function askWhileBlocked(urls, stepsMs) {
  return runProgram(`
    const client = new Client(${JSON.stringify(urls)}, { deadlineMs: 0 });
    await new Promise(setImmediate);
    const asked = client.status("b").then(({ status }) => status, (error) => error.message);
    for (const ms of ${JSON.stringify(stepsMs)}) {
      await new Promise(process.nextTick);
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
      await new Promise(setImmediate);
    }
    console.log(await asked);`);
}

test("a blocked event loop discards no progress", { concurrency: true }, async (t) => {
  const { url } = await fakeController(t, () => sleep(50, READY));
  const cases = {
    "a connection": async () => assert.equal(await askWhileBlocked(url, [2_100]), "ready"),
    "a response": async () => assert.equal(await askWhileBlocked(url, [20, 6_100]), "ready"),
    "a probe": async () => {
      const slow = await fakeController(t, () => sleep(4_000, READY));
      const other = await fakeController(t, () => READY);
      assert.equal(await askWhileBlocked([slow.url, other.url], [600, 600, 600]), "ready");
      assert.deepEqual([slow.probes.length > 0, other.probes.length], [true, 0]);
    },
  };
  await Promise.all(Object.entries(cases).map(([name, run]) => t.test(name, run)));
});
