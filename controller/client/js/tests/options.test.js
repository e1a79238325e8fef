/** Warnings of unknown options. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { Client } from "../src/index.js";
import { CLIENT_OPTIONS, METHODS, likelyMeant } from "../src/options.js";
import { fakeController } from "./fake.js";

const SOURCE = readFileSync(new URL("../src/index.d.ts", import.meta.url), "utf8");
const TYPES = SOURCE.replace(/\/\*.*?\*\//gs, "");

/** The fields of a type in `index.d.ts`, with those of the types that it extends or intersects. */
function fieldsOf(type) {
  const flat = type.replace(/: \{[^}]*\}/g, ":");
  const own = [...flat.matchAll(/(\w+)\??:/g)].map(([, name]) => name);
  const named = flat.replace(/\{.*\}/s, "").match(/\b[A-Z]\w+/g) ?? [];
  const definition = (name) => new RegExp(`(?:interface|type) ${name}\\b(.*?\\})`, "s").exec(TYPES)[1];
  return [...new Set([...own, ...named.flatMap((name) => fieldsOf(definition(name)))])].sort();
}

test("the known options are exactly those that index.d.ts declares", () => {
  assert.deepEqual([...CLIENT_OPTIONS].sort(), fieldsOf("ClientOptions"));
  for (const [type, methods] of Object.entries(METHODS)) {
    const [body] = new RegExp(`(?:class|interface) ${type} \\{.*?\\n\\}`, "s").exec(TYPES);
    const signatures = [...body.matchAll(/(\w+)(?:<T>)?\(((?:[^;(]|\(lease)*?)options\??:(.*?)\)[:;]/gs)];
    const declared = signatures.map(([, method, before, options]) => {
      const index = before.replace(/<.*?>/g, "").split(",").length - 1;
      return [method, index, fieldsOf(options)];
    });
    const known = Object.entries(methods).map(([method, [index, names]]) => {
      return [method, index, `${names} signal`.trim().split(" ").sort()];
    });
    assert.deepEqual(known, declared.filter(([method]) => method !== "constructor"));
  }
});

test("an unknown option gets one warning for each method, which names the likely one", async (t) => {
  const warn = t.mock.method(process, "emitWarning", () => {});
  const connection = { backend_id: "b", key: { name: "k" } };
  const ready = { ...connection, address: "a" };
  const replies = [[200, connection], 'data: {"status": "ready"}\n\n'];
  const { url } = await fakeController(t, () => replies.shift() ?? [200, ready]);
  const client = new Client(url, { token_file: "x" });
  await client.connectReady("k", undefined, { wait_ms: 1, tag: "t" });
  await client.connectReady("k", undefined, { wait_ms: 1 });
  await assert.rejects(client.keyUrl("k", "app", { ttl_ms: 1 }), /ttlMs/);
  await assert.rejects(client.keyUrl("k", "app"), /ttlMs/);
  assert.deepEqual(warn.mock.calls.map((call) => call.arguments[0]), [
    "new Client ignores the unknown option token_file; did you mean tokenFile?",
    "connectReady ignores the unknown option wait_ms; did you mean waitMs?",
    "keyUrl ignores the unknown option ttl_ms; did you mean ttlMs?",
  ]);
});

test("an option is recognised despite its case, its unit or a typing error", () => {
  const meant = (name) => likelyMeant(name, ["namespace", "tag", "ttlMs", "waitMs"]);
  for (const name of ["ttl", "ttl_s", "ttlMS", "ttlSeconds"]) assert.equal(meant(name), "ttlMs");
  assert.deepEqual(["namepsace", "tags", "colour"].map(meant), ["namespace", "tag", undefined]);
});
