/** Waits, cancellation and failover, against controllers that fail as each test says. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { Client, OutcomeUnknown } from "holdfast-client";

import { fakeController, refused } from "./fake.js";

const LEASE = [200, { token: 9, renew_in_ms: 30_000, soft_in_ms: 60_000, hard_in_ms: 90_000 }];
const DONE = [200, { updated: true }];
/** Tells a second from the timeout of an attempt. */
const SOON_MS = 5_000;

const verbs = ({ requests }) => requests.map(({ path }) => path.split("/").pop());
const tokenOf = ({ token }) => token;
const noWork = () => assert.fail("the key is not held");
const silence = () => {};

test("an endless wait outlasts an outage, with one claim and one body", async (t) => {
  t.mock.method(process, "emitWarning", silence);
  let backAtMs;
  const fake = await fakeController(t, () => {
    backAtMs ??= performance.now() + 300;
    return performance.now() < backAtMs ? [502, "Bad Gateway"] : LEASE;
  });
  assert.equal(await new Client(fake.url, { deadlineMs: 0 }).hold("k", tokenOf, { waitMs: Infinity }), 9);
  assert.deepEqual(verbs(fake), ["acquire", "acquire", "renew", "release"]);
  const [first, second] = fake.requests;
  assert.deepEqual([first.body.wait_ms, second.body], [Number.MAX_SAFE_INTEGER, first.body]);
  assert.ok(first.headers["x-holdfast-claim"] && !first.headers["idempotency-key"]);
  assert.equal(second.headers["x-holdfast-claim"], first.headers["x-holdfast-claim"]);
  assert.ok(Number(second.headers["x-holdfast-waited-ms"]) >= 300);
  assert.equal(process.emitWarning.mock.callCount(), 1);
});

test("a wait and a holder watch that reach no controller warn soon, and once", async (t) => {
  const warn = t.mock.method(process, "emitWarning", silence);
  const { url } = await fakeController(t, silence);
  const client = new Client(url.replace("http:", "https:"));
  const signal = AbortSignal.timeout(4_000);
  const waiting = client.hold("k", noWork, { waitMs: Infinity, signal });
  await Promise.allSettled([waiting, client.watchHolder("k", { signal }).next()]);
  const warnings = warn.mock.calls.map((call) => call.arguments[0]).sort();
  assert.equal(warnings.length, 2);
  assert.match(warnings[0], /still waiting.*EPROTO/);
  assert.match(warnings[1], /the watch.*EPROTO/);
});

test("a long wait whose connection breaks continues without a warning", async (t) => {
  const warn = t.mock.method(process, "emitWarning", silence);
  const fake = await fakeController(t, () => (fake.requests.length > 1 ? LEASE : sleep(2_200, "{")));
  assert.equal(await new Client(fake.url).hold("k", tokenOf, { waitMs: Infinity }), 9);
  assert.equal(warn.mock.callCount(), 0);
});

test("a grant for another request is not taken, and a gateway may replace a request's id", async (t) => {
  t.mock.method(process, "emitWarning", silence);
  for (const [id, isTaken] of [["holdfast-claim-other", false], ["of-a-gateway", true]]) {
    const fake = await fakeController(t, (_, response) => {
      if (fake.requests.length > 1) return refused(409, "KeyHeld");
      response.setHeader("x-request-id", id);
      return LEASE;
    });
    assert.equal(await new Client(fake.url).hold("k", tokenOf).catch(({ code }) => code), isTaken ? 9 : "KeyHeld");
    const { headers } = fake.requests[0];
    assert.equal(headers["x-request-id"], `holdfast-claim-${headers["x-holdfast-claim"]}`);
  }
});

test("a connect says how long it has waited, and a refusal that comes at once is final", async (t) => {
  const fake = await fakeController(t, () => refused(409, "KeyHeld"));
  await assert.rejects(new Client(fake.url).connect("k"), { code: "KeyHeld" });
  assert.deepEqual(verbs(fake), ["connect"]);
  assert.match(fake.requests[0].headers["x-holdfast-waited-ms"], /^\d+$/);
});

test("a cancelled waiter withdraws its claim, and gives up if that gets no response", async (t) => {
  const abort = new AbortController();
  const fake = await fakeController(t, () => void abort.abort(new Error("enough")));
  const beganMs = performance.now();
  await assert.rejects(new Client(fake.url).hold("k", noWork, { waitMs: Infinity, signal: abort.signal }), /enough/);
  assert.ok(performance.now() - beganMs < SOON_MS);
  assert.deepEqual(verbs(fake), ["acquire", "withdraw"]);
  assert.deepEqual(fake.requests[1].body, { name: "k", namespace: "", claim: fake.requests[0].headers["x-holdfast-claim"] });
});

test("a caller that goes during the confirmation releases by the token", async (t) => {
  const abort = new AbortController();
  const replies = [() => refused(504, "OutcomeUnknown"), () => LEASE, () => void abort.abort(new Error("enough")), () => DONE];
  const fake = await fakeController(t, () => replies.shift()());
  await assert.rejects(new Client(fake.url).hold("k", noWork, { signal: abort.signal }), /enough/);
  assert.deepEqual(verbs(fake), ["acquire", "acquire", "renew", "release"]);
  assert.equal(fake.requests[3].body.token, 9);
});

test("an unknown outcome is withdrawn, and a plain refusal is not", async (t) => {
  for (const [reply, error, sent] of [
    [refused(504, "OutcomeUnknown"), OutcomeUnknown, ["acquire", "withdraw"]],
    [refused(409, "KeyHeld"), { code: "KeyHeld" }, ["acquire"]],
  ]) {
    const fake = await fakeController(t, ({ path }) => (path.endsWith("acquire") ? reply : DONE));
    await assert.rejects(new Client(fake.url, { deadlineMs: 0 }).hold("k", noWork), error);
    assert.deepEqual(verbs(fake), sent);
  }
});

test("a slow controller is kept if it is healthy or no other is, and its requests share probes", async (t) => {
  const cases = [
    ["healthy", "healthy"],
    ["frozen", "leaderless"],
  ].map(async ([own, others]) => {
    const slow = await fakeController(t, () => sleep(1_700, [200, { status: "ready" }]), own);
    const other = await fakeController(t, silence, others);
    const client = new Client([slow.url, other.url]);
    await Promise.all(Array.from({ length: 20 }, () => client.status("b")));
    assert.deepEqual([slow.requests.length, other.requests.length], [20, 0]);
    assert.ok(slow.probes.length > 0 && slow.probes.length < 20, `${slow.probes.length} probes`);
  });
  await Promise.all(cases);
});

/**
 * Holds a key at controllers that pass probes and renew as given, by default with the timeline of a ttl of 6 s. Returns `leftMs`
 * after the first renewal.
 */
async function renewed(t, renewals, softMs = 4_000) {
  const granted = [200, { token: 9, renew_in_ms: 1_000, soft_in_ms: softMs, hard_in_ms: softMs }];
  const start = (renew) => fakeController(t, ({ path }, response) => (path.endsWith("renew") ? renew(response) : granted));
  const urls = (await Promise.all(renewals.map(start))).map(({ url }) => url);
  return new Client(urls).hold("k", async (lease) => {
    while (lease.leftMs <= softMs) await sleep(10, undefined, { signal: lease.signal });
    return lease.leftMs;
  });
}

test("an overdue renewal goes to a second controller, which may be slow", async (t) => {
  assert.ok((await renewed(t, [silence, () => sleep(1_200, LEASE), silence])) <= 90_000 - 1_200);
});

test("an overdue renewal goes to a third controller", async (t) => {
  await renewed(t, [silence, silence, () => LEASE]);
});

test("Retry-After does not delay a renewal, which counts from its last attempt", async (t) => {
  const backAtMs = performance.now() + 2_800;
  const renew = (response) => {
    response.setHeader("retry-after", 1);
    return performance.now() < backAtMs ? refused(503, "NoLeader") : LEASE;
  };
  assert.ok((await renewed(t, [renew])) > 90_000 - 1_200);
});

test("a long lease has no long pause", async (t) => {
  const replies = [refused(503, "Overloaded"), LEASE];
  const beganMs = performance.now();
  await renewed(t, [() => replies.shift()], 55_000);
  assert.ok(performance.now() - beganMs < SOON_MS);
});

test("a stream leaves a controller that freezes", async (t) => {
  const frozen = await fakeController(t, (_, response) => void response.write("id: 8\n\n"), "frozen");
  const good = await fakeController(t, () => 'id: 9.0\ndata: {"kind": "acquired", "name": "k"}\n\n');
  const watch = new Client([frozen.url, good.url]).watchKeys({ start: 7, signal: AbortSignal.timeout(SOON_MS) });
  assert.equal((await watch.next()).value.position, "9.0");
  await watch.return();
  assert.equal(good.requests[0].query.from, "8");
});

test("a response that breaks off is a lost attempt, with or without a length", async (t) => {
  const good = await fakeController(t, () => [200, { status: "ready" }]);
  for (const length of ["content-length: 99\r\n", ""]) {
    const cut = await fakeController(t, (_, { socket }) => void socket.end(`HTTP/1.0 200 OK\r\n${length}\r\n{"status": "rea`));
    assert.equal((await new Client([cut.url, good.url]).status("b")).status, "ready");
  }
});

test("a program exits when its call ends during a probe", async (t) => {
  const urls = [(await fakeController(t, silence, "frozen")).url, (await fakeController(t, silence, "frozen")).url];
  const program = `
    import { Client } from ${JSON.stringify(new URL("../src/index.js", import.meta.url))};
    await new Client(${JSON.stringify(urls)}).status("b", { signal: AbortSignal.timeout(700) }).catch(() => {});
    await new Promise(setImmediate);
    console.log(process.getActiveResourcesInfo().filter((kind) => kind === "Timeout").length);`;
  const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], { timeout: 20_000 });
  assert.equal(stdout.trim(), "0");
});
