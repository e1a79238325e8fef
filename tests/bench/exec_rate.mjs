/** One transfer of `exec_rate.py`. Prints the bytes that have arrived, and the seconds. */

import { readFileSync } from "node:fs";

import { Client } from "../../controller/client/js/src/index.js";

const [key, direction, file] = process.argv.slice(2);
const client = new Client();

async function upload(input) {
  return Number((await client.exec(key, ["wc", "-c"], { input })).stdout);
}

async function download() {
  const execution = await client.startExec(key, ["cat", file]);
  let count = 0;
  for (let output; !(output = await execution.read()).exited; ) count += output.stdout.length;
  await execution.close();
  return count;
}

const input = direction === "in" && readFileSync(file);
const beganMs = performance.now();
(input ? upload(input) : download()).then((count) => console.log(count, (performance.now() - beganMs) / 1_000));
