/** When a client moves to a restore, and when it gives its cluster up, without IO. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { REPLACED_AFTER_MS } from "../src/cluster.js";
import { Controllers } from "../src/controllers.js";

const [A, B, MEMBER] = ["http://a", "http://b", "http://member"];
const from = (id, ...restoredFrom) => ({ status: 421, id, restoredFrom });

/** A client of the cluster "own". `foreign` returns the id of its cluster after such a response. */
function setUp() {
  const controllers = new Controllers([A, B], "first");
  const own = controllers.cluster;
  assert.ok(own.accepts({ status: 200, id: "own" }));
  controllers.setMembers(A, 7, [MEMBER]);
  const foreign = (url, origin, nowMs) => {
    assert.ok(!own.accepts(origin));
    controllers.foreign(url, own, origin, nowMs);
    return controllers.cluster.id;
  };
  return { controllers, own, foreign };
}

test("a response without an id is accepted, and one with another id is not", () => {
  const { own } = setUp();
  const accepted = [undefined, "own", "other"].map((id) => own.accepts({ status: 200, id }));
  assert.deepEqual(accepted, [true, true, false]);
});

test("a client moves to a restore at once, and then ignores responses to earlier requests", () => {
  const { controllers, foreign } = setUp();
  assert.equal(foreign(A, from("other", "third"), 0), "own");
  assert.equal(foreign(A, from("restore", "third", "own"), 0), "restore");
  assert.deepEqual(controllers.order(0), [A, B]);
  assert.ok(controllers.wantsMembers(1, 0));
  assert.equal(foreign(A, from("second", "own"), 0), "restore");
});

test("a cluster is replaced once all URLs have responded for one other, and the client never moves there", () => {
  for (const [disturb, nowMs, expected] of [
    [() => {}, REPLACED_AFTER_MS, "other"],
    [() => {}, REPLACED_AFTER_MS - 1, undefined],
    [({ own }) => own.recordOwn(), REPLACED_AFTER_MS, undefined],
    [({ foreign }) => foreign(B, from("third"), 0), REPLACED_AFTER_MS, undefined],
    [({ controllers }) => controllers.setMembers(A, 8, ["http://untried"]), REPLACED_AFTER_MS, undefined],
  ]) {
    const client = setUp();
    for (const url of [A, B]) client.foreign(url, from("other"), 0);
    client.own.recordFailure(MEMBER);
    disturb(client);
    assert.equal(client.foreign(A, from("other"), nowMs), "own");
    assert.equal(client.controllers.replacement(nowMs), expected, String(disturb));
  }
});

test("a given URL that only fails may still be the cluster's", () => {
  const { controllers, own, foreign } = setUp();
  for (const url of [B, MEMBER]) own.recordFailure(url);
  foreign(A, from("other"), 0);
  assert.equal(controllers.replacement(60_000), undefined);
});

test("a new token reaches the members, but no URL that has its own", () => {
  const controllers = new Controllers([A, "http://own@b"], "first");
  controllers.setMembers(A, 1, [MEMBER]);
  controllers.replaceToken("second");
  assert.deepEqual([A, B, MEMBER].map((url) => controllers.token(url)), ["second", "own", "second"]);
});
