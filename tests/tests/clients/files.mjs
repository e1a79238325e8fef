/** Saves, restores and deletes a key's files on the cluster of `HOLDFAST_CONTROLLER`. `clients.rs` runs it, and limits its time. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../controller/client/js/src/index.js";

const [key, namespace] = ["a/b ?&#%+é", "js &x"];
const script = 'echo row >> "$HOLDFAST_FILES_DIR/rows"';
const config = { executable: { command: ["sh", "-c", script] }, ready: "none", files: true };
const client = new Client();

async function addRow() {
  const backend = await client.connect(key, config, { namespace });
  assert.deepEqual([backend.spawned, backend.files], [true, { save: "always", every_seconds: 10, on_loss: "resume", home: true, exclude: ["/.cache"] }]);
  for await (const { status, exit_code: exitCode } of client.followStatus(backend.backend_id)) {
    if (status === "terminated") assert.equal(exitCode, 0);
  }
  while ((await client.keyStatus(key, { namespace })).held || (await client.files(key, { namespace })).state !== "saved") {
    await sleep(100);
  }
  return (await client.saveFiles(key, { namespace })).head;
}

async function manageFiles() {
  await assert.rejects(client.files(key, { namespace }), { code: "NotFound" });
  const [first, second] = [await addRow(), await addRow()];
  assert.deepEqual([first.bytes, second.bytes], [4, 8]);
  assert.deepEqual(await client.filesHistory(key, { namespace }), [second, first]);
  const { value: files } = await client.listFiles({ namespace, prefix: "a/", pageRows: 1 }).next();
  assert.deepEqual([files.name, files.namespace, files.head], [key, namespace, second]);
  const [store] = await client.filesStores();
  assert.deepEqual([store.url, (await client.takeOverFiles()).epoch], [files.store, store.epoch]);

  const { head } = await client.restoreFiles(key, { namespace, save: first.id });
  assert.deepEqual([head.kind, head.bytes], ["restore", 4]);
  assert.equal((await client.deleteFiles(key, { namespace })).state, "deleted");
}

// A rejection ends Node with an exit code of 1.
manageFiles();
