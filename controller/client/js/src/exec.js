/** Commands that run in a key's backend. Input has offsets and output has sequence numbers, so all but the start can be repeated. */

import { BadAnswer, OutcomeUnknown, Refused, Unreachable } from "./errors.js";
import { parse, pause } from "./transport.js";

/** How long an attempt may be silent. A controller waits up to 9 s for the drone. */
const ATTEMPT_MS = 12_000;
/** Pause before a request is repeated for which the controller could not reach the drone. */
const PAUSE_MS = 200;
/** How long closing may take. */
const CLOSE_MS_MAX = 3_000;
/** Most input in one request. */
const CHUNK_BYTES_MAX = 32 * 1024;
/** Most output that `Client.exec` collects. */
const OUTPUT_BYTES_MAX = 64 * 1024 * 1024;

/** @typedef {import("./index.js").Execution} Declared */
/** @typedef {import("./transport.js").Transport} Transport */
/** @typedef {AbortSignal | undefined} Signal */

export class Execution {
  #transport;
  #deadlineMs;
  #path;
  #written = 0;
  #sequence = 0;

  /** @param {Transport} transport @param {number} deadlineMs @param {string[]} path */
  constructor(transport, deadlineMs, path) {
    this.#transport = transport;
    this.#deadlineMs = deadlineMs;
    this.#path = path;
  }

  /** @param {Transport} transport @param {number} deadlineMs @param {object} body @param {Signal} signal */
  static async start(transport, deadlineMs, body, signal) {
    const call = { method: "POST", path: ["ctrl", "key", "exec"], body, attemptMs: ATTEMPT_MS, isRepeatable: false };
    const { backend, id } = parse(await transport.run(call, deadlineMs, signal), { backend: "string", id: "string" }, "a controller");
    return new Execution(transport, deadlineMs, ["ctrl", "b", backend, "exec", id]);
  }

  /** @type {Declared["write"]} */
  async write(data, options = {}) {
    for (let rest = Buffer.from(data); rest.length > 0; ) {
      const { offset, closed } = await this.#send({ data: rest.toString("base64", 0, CHUNK_BYTES_MAX) }, options.signal);
      if (closed) return false;
      rest = rest.subarray(offset - this.#written);
      this.#written = offset;
    }
    return true;
  }

  /** @type {Declared["endInput"]} */
  async endInput(options = {}) {
    while (!(await this.#send({ end: true }, options.signal)).closed);
  }

  /** @type {Declared["resize"]} */
  async resize(columns, rows, options = {}) {
    await this.#send({ terminal: { columns, rows } }, options.signal);
  }

  /** @type {Declared["read"]} */
  async read(options = {}) {
    for (;;) {
      const call = { method: "GET", path: [...this.#path, "output"], query: { after: this.#sequence } };
      const json = await this.#json(call, { sequence: "number", stdout: "string", stderr: "string" }, options.signal);
      this.#sequence = json.sequence;
      if (!json.stdout && !json.stderr && !json.exit) continue;
      const [stdout, stderr] = [json.stdout, json.stderr].map((text) => Buffer.from(text, "base64"));
      return { stdout, stderr, exited: Boolean(json.exit), exitCode: json.exit?.code, problem: json.exit?.problem };
    }
  }

  /** @type {Declared["close"]} */
  async close() {
    const ending = new AbortController();
    const timer = setTimeout(() => ending.abort(), CLOSE_MS_MAX);
    await this.#transport.run({ method: "DELETE", path: this.#path }, CLOSE_MS_MAX, ending.signal).catch(() => {});
    clearTimeout(timer);
  }

  /** @param {object} fields @param {Signal} signal */
  #send(fields, signal) {
    const call = { method: "POST", path: [...this.#path, "input"], body: { offset: this.#written, ...fields } };
    return this.#json(call, { offset: "number", closed: "boolean" }, signal);
  }

  /**
   * Also repeats a request while the drone is not connected, as after a change of leader.
   *
   * @param {object} call @param {Record<string, string>} fields @param {Signal} signal
   */
  async #json(call, fields, signal) {
    for (const giveUpAtMs = performance.now() + this.#deadlineMs; ; await pause(PAUSE_MS, signal)) {
      try {
        const text = await this.#transport.run({ ...call, attemptMs: ATTEMPT_MS }, giveUpAtMs - performance.now(), signal);
        return parse(text, fields, "a controller");
      } catch (error) {
        const isAway = error instanceof Refused && ["Overloaded", "NoLeader"].includes(error.code ?? "");
        if (!isAway && !(error instanceof Unreachable)) throw error;
        if (!isAway || performance.now() >= giveUpAtMs) {
          throw new OutcomeUnknown(`the command has started, and can no longer be reached: ${error.message}`, { cause: error });
        }
      }
    }
  }
}

/**
 * Collects all output, and closes the command. The input is written meanwhile, since a command whose output is not read stops reading.
 *
 * @param {Declared} execution @param {string | Uint8Array | undefined} input @param {Signal} signal
 */
export async function communicate(execution, input, signal) {
  const ending = new AbortController();
  const options = { signal: ending.signal };
  const abort = () => ending.abort(signal?.reason);
  const feed = async () => input != null && (await execution.write(input, options)) && execution.endInput(options);
  signal?.addEventListener("abort", abort);
  try {
    signal?.throwIfAborted();
    // After a failed write, the command would wait forever for the rest of its input.
    feed().catch((error) => ending.abort(error));
    const stdout = [];
    const stderr = [];
    for (let bytes = 0; bytes <= OUTPUT_BYTES_MAX; ) {
      const output = await execution.read(options);
      stdout.push(output.stdout);
      stderr.push(output.stderr);
      if (output.exited) return { ...output, stdout: Buffer.concat(stdout), stderr: Buffer.concat(stderr) };
      bytes += output.stdout.length + output.stderr.length;
    }
    throw new BadAnswer(`the command's output is longer than ${OUTPUT_BYTES_MAX} bytes; stream it with startExec`);
  } finally {
    signal?.removeEventListener("abort", abort);
    ending.abort();
    await execution.close();
  }
}
