/** The state of a lock, of which its holder sees a `Lease`. Times are on `bootMs`. No IO or clock here. */

import { LeaseLost } from "./errors.js";

/** Step of `bootMs`. Deadlines are taken to be earlier by that. */
export const CLOCK_STEP_MS = process.platform === "linux" ? 10 : 1_000;

/** @typedef {{ renew_in_ms: number, soft_in_ms: number, hard_in_ms: number }} Durations */
/** @typedef {{ renewAtMs: number, softAtMs: number, hardAtMs: number }} Deadlines */

/** @param {number} sentAtMs @param {Durations} lease @returns {Deadlines} */
export function deadlinesOf(sentAtMs, lease) {
  const at = (/** @type {number} */ inMs) => sentAtMs + inMs - CLOCK_STEP_MS;
  return {
    renewAtMs: at(lease.renew_in_ms),
    softAtMs: at(lease.soft_in_ms),
    hardAtMs: at(lease.hard_in_ms),
  };
}

export class Lock {
  #lost = new AbortController();
  /** Mirrors `signal.aborted`, which is too slow to read for thousands of locks at each tick. */
  #isLost = false;
  signal = this.#lost.signal;
  /** Whether a renewal outside its round is queued or in flight. */
  isRenewing = false;
  isPrevented = false;
  /** Whether the controllers have said that its token no longer holds the key. */
  isRevoked = false;

  /** @param {{ name: string, namespace: string }} key @param {number} token @param {Deadlines} deadlines */
  constructor({ name, namespace }, token, deadlines) {
    this.name = name;
    this.namespace = namespace;
    this.token = token;
    this.dueAtMs = deadlines.renewAtMs;
    this.softAtMs = deadlines.softAtMs;
    this.hardAtMs = deadlines.hardAtMs;
  }

  /** @param {number} nowMs @returns {boolean} Whether it is held. If it has lapsed, that is signalled. */
  check(nowMs) {
    if (nowMs >= this.softAtMs) this.lose("it could not be renewed in time");
    return !this.#isLost;
  }

  /** @param {Deadlines} deadlines @param {number} nowMs */
  extend(deadlines, nowMs) {
    // A response that arrives too late changes nothing: the work may know already that the key is lost.
    if (!this.check(nowMs)) return;
    this.isPrevented = false;
    this.dueAtMs = deadlines.renewAtMs;
    this.softAtMs = Math.max(this.softAtMs, deadlines.softAtMs);
    this.hardAtMs = Math.max(this.hardAtMs, deadlines.hardAtMs);
  }

  /** @param {number} retryAtMs When to find out whether its renewal has been allowed again. */
  prevent(retryAtMs) {
    this.isPrevented = true;
    this.dueAtMs = retryAtMs;
  }

  revoke() {
    this.isRevoked = true;
    this.hardAtMs = 0;
    this.lose("the controllers say that another may hold it");
  }

  /** @param {string} why */
  lose(why) {
    if (this.#isLost) return;
    this.#isLost = true;
    this.#lost.abort(new LeaseLost(`the key ${this.name} is lost: ${why}`));
  }

  /** @param {"renew" | "release"} verb */
  call(verb) {
    const { name, namespace, token } = this;
    return { method: "POST", path: ["ctrl", "key", verb], body: { name, namespace, token } };
  }
}
