/** Manages a template and a kept key on the cluster of `HOLDFAST_CONTROLLER`. `clients.rs` runs it, and limits its time. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../controller/client/js/src/index.js";

const [key, namespace] = ["a/b ?&#%+é", "js &x"];
const script = "echo one; echo; echo twö; exec sleep 600";
const config = { executable: { command: ["sh", "-c", script] }, ready: "none", key_domain: "keys.invalid", allow: ["alarm"] };
const client = new Client();

async function all(items) {
  const rows = [];
  for await (const row of items) rows.push(row);
  return rows;
}

async function manageTemplates() {
  const first = await client.putTemplate("js", config);
  assert.equal(first.warnings, undefined);
  await assert.rejects(client.putTemplate("js-typo", { ...config, executable: { command: ["true"], mounts: true } }), /mounts/);
  const patient = await client.putTemplate("js-patient", { ...config, ttl_ms: 86_400_000 });
  assert.match(patient.warnings.join(), /max-ttl/);
  const names = (await all(client.templates({ pageRows: 1 }))).map(({ name }) => name);
  assert.deepEqual(names.filter((name) => name.startsWith("js")), ["js", "js-patient"]);
  const second = await client.putTemplate("js", { ...config, grace_seconds: 7 });
  const { current, versions } = await client.templateHistory("js");
  assert.deepEqual([current, versions.map(({ version }) => version)], [second.version, [second.version, first.version]]);
  assert.deepEqual((await client.rollbackTemplate("js", { from: second.version, cause: "a test" })).spawn_config, first.spawn_config);
  assert.deepEqual((await client.template("js")).spawn_config, first.spawn_config);
}

async function manageKeys() {
  for (const updated of [true, false]) assert.equal(await client.keepKey(key, "js", { namespace }), updated);
  let backend;
  while (backend?.status !== "ready") {
    await sleep(100);
    [backend] = await all(client.backends({ key, namespace, pageRows: 1 }));
  }
  const [kept] = await all(client.keptKeys({ template: "js" }));
  assert.deepEqual([kept.name, kept.namespace, kept.backend.id], [key, namespace, backend.id]);
  const status = await client.keyStatus(key, { namespace });
  assert.deepEqual([status.held, status.kept, status.backends[0].id], [true, "js", backend.id]);
  assert.deepEqual((await all(client.backends({ template: "js" }))).map(({ id }) => id), [backend.id]);
  assert.deepEqual(await all(client.backends({ key })), []);
  assert.deepEqual((await client.backend(backend.id)).key, backend.key);
  assert.equal(await client.backend(backend.id.slice(0, -1)), undefined);

  const alarm = await client.wakeKey("later", "js", { at: new Date("2999-01-31T12:00:00Z"), namespace });
  assert.deepEqual(alarm, { at: "2999-01-31T12:00:00Z", due: false, template: "js" });
  assert.deepEqual((await client.keyStatus("later", { namespace })).alarm, alarm);
  assert.ok((await client.wakeKey("later", "js", { inMs: 3_600_000, namespace })).at < alarm.at);
  for (const updated of [true, false]) assert.equal(await client.cancelAlarm("later", { namespace }), updated);

  for (const [change, suspended] of [["preventRenewal", true], ["allowRenewal", false]]) {
    await client[change]("free", { namespace });
    assert.equal((await all(client.keptKeys())).some((row) => row.suspended), suspended);
  }
  await client.revokeKeyTokens(key, { namespace, user: "ann", closeConnections: true });
  await client.revokeKeyTokens(key, { namespace });
  await client.revokeBackendTokens(backend.id, "ann");
  await assert.rejects(client.deleteTemplate("js"), { code: "ChangeUnsafe" });
  for (const updated of [true, false]) assert.equal(await client.unkeepKey(key, { namespace }), updated);

  const lines = [];
  for await (const line of client.logs(backend.id, { follow: true })) {
    lines.push(line);
    if (line !== "twö") continue;
    assert.deepEqual(await all(client.logs(backend.id, { tail: 1 })), ["twö"]);
    await client.terminate(backend.id);
  }
  assert.deepEqual(lines.slice(0, 3), ["one", "", "twö"]);
  await client.deleteTemplate("js");
  await assert.rejects(client.template("js"), { code: "NotFound" });
}

// A rejection ends Node with an exit code of 1.
manageTemplates().then(manageKeys);
