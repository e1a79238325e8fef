/** Unknown options. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { KeyUrl } from "../src/browser.js";
import { Client } from "../src/index.js";
import { CLIENT_OPTIONS, METHODS } from "../src/options.js";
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

test("every method refuses an unknown option before it sends anything", async (t) => {
  let requests = 0;
  const { url } = await fakeController(t, () => (++requests === 1 ? [200, { backend: "b", id: "e" }] : [400, {}]));
  const client = new Client(url);
  const objects = { Client: client, Execution: await client.startExec("k", ["true"]) };
  for (const [type, methods] of Object.entries(METHODS)) {
    for (const [method, [index, names]] of Object.entries(methods)) {
      const call = () => objects[type][method](...Array(index).fill("a"), { name_space: "n" });
      const valid = `${names} signal`.trim().replaceAll(" ", ", ");
      const error = new TypeError(`${method} has no option "name_space"; its options are ${valid}`);
      const [, result] = new RegExp(`\\n  ${method}(?:<T>)?\\(.*?\\): (\\w+)`, "s").exec(TYPES);
      if (result === "Promise") await assert.rejects(call(), error);
      else assert.throws(call, error);
    }
  }
  assert.equal(requests, 1);
});

test("every method that takes options is checked", () => {
  const own = [Client.prototype, Object.getPrototypeOf(Client.prototype)].flatMap(Object.getOwnPropertyNames);
  assert.deepEqual(own.filter((name) => name !== "constructor" && !(name in METHODS.Client)), []);
});

test("the constructors refuse an unknown option, and quote only the start of its name", () => {
  const constructors = [
    [(options) => new Client("http://127.0.0.1:9", options), /"x{64}"; its options are token, tokenFile, ca, deadlineMs$/],
    [(options) => new KeyUrl("http://k.localhost/?holdfast-token=t", options), /"x{64}"; its only option is renew$/],
  ];
  for (const [construct, message] of constructors) {
    assert.throws(() => construct({ ["x".repeat(10_000)]: 1 }), { name: "TypeError", message });
    assert.throws(() => construct(() => {}), /must be an object, got a function/);
  }
});

test("a value in place of the options is refused", async (t) => {
  const { url } = await fakeController(t, () => [400, {}]);
  await assert.rejects(new Client(url).holder("k", "tenant"), /the options of holder must be an object, got a string/);
  await assert.rejects(new Client(url).keyUrl("k", "app"), /ttlMs/);
  assert.throws(() => new Client({ token: "t" }), /and then its options/);
});
