/** Commands, checkpoints and the deletion of keys, with a controller that refuses, or loses its responses. */

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";

import { Client } from "../src/index.js";
import { fakeController, refused } from "./fake.js";

const STARTED = [200, { backend: "b", id: "i" }];

/** A command that copies its input, of which it takes a part at a time, and no more until that was read. */
function cat() {
  const changes = new EventEmitter();
  let piece;
  let offset = 0;
  let isConnected = false;
  return async ({ path, body, query }) => {
    if (path.endsWith("/input")) {
      while (piece) await once(changes, "read");
      const data = Buffer.from(body.data ?? "", "base64");
      if (body.offset !== offset || data.length > 32_768) return refused(400, "InvalidRequest");
      piece = data.subarray(0, 20_000);
      offset += piece.length;
      changes.emit("written");
      return [200, { offset, closed: Boolean(body.end) }];
    }
    if (!path.endsWith("/output")) return STARTED;
    if (!isConnected) {
      isConnected = true;
      return refused(503, "Overloaded");
    }
    while (!piece) await once(changes, "written");
    const stdout = piece.toString("base64");
    piece = undefined;
    changes.emit("read");
    return [200, { sequence: Number(query.after) + 1, stdout, stderr: "", exit: stdout ? undefined : { code: 3, problem: "not saved" } }];
  };
}

test("output is read while input is written", async (t) => {
  const { url, requests } = await fakeController(t, cat());
  const input = randomBytes(100_000);
  const output = await new Client(url).exec("k", ["cat"], { input });
  assert.deepEqual(output, { stdout: input, stderr: Buffer.alloc(0), exited: true, exitCode: 3, problem: "not saved" });
  assert.deepEqual(requests.flatMap(({ query }) => query.after ?? []), ["0", "0", "1", "2", "3", "4", "5"]);
  assert.deepEqual([requests.at(-1).method, requests.at(-1).path], ["DELETE", "/ctrl/b/b/exec/i"]);
});

test("a command waits for a starting backend", async (t) => {
  const replies = [refused(409, "ChangeInProgress"), refused(409, "ChangeInProgress"), STARTED];
  const { url } = await fakeController(t, () => replies.shift());
  await new Client(url).startExec("k", ["true"]);
  assert.deepEqual(replies, []);
});

test("a failed write closes the command without ending its input", async (t) => {
  const { url, requests } = await fakeController(t, ({ path, method }) => {
    if (path.endsWith("/input")) return refused(409, "ChangeUnsafe");
    return method === "GET" ? undefined : STARTED;
  });
  await assert.rejects(new Client(url).exec("k", ["cat"], { input: "x" }), { name: "OutcomeUnknown" });
  assert.deepEqual(requests.filter(({ path }) => path.endsWith("/input")).map(({ body }) => body), [{ offset: 0, data: "eA==" }]);
  assert.ok(requests.some(({ method }) => method === "DELETE"));
});

test("a command that was cut off has an unknown outcome", async (t) => {
  for (const reply of [refused(404, "NotFound"), refused(401, "Unauthorized")]) {
    const { url } = await fakeController(t, ({ method }) => (method === "GET" ? reply : STARTED));
    await assert.rejects(new Client(url).exec("k", ["true"]), { name: "OutcomeUnknown" });
  }
});

test("the input is not ended after an aborted write", async (t) => {
  const { url, requests } = await fakeController(t, () => STARTED);
  const execution = await new Client(url).startExec("k", ["cat"], { stdin: true });
  await assert.rejects(execution.write("x", { signal: AbortSignal.abort() }));
  await assert.rejects(execution.endInput(), { name: "OutcomeUnknown" });
  assert.equal(requests.length, 1);
});

test("an aborted call closes its command", async (t) => {
  const ending = new AbortController();
  const { url, requests } = await fakeController(t, ({ method }) => (method === "GET" ? ending.abort(new Error("enough")) : STARTED));
  await assert.rejects(new Client(url).exec("k", ["sleep", "600"], { signal: ending.signal }), /enough/);
  assert.deepEqual(requests.map(({ method }) => method), ["POST", "GET", "DELETE"]);
});

test("what may have taken effect is not sent again", async (t) => {
  const { url, requests } = await fakeController(t, () => refused(504, "OutcomeUnknown"));
  const client = new Client(url);
  const unknown = { name: "OutcomeUnknown" };
  await assert.rejects(client.exec("k", ["true"]), unknown);
  await assert.rejects(client.forgetFilesSave("k", "good"), unknown);
  await assert.rejects(client.copyFiles("k", "fork"), unknown);
  await assert.rejects(client.restoreFiles("k", { at: new Date("2030-01-02Z"), restart: true }), unknown);
  await assert.rejects(client.restoreFiles("k", { at: new Date(NaN) }), RangeError);
  assert.deepEqual(requests.map(({ path }) => path.split("/").at(-1)), ["exec", "forget", "copy", "restore"]);
  assert.deepEqual(requests.at(-1).body, { name: "k", at: "2030-01-02T00:00:00.000Z", restart: true });
});

test("a deletion is repeated only while it is in progress", async (t) => {
  const replies = [refused(409, "ChangeInProgress"), [200, { updated: true }], refused(409, "KeyHeld")];
  const { url } = await fakeController(t, () => replies.shift());
  assert.equal(await new Client(url).deleteKey("k"), true);
  await assert.rejects(new Client(url).deleteKey("k"), { code: "KeyHeld" });
});

test("a host name cannot select another route", async (t) => {
  const { url } = await fakeController(t, () => [200, { updated: true }]);
  for (const host of ["", "..", "a/b"]) await assert.rejects(new Client(url).removeHost(host), { code: "InvalidRequest" });
});

test("a certificate is installed, listed and removed", async (t) => {
  const row = { name: "*.a.test", source: "own", state: "valid", expires_at: 7 };
  const { url, requests } = await fakeController(t, () => [200, { certificates: [row], updated: true }]);
  const client = new Client(url);
  await client.installCertificate(new TextEncoder().encode("PEM"));
  assert.deepEqual(await client.installCertificate("PEM"), [row]);
  assert.deepEqual((await client.certificates().next()).value, row);
  assert.equal(await client.removeCertificate(row.name), true);
  await assert.rejects(client.removeCertificate(".."), { code: "InvalidRequest" });
  assert.deepEqual([requests[0].path, requests[0].body], ["/ctrl/certificates", { pem: "PEM" }]);
});
