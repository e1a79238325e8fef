/** A key that this program holds itself, without a drone. */

import { deadlinesOf } from "./lock.js";
import { parse } from "./transport.js";
import { bootMs } from "./wait.js";

/** Reads an answer to a request that was sent at `askedAtMs` or later. */
export function readLease(askedAtMs, text) {
  const fields = { token: "number", renew_in_ms: "number", soft_in_ms: "number", hard_in_ms: "number" };
  const answer = parse(text, fields, "a controller");
  return { token: answer.token, deadlines: deadlinesOf(askedAtMs, answer) };
}

/** See `Lease` in `index.d.ts`. */
export class Lease {
  #lock;
  #releases;
  #isClosed = false;

  constructor(lock, releases) {
    this.#lock = lock;
    this.#releases = releases;
    this.token = lock.token;
    this.signal = lock.signal;
  }

  get held() {
    return this.#lock.check(bootMs());
  }

  get leftMs() {
    return this.#isClosed ? 0 : Math.max(0, this.#lock.hardAtMs - bootMs());
  }

  /** Frees the key, in the background if it is lost or if that takes more than some seconds. */
  async close() {
    if (this.#isClosed) return;
    const wasHeld = this.held;
    this.#isClosed = true;
    // Work may still be in flight, as when one part of a `Promise.all` has failed.
    this.#lock.lose("it was released");
    if (wasHeld) await this.#releases.now(this.#lock);
    else if (!this.#lock.isRevoked) this.#releases.afterHardDeadline(this.#lock);
  }
}
