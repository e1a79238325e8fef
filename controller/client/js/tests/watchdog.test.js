/** Blocks that outlive their keys. Each runs in a child process, which the client must end or spare. */

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { fakeController, refused } from "./fake.js";
import { until } from "./support.js";

const LINE = 'holdfast: ending the process, because the key "k" is lost and its block has not ended\n';
const LEASE = { token: 9, renew_in_ms: 1_000, soft_in_ms: 3_000, hard_in_ms: 5_000 };
const GRACE_MS = LEASE.hard_in_ms - LEASE.soft_in_ms;
/** What a busy machine may add to a deadline. It is less than a second grace. */
const SLACK_MS = 1_500;
const AS_PID_1 = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child"];

/** Starts a program whose block runs `body`, and waits until the block has begun. By default no renewal gets a response. */
async function start(t, body, { renew = () => {}, options = {}, wrapper = [], flags = [] } = {}) {
  const times = {};
  const { url } = await fakeController(t, ({ path }) => {
    const verb = path.split("/").pop();
    times[verb] ??= performance.now();
    return verb === "renew" ? renew() : [200, LEASE];
  });
  const program = `
    import { Client } from ${JSON.stringify(new URL("../src/index.js", import.meta.url))};
    import { setTimeout as sleep } from "node:timers/promises";
    const block = async (lease) => { console.log(process.pid); ${body} };
    process.on("exit", () => console.log("exit"));
    await new Client("${url}").hold("k", block, ${JSON.stringify(options)}).catch((error) => console.log(error.name));`;
  const [command, ...args] = [...wrapper, process.execPath, ...flags, "--input-type=module", "-e", program];
  const child = spawn(command, args, { timeout: 60_000, killSignal: "SIGKILL" });
  const output = { stdout: "", stderr: "" };
  for (const name of ["stdout", "stderr"]) child[name].on("data", (chunk) => (output[name] += chunk));
  const exited = once(child, "exit").then(([code]) => ({ code, atMs: performance.now() }));
  const ended = once(child, "close").then(async () => ({ ...(await exited), ...output }));
  await until(() => output.stdout);
  return { child, times, exited, ended };
}

function assertAbout(atMs, dueAtMs) {
  assert.ok(atMs > dueAtMs - GRACE_MS / 2 && atMs < dueAtMs + SLACK_MS, `it ended ${atMs - dueAtMs} ms after its deadline`);
}

async function assertKilled({ ended }, dueAtMs) {
  const { code, atMs, stdout, stderr } = await ended;
  assert.ok(code !== 0 && stderr.startsWith(LINE) && !stdout.includes("exit"), JSON.stringify({ code, stdout, stderr }));
  assertAbout(atMs, dueAtMs);
  return stdout;
}

async function assertSpared({ ended }, printed) {
  const { code, stdout, stderr } = await ended;
  assert.deepEqual([code, stdout.replace(/^\d+\n/, ""), stderr], [0, `${printed}exit\n`, ""]);
}

const hardAtMs = ({ times }) => times.acquire + LEASE.hard_in_ms;
/** Blocks the event loop in a way that costs no CPU. */
const BLOCK = "Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);";
const BLOCK_AT_LOSS = `lease.signal.onabort = () => { console.log(lease.loss.reason); ${BLOCK} }; await sleep(60_000);`;

const CASES = {
  async "a block that ignores its signal is ended at the hard deadline"(t) {
    const holder = await start(t, "await sleep(60_000);");
    await assertKilled(holder, hardAtMs(holder));
  },

  async "a blocked event loop does not delay the end"(t) {
    const holder = await start(t, BLOCK);
    await assertKilled(holder, hardAtMs(holder));
  },

  async "PID 1 is ended, also while its main thread and its thread pool are in system calls"(t) {
    if (spawnSync(AS_PID_1[0], [...AS_PID_1.slice(1), "true"]).status !== 0) return t.skip("PID namespaces are not allowed");
    const body = `
      const fs = await import("node:fs");
      const { execSync } = await import("node:child_process");
      for (let count = 0; count < 4; count += 1) fs.read(0, () => {});
      execSync("sleep 60");`;
    const holder = await start(t, body, { wrapper: ["sh", "-c", 'ulimit -c 0; exec "$@"', "-", ...AS_PID_1] });
    assert.equal(await assertKilled(holder, hardAtMs(holder)), "1\n");
  },

  async "a full pipe on standard error does not delay the end"(t) {
    const directory = mkdtempSync(`${tmpdir()}/holdfast-`);
    t.after(() => rmSync(directory, { recursive: true }));
    const pipe = `${directory}/pipe`;
    // The pipe is filled through another descriptor, so that standard error stays blocking.
    const body = `
      const { constants, openSync, writeSync } = await import("node:fs");
      const filler = openSync("${pipe}", constants.O_WRONLY | constants.O_NONBLOCK);
      for (let bytes = 4096; bytes >= 1; ) try { writeSync(filler, "x".repeat(bytes)); } catch { bytes /= 2; }
      ${BLOCK}`;
    const holder = await start(t, body, { wrapper: ["sh", "-c", 'mkfifo "$0" && exec "$@" 2<>"$0"', pipe] });
    assertAbout((await holder.exited).atMs, hardAtMs(holder));
  },

  async "a stop and a forced release leave the block its grace"(t) {
    const losses = { stopped: refused(410, "RenewalPrevented"), not_holder: refused(409, "NotHolder") };
    const checks = Object.entries(losses).map(async ([reason, refusal]) => {
      const holder = await start(t, BLOCK_AT_LOSS, { renew: () => refusal });
      await holder.exited;
      assert.ok((await assertKilled(holder, holder.times.renew + GRACE_MS)).includes(reason));
    });
    await Promise.all(checks);
  },

  async "a process that has slept gets its notice and its grace"(t) {
    const holder = await start(t, BLOCK_AT_LOSS);
    holder.child.kill("SIGSTOP");
    await sleep(LEASE.hard_in_ms + 500);
    holder.child.kill("SIGCONT");
    assert.ok((await assertKilled(holder, performance.now() + GRACE_MS)).includes("deadline"));
  },

  async "renewals move the deadline"(t) {
    await assertSpared(await start(t, "await sleep(6_000);", { renew: () => [200, LEASE] }), "");
  },

  async "a renewal of another token does not move the deadline"(t) {
    const holder = await start(t, "await sleep(8_000);", { renew: () => [200, { ...LEASE, token: 10 }] });
    await assertKilled(holder, hardAtMs(holder));
  },

  async "the end of the block disarms the watchdog"(t) {
    await assertSpared(await start(t, "await lease.lost; setTimeout(() => {}, 3_000);"), "LeaseLost\n");
  },

  async "a release disarms the watchdog"(t) {
    await assertSpared(await start(t, "await lease.release(); await sleep(6_000);"), "");
  },

  async "endProcess: false spares the process"(t) {
    await assertSpared(await start(t, "await sleep(6_000);", { options: { endProcess: false } }), "LeaseLost\n");
  },

  async "without worker threads, hold fails before it asks for the key"(t) {
    const flag = ["--permission", "--experimental-permission"].find((name) => process.allowedNodeEnvironmentFlags.has(name));
    if (!flag) return t.skip("this Node has no permission model");
    const holder = await start(t, "", { flags: [flag, "--allow-fs-read=*", "--no-warnings"] });
    await assertSpared(holder, "HoldfastError\n");
    assert.deepEqual(holder.times, {});
  },
};

test("the watchdog", { concurrency: 4 }, async (t) => {
  await Promise.all(Object.entries(CASES).map(([name, run]) => t.test(name, run)));
});
