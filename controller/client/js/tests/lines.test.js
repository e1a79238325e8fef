/** The cost of reading a stream's lines. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { EVENT_LENGTH_MAX, Parser } from "../src/sse.js";

test("a long line that arrives in small chunks costs no more than short lines", () => {
  /** @param {number} lineLength */
  const cpuMicros = (lineLength) => {
    const bytes = Buffer.from(`:${"x".repeat(lineLength - 2)}\n`.repeat(120_000 / lineLength));
    const parser = new Parser();
    const before = process.cpuUsage();
    for (let at = 0; at < bytes.length; at += 1) parser.push(bytes.subarray(at, at + 1));
    return process.cpuUsage(before).user;
  };
  const short = cpuMicros(60);
  const long = cpuMicros(60_000);
  assert.ok(long < 4 * short, `${long} µs against ${short} µs`);
});

test("a line over the limit is refused even if it arrives whole", () => {
  assert.throws(() => new Parser().push(Buffer.from(`id: ${"x".repeat(EVENT_LENGTH_MAX)}\n`)), /longer than/);
});
