/** A key that this program holds itself, without a drone. */

import { LeaseLost, Refused } from "./errors.js";
import { parse, pause } from "./transport.js";
import { bootMs } from "./wait.js";

/** Step of `bootMs`. Deadlines are taken to be earlier by that. */
const CLOCK_STEP_MS = process.platform === "linux" ? 10 : 1_000;
/** Longest sleep without a look at the clock: timers stand still while the machine is suspended, and leases do not. */
const SLEEP_MS_MAX = 1_000;
/** A second request is sent once the first has had no answer for this part of the time for a renewal. */
const SECOND_AFTER_PART = 1 / 6;
/** Longest time that the second one waits for one controller. */
const RENEWAL_ATTEMPT_MS_MAX = 6_000;
/** Part of the remaining time after which an unanswered or refused renewal is sent again. */
const RETRY_PART = 0.1;
/** Longest time to wait until the key is released. */
const RELEASE_MS_MAX = 5_000;

/** Reads an answer to a request that was sent at `askedAtMs` or later. */
export function readLease(askedAtMs, text) {
  const fields = { token: "number", renew_in_ms: "number", soft_in_ms: "number", hard_in_ms: "number" };
  const answer = parse(text, fields, "a controller");
  const at = (inMs) => askedAtMs + inMs - CLOCK_STEP_MS;
  const deadlines = { renewAtMs: at(answer.renew_in_ms), softAtMs: at(answer.soft_in_ms), hardAtMs: at(answer.hard_in_ms) };
  return { token: answer.token, deadlines };
}

/** See `Lease` in `index.d.ts`. */
export class Lease {
  #transport;
  #key;
  #deadlines;
  #lost = new AbortController();
  #released = new AbortController();

  constructor(transport, key, token, deadlines) {
    this.#transport = transport;
    this.#key = key;
    this.#deadlines = deadlines;
    this.token = token;
    this.signal = this.#lost.signal;
    // All end by an exception when the key is released.
    this.#watch().catch(() => {});
    for (const isSecond of [false, true]) this.#renew(isSecond).catch(() => {});
  }

  get held() {
    if (bootMs() >= this.#deadlines.softAtMs) this.#lose("it could not be renewed in time");
    return !this.signal.aborted;
  }

  get leftMs() {
    return this.#released.signal.aborted ? 0 : Math.max(0, this.#deadlines.hardAtMs - bootMs());
  }

  /** Frees the key if that succeeds within some seconds. If not, it is free when it expires. */
  async close() {
    const wasHeld = this.held;
    this.#released.abort();
    // Work may still be in flight, as when one part of a `Promise.all` has failed.
    this.#lose("it was released");
    if (!wasHeld) return;
    try {
      await this.#transport.run(this.#call("release"), RELEASE_MS_MAX);
    } catch (error) {
      process.emitWarning(`the key ${this.#key.name} was not released and is held until it expires: ${error.message}`);
    }
  }

  #call(verb) {
    return { method: "POST", path: ["ctrl", "key", verb], body: { ...this.#key, token: this.token } };
  }

  #lose(why) {
    if (!this.signal.aborted) this.#lost.abort(new LeaseLost(`the key ${this.#key.name} is lost: ${why}`));
  }

  /** Signals the loss at the deadline, whatever the renewal is waiting for. */
  async #watch() {
    while (this.held) {
      await pause(Math.min(SLEEP_MS_MAX, this.#deadlines.softAtMs - bootMs()), this.#released.signal);
    }
  }

  /** The first request waits as long as the lease allows, for a slow cluster. The second passes over a silent controller. */
  async #renew(isSecond) {
    const released = this.#released.signal;
    while (this.held) {
      const { renewAtMs, softAtMs } = this.#deadlines;
      const askedAtMs = bootMs();
      const dueAtMs = renewAtMs + (isSecond ? (softAtMs - renewAtMs) * SECOND_AFTER_PART : 0);
      if (askedAtMs < dueAtMs) {
        await pause(Math.min(SLEEP_MS_MAX, dueAtMs - askedAtMs), released);
        continue;
      }
      const leftMs = softAtMs - askedAtMs;
      try {
        // A third of the time for one controller leaves enough for the others.
        const attemptMs = Math.ceil(isSecond ? Math.min(RENEWAL_ATTEMPT_MS_MAX, leftMs / 3) : leftMs);
        const answer = await this.#transport.run({ ...this.#call("renew"), attemptMs }, leftMs, released);
        const { deadlines } = readLease(askedAtMs, answer);
        // One that arrives too late changes nothing: the work may know already that the key is lost.
        if (this.held && deadlines.softAtMs > this.#deadlines.softAtMs) this.#deadlines = deadlines;
      } catch (error) {
        if (error instanceof Refused && error.code === "NotHolder") {
          this.#deadlines = { renewAtMs: 0, softAtMs: 0, hardAtMs: 0 };
          this.#lose("the controllers say that another may hold it");
          return;
        }
        await pause(Math.max(20, leftMs * RETRY_PART), released);
      }
    }
  }
}
