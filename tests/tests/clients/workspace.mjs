/** Uses a key's variables, host names, commands and checkpoints on the cluster of `HOLDFAST_CONTROLLER`. `clients.rs` runs it. */

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";

import { Client } from "../../../controller/client/js/src/index.js";

const [name, namespace, host] = ["a/b ?&#%+é", "js &x", "js.example.net"];
const config = {
  executable: { command: ["sleep", "600"] },
  ready: "none",
  grace_seconds: 1,
  files: true,
  key_env: ["SECRET"],
  hosts: true,
  checkpoints: true,
};
const client = new Client();

const shell = (key, script, input) =>
  client.exec(key, ["sh", "-c", `cd "$HOLDFAST_FILES_DIR" && ${script}`], { input, namespace, template: "js" });

async function all(rows) {
  const found = [];
  for await (const row of rows) found.push(row);
  return found;
}

async function useTerminal() {
  const terminal = { columns: 80, rows: 24 };
  const execution = await client.startExec(name, ["sh", "-c", "read word; echo got $word"], { namespace, stdin: true, terminal });
  await execution.resize(100, 30);
  assert.ok(await execution.write("hello\n"));
  let text = "";
  let output;
  while (!(output = await execution.read()).exited) text += output.stdout;
  await execution.close();
  assert.match(text, /got hello\r\n/);
  assert.equal(output.exitCode, 0);
}

async function useWorkspace() {
  assert.deepEqual((await client.putTemplate("js", config)).spawn_config.key_env, ["SECRET"]);
  assert.ok(await client.changeKeyEnv(name, { SECRET: "s3", OLD: "x" }, { namespace }));
  assert.ok(await client.changeKeyEnv(name, { OLD: null }, { namespace }));
  assert.deepEqual(await client.keyEnv(name, { namespace }), { SECRET: "s3" });
  assert.ok(await client.addHost(host, name, "js", { namespace, public: true }));
  assert.deepEqual(await all(client.hosts({ namespace })), [{ host, name, namespace, tag: "", template: "js", public: true }]);
  assert.deepEqual(await all(client.allKeys({ namespace })), [{ name, namespace, hosts: [host], env: ["SECRET"] }]);

  // More than the buffers on the way hold, so `cat` ends only if its output is read while its input is written.
  const input = randomBytes(512 * 1024);
  const echoed = await shell(name, 'test "$HOME" -ef . && echo good > note && cat && echo "$SECRET" >&2; exit 3', input);
  assert.deepEqual([echoed.exitCode, `${echoed.stderr}`, echoed.problem, input.equals(echoed.stdout)], [3, "s3\n", undefined, true]);
  await useTerminal();
  const placed = await client.exec(name, ["sh", "-c", "echo $(pwd) $A"], { namespace, cwd: "/usr", env: { A: "b" } });
  assert.deepEqual([String(placed.stdout), placed.timedOut], ["/usr b\n", undefined]);
  const late = await client.exec(name, ["sleep", "600"], { namespace, timeoutMs: 100 });
  assert.deepEqual([late.exitCode, late.timedOut], [124, true]);

  assert.ok((await client.saveFiles(name, { namespace, checkpoint: "good" })).checkpoints.good);
  await shell(name, "echo bad > note");
  assert.equal((await client.copyFiles(name, "fork", { namespace })).name, "fork");
  await client.restoreFiles(name, { namespace, checkpoint: "good", restart: true });
  assert.equal(`${(await shell(name, "cat note")).stdout}${(await shell("fork", "cat note")).stdout}`, "good\nbad\n");
  assert.equal((await client.forgetFilesSave(name, "good", { namespace })).checkpoints, undefined);

  assert.deepEqual([await client.removeHost(host), await client.removeHost(host)], [true, false]);
  assert.ok(await client.deleteKey(name, { namespace }));
  assert.deepEqual((await all(client.allKeys({ namespace, pageRows: 1 }))).map((key) => key.name), ["fork"]);
}

// A rejection ends Node with an exit code of 1.
useWorkspace();
