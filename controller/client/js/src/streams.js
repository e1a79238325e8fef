/** Streams of events, which continue after their last event when the connection breaks. */

import { HistoryGone, Refused } from "./errors.js";
import { backoffMs } from "./retries.js";
import { Parser } from "./sse.js";
import { parse, pause } from "./transport.js";

/** @typedef {AbortSignal | undefined} Signal */
/**
 * Where a stream continues. It is advanced in place. A position means something only in its own `cluster`.
 * `onContact` is called for each event, also for one without data.
 *
 * @typedef {{ position?: number | string, cluster?: import("./cluster.js").Cluster, onContact?: () => void }} Cursor
 */

export class Streams {
  #transport;
  #deadlineMs;

  /** @param {import("./transport.js").Transport} transport @param {number} deadlineMs */
  constructor(transport, deadlineMs) {
    this.#transport = transport;
    this.#deadlineMs = deadlineMs;
  }

  /**
   * Yields a backend's statuses, perhaps repeatedly.
   *
   * @param {string} backendId @param {Signal} signal
   */
  async *statuses(backendId, signal) {
    const path = ["pub", "b", backendId, "status-stream"];
    /** @type {Cursor} */
    const cursor = {};
    const open = () => {
      const headers = cursor.position === undefined ? {} : { "last-event-id": cursor.position };
      return this.#open({ path, headers }, signal);
    };
    for await (const { data } of this.#events(open, cursor, signal)) {
      yield parse(data, { status: "string" }, "the stream");
    }
  }

  /**
   * @param {object} filters @param {Cursor} cursor @param {Signal} signal
   * @returns {AsyncGenerator<import("./index.js").KeyEvent, void>}
   */
  async *keyEvents(filters, cursor, signal) {
    const hasMoved = () => cursor.cluster !== undefined && cursor.cluster !== this.#transport.cluster;
    const moved = () => new Refused(410, "Gone", "the client has moved to a restore of its cluster");
    const open = async () => {
      if (hasMoved()) throw moved();
      const query = { ...filters, from: cursor.position };
      const call = { path: ["ctrl", "keys", "watch"], query, cluster: cursor.cluster };
      const stream = await this.#open(call, signal).catch((error) => {
        throw hasMoved() && !signal?.aborted ? moved() : error;
      });
      cursor.cluster = stream.cluster;
      return stream;
    };
    try {
      for await (const { id, data } of this.#events(open, cursor, signal)) {
        yield { ...parse(data, { kind: "string", name: "string" }, "the watch"), position: id };
      }
    } catch (error) {
      if (!(error instanceof Refused && error.status === 410)) throw error;
      throw Object.assign(new HistoryGone(error.message), { status: 410, code: "Gone" });
    }
  }

  /** @param {object} call @param {Signal} signal @returns {Promise<any>} */
  #open(call, signal) {
    return this.#transport.run({ method: "GET", isStream: true, ...call }, this.#deadlineMs, signal);
  }

  /**
   * Yields the events that have data.
   *
   * @param {() => Promise<any>} open @param {Cursor} cursor @param {Signal} signal
   * @returns {AsyncGenerator<{ id: string, data: string }, void>}
   */
  async *#events(open, cursor, signal) {
    for (let quietRounds = 0; ; quietRounds += 1) {
      if (quietRounds > 0) await pause(backoffMs(quietRounds, Math.random()), signal);
      const { url, response } = await open();
      if (response.statusCode === 204) return void response.resume();
      const parser = new Parser();
      const chunks = response[Symbol.asyncIterator]();
      try {
        for (;;) {
          const unwatch = this.#transport.health.watch(url, () => response.destroy());
          // A broken connection ends the stream like a closed one, and the next one continues it.
          const { value: chunk } = await chunks.next().catch(() => ({}));
          unwatch();
          signal?.throwIfAborted();
          if (chunk === undefined) break;
          for (const event of /** @type {any[]} */ (parser.push(chunk))) {
            quietRounds = 0;
            cursor.onContact?.();
            cursor.position = event.id ?? cursor.position;
            if (event.data !== undefined) yield event;
          }
        }
      } finally {
        response.destroy();
      }
    }
  }
}
