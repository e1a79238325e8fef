/** Finds, follows and stops the holder of a key. */

import { HistoryGone, HoldfastError, Refused } from "./errors.js";
import { backoffMs } from "./retries.js";
import { parse, pause } from "./transport.js";
import { KeyWaiter, isTransient, outageWarning } from "./waiting.js";

/** @typedef {import("./index.js").Holder} Holder */
/** @typedef {{ name: string, namespace: string }} KeyName */
/** @typedef {AbortSignal | undefined} Signal */

export class Holders {
  #transport;
  #streams;
  #deadlineMs;

  /**
   * @param {import("./transport.js").Transport} transport
   * @param {import("./streams.js").Streams} streams
   * @param {number} deadlineMs
   */
  constructor(transport, streams, deadlineMs) {
    this.#transport = transport;
    this.#streams = streams;
    this.#deadlineMs = deadlineMs;
  }

  /**
   * Returns the holder, and the cluster that has named it.
   *
   * @param {KeyName} key @param {Signal} signal
   */
  async find(key, signal) {
    try {
      const { text, cluster } = await this.#get(["ctrl", "key"], key, signal);
      return { holder: holderOf(parse(text, { token: "number" }, "a controller")), cluster };
    } catch (error) {
      if (error instanceof Refused && error.code === "NotFound") return { holder: null };
      throw error;
    }
  }

  /** @param {KeyName} key @param {number} waitMs @param {Signal} signal */
  async stop(key, waitMs, signal) {
    const { holder, cluster } = await this.find(key, signal);
    if (!holder) return null;
    const waiter = new KeyWaiter(this.#transport, key.name, { waitMs, deadlineMs: this.#deadlineMs, signal });
    const body = { ...key, token: holder.token, wait_ms: waiter.wait.wholeMs };
    try {
      const text = await waiter.run({ method: "POST", path: ["ctrl", "key", "stop"], body, cluster });
      parse(text, { updated: "boolean" }, "a controller");
      return holder;
    } catch (error) {
      // After `KeyHeld` the stop is in force, which `Unreachable` would deny.
      throw (isTransient(error) && waiter.lastHeld) || error;
    }
  }

  /** @param {KeyName} key @param {Signal} signal @returns {AsyncGenerator<Holder | null, void>} */
  async *watch(key, signal) {
    let last;
    for await (const holder of this.#observe(key, signal)) {
      const text = JSON.stringify(holder);
      if (text !== last) yield holder;
      last = text;
    }
  }

  /**
   * As `watch`, but it may repeat a value.
   *
   * @param {KeyName} key @param {Signal} signal
   */
  async *#observe({ name, namespace }, signal) {
    const filters = { namespace, prefix: name };
    const warn = outageWarning(`the watch of the holder of ${name} is interrupted`);
    /** @type {import("./streams.js").Cursor | undefined} */
    let cursor;
    for (let failures = 1; ; failures += 1) {
      try {
        if (!cursor) {
          // A name sorts before all others that begin with it.
          const { text, cluster } = await this.#get(["ctrl", "keys"], { ...filters, limit: 1 }, signal, warn);
          const { keys, index } = parse(text, { keys: "object", index: "number" }, "a controller");
          cursor = { position: index, cluster };
          yield keys[0]?.name === name ? holderOf(keys[0]) : null;
        }
        for await (const event of this.#streams.keyEvents(filters, cursor, signal)) {
          failures = 0;
          if (event.name !== name) continue;
          if (event.kind === "acquired") yield holderOf(event);
          else if (event.kind === "released" || event.kind === "expired") yield null;
        }
      } catch (error) {
        if (error instanceof HistoryGone) cursor = undefined;
        else if (isOutage(error)) warn(/** @type {Error} */ (error));
        else throw error;
      }
      await pause(backoffMs(failures, Math.random()), signal);
    }
  }

  /**
   * @param {string[]} path @param {object} query @param {Signal} signal
   * @param {(error: Error) => void} [onUnreached] @returns {Promise<any>}
   */
  #get(path, query, signal, onUnreached) {
    const call = { method: "GET", path, query, withCluster: true, onUnreached };
    return this.#transport.run(call, this.#deadlineMs, signal);
  }
}

/**
 * @param {{ token: number, holder?: string, backend?: string, tag?: string, expires_in_ms?: number }} key
 * @returns {Holder | null}
 */
function holderOf({ token, holder, backend, tag, expires_in_ms: leftMs = Infinity }) {
  return leftMs > 0 ? { token, holder: holder ?? null, backend: backend || null, tag: tag ?? "" } : null;
}

/**
 * Also covers a gateway's error page, which is a `BadAnswer` with a status.
 *
 * @param {any} error
 */
function isOutage(error) {
  return isTransient(error) || (error instanceof HoldfastError && Object(error).status >= 500);
}
