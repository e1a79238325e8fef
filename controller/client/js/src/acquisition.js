/** Acquires a key for this program: through a wait of any length, and without leaving the key held if the caller gives up. */

import { randomUUID } from "node:crypto";

import { LeaseLost, OutcomeUnknown, Refused, Unreachable } from "./errors.js";
import { readLease } from "./lease.js";
import { Lock } from "./lock.js";
import { pause } from "./transport.js";
import { Wait, bootMs } from "./wait.js";

/** Most renewals by which an acquisition whose response came late tries to get deadlines that lie ahead. */
const CONFIRMATIONS_MAX = 3;
/** Shortest time between the starts of two rounds of attempts during a wait: the `Retry-After` of a controller's refusals. */
const ROUND_MS_MIN = 1_000;
/** Time for retries after the end of a wait, so that an attempt that is lost just then does not leave the outcome unknown. */
const LAST_RETRY_MS = 2_000;
/** Shortest time between two warnings that a wait gets no response. */
const WARN_EVERY_MS = 60_000;
/** How long a withdrawal is tried while its caller waits. */
const WITHDRAW_MS = 2_000;

/** @typedef {import("./transport.js").Transport} Transport */
/** @typedef {{ name: string, namespace: string, tag: string, holder: string, ttl_ms?: number }} LockRequest */

/** One call that acquires a key. */
export class Acquisition {
  #transport;
  #releases;
  #request;
  #key;
  #wait;
  #deadlineMs;
  #signal;
  #warnAtMs = 0;

  /**
   * @param {Transport} transport
   * @param {import("./releases.js").Releases} releases
   * @param {LockRequest} request
   * @param {{ waitMs: number, deadlineMs: number, signal?: AbortSignal }} options
   */
  constructor(transport, releases, request, { waitMs, deadlineMs, signal }) {
    this.#transport = transport;
    this.#releases = releases;
    this.#wait = new Wait(waitMs);
    this.#request = { ...request, wait_ms: this.#wait.wholeMs };
    this.#key = { name: request.name, namespace: request.namespace };
    this.#deadlineMs = deadlineMs;
    this.#signal = signal;
  }

  /** @returns {Promise<Lock>} */
  async run() {
    for (;;) {
      const claim = randomUUID();
      this.#wait.anyUnknown = false;
      let token;
      try {
        const granted = await this.#ask(claim);
        token = granted.token;
        return await this.#confirm(granted);
      } catch (error) {
        const isGone = error instanceof Refused && error.code === "NotHolder";
        if (!isGone && (token !== undefined || this.#wait.anyUnknown)) await this.#withdraw(claim, token);
        // With these, the key was lost before it could be used.
        const mayWait = isGone || error instanceof LeaseLost || isTransient(error);
        if (!mayWait || this.#wait.leftMs === 0) throw error;
      }
      await pause(Math.min(ROUND_MS_MIN, this.#wait.leftMs), this.#signal);
    }
  }

  /** @param {string} claim */
  async #ask(claim) {
    const wait = this.#wait;
    // Released controllers, and format level 1, know only the `Idempotency-Key`.
    const headers = { "x-holdfast-claim": claim, "idempotency-key": claim };
    const call = { method: "POST", path: ["ctrl", "key", "acquire"], body: this.#request, headers, wait };
    // A request that waits for a held key would block those behind it in the queue.
    const isQueued = wait.wholeMs === 0;
    for (;;) {
      const round = new Wait(ROUND_MS_MIN);
      const deadlineMs = Math.max(this.#deadlineMs - wait.waitedMs, Math.min(wait.leftMs + LAST_RETRY_MS, this.#deadlineMs));
      try {
        const text = await this.#transport.run({ ...call, isQueued }, deadlineMs, this.#signal);
        return readLease(wait.lastSentAtMs, text);
      } catch (error) {
        if (isTransient(error)) this.#outlast(/** @type {Error} */ (error));
        else if (!(error instanceof Refused && error.code === "KeyHeld") || wait.leftMs === 0) throw error;
      }
      await pause(Math.min(round.leftMs, wait.leftMs), this.#signal);
    }
  }

  /**
   * Throws if the wait is over, and otherwise warns now and then.
   *
   * @param {Error} error
   */
  #outlast(error) {
    if (this.#wait.leftMs === 0) {
      if (!this.#wait.anyUnknown || error instanceof OutcomeUnknown) throw error;
      throw new OutcomeUnknown(`the request may or may not have taken effect: ${error.message}`);
    }
    if (bootMs() < this.#warnAtMs) return;
    this.#warnAtMs = bootMs() + WARN_EVERY_MS;
    process.emitWarning(`still waiting for the key ${this.#key.name}: ${error.message}`);
  }

  /**
   * Renews the key first if the response is late, or may be a replay, for which released controllers promise the time of the
   * first response again.
   *
   * @param {ReturnType<typeof readLease>} granted
   */
  async #confirm({ token, deadlines }) {
    const renewal = { method: "POST", path: ["ctrl", "key", "renew"], body: { ...this.#key, token } };
    for (let renewals = 0; renewals < CONFIRMATIONS_MAX; renewals += 1) {
      const mayBeReplay = renewals === 0 && this.#wait.anyUnknown;
      if (!mayBeReplay && bootMs() < deadlines.renewAtMs) break;
      const askedAtMs = bootMs();
      ({ deadlines } = readLease(askedAtMs, await this.#transport.run(renewal, this.#deadlineMs, this.#signal)));
    }
    this.#signal?.throwIfAborted();
    const lock = new Lock(this.#key, token, deadlines);
    if (!lock.check(bootMs())) throw lock.signal.reason;
    return lock;
  }

  /**
   * Frees a key that the caller has not got: by its token if that is known, which released controllers can do too.
   *
   * @param {string} claim
   * @param {number | undefined} token
   */
  async #withdraw(claim, token) {
    const [verb, proof] = token === undefined ? ["withdraw", { claim }] : ["release", { token }];
    const call = { method: "POST", path: ["ctrl", "key", verb], body: { ...this.#key, ...proof } };
    const overdue = new AbortController();
    const timer = setTimeout(() => overdue.abort(), WITHDRAW_MS);
    await this.#transport.run(call, WITHDRAW_MS, overdue.signal).catch(() => {
      if (token !== undefined) this.#releases.inBackground(call);
    });
    clearTimeout(timer);
  }
}

/**
 * Whether the error says nothing about the key, and may pass.
 *
 * @param {unknown} error
 */
function isTransient(error) {
  if (error instanceof Refused) return [429, 502, 503, 504].includes(error.status);
  return error instanceof Unreachable || error instanceof OutcomeUnknown;
}
