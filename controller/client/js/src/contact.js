/** Notices that a watch of a holder has not heard from its cluster for so long that the key may have expired. */

import { startTimeout } from "./timers.js";
import { bootMs } from "./wait.js";

/** The ttl until a watch has seen a holder: the default of a cluster. */
const TTL_MS_DEFAULT = 60_000;
/** Shortest silence that counts, since a controller sends a quiet watch its position every 5 s. */
export const SILENCE_MS_MIN = 6_000;
/** Longest sleep: timers stand still while the machine is suspended, and leases do not. */
const SLEEP_MS_MAX = 1_000;
/** Shortest sleep, which lets a program that was busy read what has arrived meanwhile. */
const SLEEP_MS_MIN = 50;

export class Contact {
  /** The ttl of the last holder that the watch has reported. */
  ttlMs = TTL_MS_DEFAULT;
  #lastAtMs = bootMs();

  record() {
    this.#lastAtMs = bootMs();
  }

  /** @param {() => void} expire Called after a ttl without contact. @returns {() => void} Cancels the timeout. */
  watch(expire) {
    const leftMs = () => this.#lastAtMs + Math.max(this.ttlMs, SILENCE_MS_MIN) - bootMs();
    /** @returns {() => void} */
    const sleep = () =>
      startTimeout(Math.min(Math.max(leftMs(), SLEEP_MS_MIN), SLEEP_MS_MAX), () => {
        if (leftMs() > 0) cancel = sleep();
        else expire();
      });
    let cancel = sleep();
    return () => cancel();
  }
}
