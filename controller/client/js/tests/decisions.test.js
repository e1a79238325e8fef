/** What the client decides, without IO. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { AVOID_MS, Controllers, splitUrl } from "../src/controllers.js";
import { BACKOFF_MS_MIN, Outcome, Retries, Verdict } from "../src/retries.js";
import { EVENT_LENGTH_MAX, Parser } from "../src/sse.js";

const A = "http://a:1";
const B = "http://b:2";

test("URLs have one form and bring their tokens", () => {
  assert.deepEqual(splitUrl(" https://secret@[::1]:7/x/ "), { url: "https://[::1]:7/x", token: "secret" });
  assert.deepEqual(splitUrl("a:1"), { url: A, token: undefined });
  for (const bad of ["", "ftp://a:1", "http://", "http://a:x", "http://a?x"]) assert.throws(() => splitUrl(bad), TypeError);
});

test("a token is trimmed, and anything else around it is refused", () => {
  assert.equal(new Controllers([A], " hf-a\u00a0\r\n").token(A), "hf-a");
  assert.equal(new Controllers([A], "hf-a'").token(A), "hf-a'");
  const isDiscreet = ({ message }) => message.includes("without quotes or `Bearer`") && !message.includes("secret");
  for (const bad of ["'secret'", '"secret"', "“secret”", "Bearer secret", "secret\nsecret", "s\0ecret\0"]) {
    assert.throws(() => new Controllers([A], bad), isDiscreet);
  }
});

test("the leader is asked first, and one that failed last", () => {
  const controllers = new Controllers([A, B]);
  controllers.answered(A, B);
  assert.deepEqual(controllers.order(0), [B, A]);
  controllers.failed(B, 10);
  controllers.answered(A, B);
  assert.deepEqual(controllers.order(10 + AVOID_MS / 2), [A, B]);
  assert.deepEqual(controllers.order(10 + AVOID_MS), [B, A]);
});

test("a token goes only where its holder sends it", () => {
  const controllers = new Controllers(["https://one@a", "https://b"]);
  controllers.answered("https://b", "https://evil");
  controllers.answered("https://a", "http://a");
  assert.deepEqual(controllers.order(0), ["https://a", "https://b"]);
  controllers.answered("https://a", "https://c");
  assert.deepEqual([controllers.order(0)[0], controllers.token("https://c")], ["https://c", "one"]);
  assert.equal(controllers.token("https://evil"), undefined);
});

const decide = (retries, url, outcome, nowMs, afterMs) =>
  retries.decide(url, outcome, new Controllers([A, B]), nowMs, 0, afterMs);

test("the next controller is asked at once, and rounds are paused", () => {
  const retries = new Retries(1_000, true);
  assert.deepEqual(decide(retries, A, Outcome.NOT_CONNECTED, 0), { url: B, delayMs: 0 });
  assert.deepEqual(decide(retries, B, Outcome.NO_LEADER, 0), { url: A, delayMs: BACKOFF_MS_MIN / 2 });
});

test("Retry-After delays only that controller", () => {
  const retries = new Retries(1_000, true);
  assert.deepEqual(decide(retries, A, Outcome.NO_LEADER, 0, 500), { url: B, delayMs: 0 });
  assert.deepEqual(decide(retries, B, Outcome.NO_LEADER, 0), { url: B, delayMs: BACKOFF_MS_MIN / 2 });
});

test("an unknown outcome stays unknown until a definite answer", () => {
  for (const outcome of [Outcome.NOT_CONNECTED, Outcome.GARBLED]) {
    const retries = new Retries(1_000, true);
    decide(retries, A, Outcome.UNKNOWN, 0);
    assert.equal(decide(retries, B, outcome, 2_000), Verdict.OUTCOME_UNKNOWN);
  }
  const retries = new Retries(1_000, true);
  decide(retries, A, Outcome.UNKNOWN, 0);
  assert.equal(decide(retries, B, Outcome.FINAL, 2_000), Verdict.DONE);
  assert.equal(decide(new Retries(1_000, false), A, Outcome.UNKNOWN, 2_000), Verdict.UNREACHABLE);
});

test("events are complete however the bytes are split", () => {
  const bytes = Buffer.from(': hi\r\n\r\nid: 1.0\r\ndata: {"a":\r\ndata: 1}\r\n\r\nid: 7\n\ndata:é\n\n');
  const events = [
    { id: "1.0", data: '{"a":\n1}' },
    { id: "7", data: undefined },
    { id: "7", data: "é" },
  ];
  for (const size of [1, 2, 7, bytes.length]) {
    const parser = new Parser();
    const parsed = [];
    for (let at = 0; at < bytes.length; at += size) parsed.push(...parser.push(bytes.subarray(at, at + size)));
    assert.deepEqual(parsed, events, `${size} bytes at a time`);
  }
});

test("too long events are refused", () => {
  const long = "x".repeat(EVENT_LENGTH_MAX + 1);
  for (const text of [long, `data: ${long}\n`]) assert.throws(() => new Parser().push(Buffer.from(text)), /longer than/);
});
