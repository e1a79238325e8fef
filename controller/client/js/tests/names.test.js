import assert from "node:assert/strict";
import dns from "node:dns";
import { test } from "node:test";
import { promisify } from "node:util";

import { lookAhead, lookup } from "../src/names.js";

const resolve = (host) => promisify(lookup)(host, { all: false });

/** Replaces the system's resolver. Returns the callbacks of the lookups that have not ended. */
function hangingLookups(t) {
  const [running, original] = [[], dns.lookup];
  dns.lookup = (_host, _options, callback) => running.push(callback);
  t.after(() => (dns.lookup = original));
  return running;
}

const found = (address) => [null, [{ address, family: 4 }]];

test("a name has one lookup at a time, and only a good result replaces its addresses", async (t) => {
  const running = hangingLookups(t);
  ["http://a.test:1", "http://127.0.0.1:1", "http://[::1]:1"].forEach(lookAhead);
  const first = [resolve("a.test"), resolve("a.test")];
  assert.equal(running.length, 1);
  running.pop()(...found("127.0.0.1"));
  assert.deepEqual(await Promise.all(first), ["127.0.0.1", "127.0.0.1"]);
  for (const result of [[new Error("down")], [null, []], found("127.0.0.2")]) {
    assert.equal(await resolve("a.test"), "127.0.0.1");
    running.pop()(...result);
  }
  assert.equal(await resolve("a.test"), "127.0.0.2");
});

test("a prompt lookup is preferred, and a first failure is reported", async (t) => {
  const running = hangingLookups(t);
  const failed = resolve("b.test");
  running.pop()(new Error("no such host"));
  await assert.rejects(failed, /no such host/);
  for (const address of ["127.0.0.1", "127.0.0.2"]) {
    const resolved = resolve("b.test");
    running.pop()(...found(address));
    assert.equal(await resolved, address);
  }
});
