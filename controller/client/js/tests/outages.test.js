/** Load balancers without a route, slow links, long outages, and a cluster that is replaced. */

import assert from "node:assert/strict";
import { Socket } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { BadAnswer, Client, OutcomeUnknown, Unreachable } from "holdfast-client";

import { Controllers } from "../src/controllers.js";
import { Health } from "../src/health.js";
import { CONNECT_MS_MAX, CONNECT_MS_MIN, Link } from "../src/links.js";
import { fakeController, refused } from "./fake.js";
import { stopClock, until } from "./support.js";

const CLUSTER = "x-holdfast-cluster";
const LEASE = [200, { token: 9, renew_in_ms: 30_000, soft_in_ms: 60_000, hard_in_ms: 90_000 }];
const KEY = { name: "k", token: 8, holder: "old", ttl_ms: 20_000 };
const LISTING = [200, { keys: [KEY], index: 7 }];

/** A client that a controller of the cluster "own" has served. `route.respond` says what its URL does next. */
async function servedClient(t, options) {
  t.mock.method(process, "emitWarning", () => {});
  const route = { respond: () => LISTING };
  const fake = await fakeController(t, (request, response) => route.respond(request, response));
  fake.everyResponse[CLUSTER] = "own";
  const client = new Client(fake.url, options);
  await client.keys();
  return { client, fake, route };
}

test("a wait and a holder watch outlast any response of a load balancer that has served the cluster", async (t) => {
  const { client, fake, route } = await servedClient(t, { deadlineMs: 100 });
  delete fake.everyResponse[CLUSTER];
  const calls = Promise.all([
    client.hold("k", ({ token }) => token, { waitMs: Infinity }),
    client.watchHolder("k").next(),
  ]);
  for (const status of [404, 500, 200, 302, 403]) {
    route.respond = () => [status, { id: "gateway", message: "no route" }];
    await assert.rejects(client.keys(), (error) => error instanceof Unreachable && error.message.includes(`status ${status}`));
    await assert.rejects(client.unkeepKey("k"), OutcomeUnknown);
  }
  fake.everyResponse[CLUSTER] = "own";
  route.respond = ({ method }) => (method === "GET" ? LISTING : LEASE);
  const [token, { value }] = await calls;
  assert.deepEqual([token, value.holder], [9, "old"]);
});

test("a controller without a replica is still understood, and a wrong URL fails at once", async (t) => {
  const { client, fake, route } = await servedClient(t, { deadlineMs: 0 });
  delete fake.everyResponse[CLUSTER];
  route.respond = () => refused(503, "NoLeader");
  await assert.rejects(client.unkeepKey("k"), { code: "NoLeader" });
  route.respond = () => [404, "no route"];
  await assert.rejects(new Client(fake.url).hold("k", assert.fail, { waitMs: Infinity }), BadAnswer);
});

test("calls, waits and watches fail with both ids while only an unrelated cluster responds", async (t) => {
  const { client, fake, route } = await servedClient(t);
  fake.everyResponse[CLUSTER] = "fresh";
  route.respond = ({ headers }) => (headers[CLUSTER] === "own" ? refused(421, "InvalidRequest") : LEASE);
  const calls = [
    client.hold("k", () => {}, { waitMs: Infinity }),
    client.watchHolder("k").next(),
    client.watchKeys({ start: 7 }).next(),
  ];
  await Promise.all(calls.map((call) => assert.rejects(call, { code: "OtherCluster", message: /\(fresh\).*\(own\)/ })));
  fake.everyResponse[CLUSTER] = "own";
  route.respond = () => LISTING;
  assert.equal((await client.keys()).index, 7);
});

test("a holder watch says that it does not know after the holder's ttl, and then names the holder again", async (t) => {
  const clock = stopClock(t);
  const { client, route } = await servedClient(t);
  const next = { ...KEY, token: 9, holder: "new", ttl_ms: 40_000 };
  let held = KEY;
  let stream;
  route.respond = ({ path }, response) => {
    if (path.endsWith("watch")) stream = response;
    else return [200, path.endsWith("keys") ? { keys: [held], index: 7 } : held];
  };
  const watch = client.watchHolder("k");
  const read = async () => [(await watch.next()).value?.holder, watch.isKnown];
  assert.deepEqual(await read(), ["old", true]);

  const assertUnknownAfter = async (ttlS) => {
    stream = undefined;
    const reading = read();
    clock.seconds += ttlS - 1;
    assert.equal(await Promise.race([reading, sleep(1_200, "pending")]), "pending");
    clock.seconds += 1;
    assert.deepEqual(await reading, [undefined, false]);
    assert.deepEqual(await read(), [held.holder, true]);
  };
  await assertUnknownAfter(20);

  stream = undefined;
  const reading = read();
  await until(() => stream);
  for (const position of [8, 9]) {
    clock.seconds += 15;
    stream.write(`id: ${position}\n\n`);
    await sleep(1_200);
  }
  held = next;
  stream.write(`id: 10.0\ndata: ${JSON.stringify({ kind: "acquired", name: "k", token: 9, holder: "new" })}\n\n`);
  assert.deepEqual(await reading, ["new", true]);
  await assertUnknownAfter(40);
  await watch.return();
});

test("the timeout of a connect doubles with each retry, and follows the link once it works", () => {
  const link = new Link();
  for (const limitMs of [2_000, 2_000, 4_000]) link.recordTimeout(limitMs);
  assert.equal(link.connectMs, 8_000);
  link.recordTimeout(CONNECT_MS_MAX);
  assert.equal(link.connectMs, CONNECT_MS_MAX);
  link.recordConnect(1);
  assert.equal(link.connectMs, CONNECT_MS_MIN);
});

test("a call gets through a link on which each connect takes 3 s", async (t) => {
  const { url } = await fakeController(t, () => LISTING);
  const { connect } = Socket.prototype;
  t.mock.method(Socket.prototype, "connect", function (...args) {
    this.connecting = true;
    setTimeout(() => this.destroyed || connect.apply(this, args), 3_000).unref();
    return this;
  });
  assert.equal((await new Client(url, { deadlineMs: 10_000 }).keys()).index, 7);
});

test("on a slow link a frozen controller is left, and a healthy one is not", async () => {
  const isLeft = async (isFrozen) => {
    const namesLeader = (url, signal) => sleep(isFrozen && url === "http://a" ? 60_000 : 1_200, true, { signal }).catch(() => false);
    const health = new Health(new Controllers(["http://a", "http://b"]), namesLeader);
    let unwatch;
    const left = new Promise((resolve) => (unwatch = health.watch("http://a", () => resolve(true))));
    return Promise.race([left, sleep(isFrozen ? 30_000 : 6_000, false, { ref: false })]).finally(unwatch);
  };
  assert.deepEqual(await Promise.all([true, false].map(isLeft)), [true, false]);
});
