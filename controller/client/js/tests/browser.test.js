import assert from "node:assert/strict";
import { test } from "node:test";

import { KeyUrl, KeyUrlError } from "../src/browser.js";
import { fakeController } from "./fake.js";

const STATUSES = { expired: 410, revoked: 410, unknown: 404, asleep: 503, not_sent: 503, maybe_sent: 504, not_saved: 502 };

/** A proxy that refuses a token which is the name of a code. `state.next` is the token that a renewal gets. */
async function setUp(t, token, before = () => {}) {
  const { url, requests } = await fakeController(t, async (request, response) => {
    await before(request);
    const code = request.headers["x-holdfast-token"];
    if (code in STATUSES) response.writeHead(STATUSES[code], { "x-holdfast-error": code }).end(`it is ${code}\n`);
    else if (request.path === "/redirect") response.writeHead(307, { location: request.query.to }).end();
    else return [request.path === "/gone" ? 410 : 200, request.body];
  });
  const state = { renewals: 0, next: () => "good" };
  const renew = async () => {
    state.renewals += 1;
    return `${url}/?holdfast-token=${await state.next()}`;
  };
  return { key: new KeyUrl(`${url}/?holdfast-token=${token}`, { renew }), url, requests, state };
}

test("requests share one renewal, also one whose refusal arrives after it", async (t) => {
  for (const token of ["expired", "unknown"]) {
    let release;
    const released = new Promise((resolve) => (release = resolve));
    const { key, state } = await setUp(t, token, ({ path }) => path === "/late" && released);
    const late = key.fetch("/late");
    const post = async (body) => (await key.fetch("/", { method: "POST", body })).json();
    assert.deepEqual(await Promise.all(["1", "2", "3"].map(post)), [1, 2, 3]);
    release();
    assert.equal((await late).status, 200);
    assert.equal(state.renewals, 1);
  }
});

test("no other refusal is renewed or repeated, and the backend's statuses are returned", async (t) => {
  for (const code of ["revoked", "asleep", "not_sent", "maybe_sent", "not_saved"]) {
    const { key, requests, state } = await setUp(t, code);
    const maybeSent = ["maybe_sent", "not_saved"].includes(code);
    await assert.rejects(key.fetch("/"), { name: "KeyUrlError", code, maybeSent, message: `it is ${code}` });
    assert.deepEqual([requests.length, state.renewals], [1, 0]);
    await key.renew();
    assert.equal((await key.fetch("/gone")).status, 410);
  }
});

test("a request is repeated at most once, and a stream never", async (t) => {
  const { key, url, requests, state } = await setUp(t, "expired");
  state.next = () => "expired";
  await assert.rejects(key.fetch("/"), KeyUrlError);
  assert.equal(requests.length, 2);
  state.next = () => "good";
  await assert.rejects(key.fetch("/", { method: "POST", body: new Blob(["1"]).stream(), duplex: "half" }), { code: "expired" });
  assert.equal((await key.fetch("/")).status, 200);
  assert.equal(requests.length, 4);
  await assert.rejects(new KeyUrl(`${url}/?holdfast-token=expired`).fetch("/"), { code: "expired" });
});

test("a failed renewal is thrown and tried again, and the wait for one can be aborted", async (t) => {
  const { key, state } = await setUp(t, "expired");
  state.next = () => Promise.reject(new TypeError("signed out"));
  await assert.rejects(key.fetch("/"), /signed out/);
  await assert.rejects(key.webSocketUrl("/"), /signed out/);
  const aborter = new AbortController();
  state.next = () => new Promise(() => aborter.abort());
  await assert.rejects(key.fetch("/", { signal: aborter.signal }), { name: "AbortError" });
});

test("the token never goes to another origin", async (t) => {
  const [{ key, url }, other] = [await setUp(t, "good"), await setUp(t, "other")];
  const { host } = new URL(other.url);
  for (const path of [other.url, `//${host}`, `/\\${host}`, `/\t/${host}`, `${url}@${host}/`, `blob:${url}/x`]) {
    for (const method of ["fetch", "webSocketUrl", "frameUrl"]) await assert.rejects(key[method](path), /must stay/, path);
  }
  assert.equal((await key.fetch(`/redirect?to=${other.url}`, { redirect: "follow" })).status, 307);
  assert.deepEqual(other.requests, []);
  assert.throws(() => new KeyUrl(url), /holdfast-token/);
});

test("an address has a token that was just checked, without waking the key", async (t) => {
  const { key, url, requests, state } = await setUp(t, "expired");
  state.next = () => "asleep";
  const path = "/ws?a=%20&b&holdfast-token=planted#c";
  assert.equal(await key.webSocketUrl(path), `${url.replace("http", "ws")}/ws?a=%20&b&holdfast-token=asleep`);
  assert.equal(await key.frameUrl("page#c"), `${url}/page?holdfast-token=asleep#c`);
  const checks = requests.map(({ method, path, headers }) => `${method} ${path} ${headers["x-holdfast-wake"]}`);
  assert.deepEqual(checks, Array(3).fill("HEAD / no"));
  await assert.rejects((await setUp(t, "revoked")).key.frameUrl(), { code: "revoked" });
});
