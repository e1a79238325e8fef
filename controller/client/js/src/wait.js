/** The wait of one call, over all its attempts. */

import { uptime } from "node:os";

/** Longest time that a controller lets one request wait. */
export const WAIT_MS_MAX = 120_000;
/** After this long a controller refuses an attempt that says how long its call has waited, and the client asks again. */
export const SLICE_MS = 20_000;

/**
 * A clock that also counts while the machine is suspended.
 *
 * @returns {number}
 */
export function bootMs() {
  return uptime() * 1_000;
}

export class Wait {
  #beganAtMs = bootMs();
  /** When the last attempt was sent, on `bootMs`. */
  lastSentAtMs = 0;
  /** Whether an attempt may have taken effect without a response that says so. */
  anyUnknown = false;

  /** @param {number} ms May be `Infinity`, which JSON cannot express. */
  constructor(ms) {
    this.wholeMs = Math.ceil(Math.min(Math.max(0, ms), Number.MAX_SAFE_INTEGER));
  }

  get waitedMs() {
    return Math.round(bootMs() - this.#beganAtMs);
  }

  get leftMs() {
    return Math.max(0, this.wholeMs - this.waitedMs);
  }
}
