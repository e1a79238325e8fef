/** A key that this program holds itself, without a drone. */

import { setMaxListeners } from "node:events";

import { LeaseLost, Refused } from "./errors.js";
import { renewalOverdueMs, renewalPauseMs } from "./retries.js";
import { parse, pause } from "./transport.js";
import { bootMs } from "./wait.js";

/** Step of `bootMs`. Deadlines are taken to be earlier by that. */
const CLOCK_STEP_MS = process.platform === "linux" ? 10 : 1_000;
/** Longest sleep without a look at the clock: timers stand still while the machine is suspended, and leases do not. */
const SLEEP_MS_MAX = 1_000;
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
    // Both end by an exception when the key is released.
    this.#watch().catch(() => {});
    this.#renew().catch(() => {});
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

  async #renew() {
    while (this.held) {
      const dueInMs = this.#deadlines.renewAtMs - bootMs();
      await (dueInMs > 0 ? pause(Math.min(SLEEP_MS_MAX, dueInMs), this.signal) : this.#renewOnce());
    }
  }

  /** Asks one controller after the other. An overdue attempt stays in flight, since the whole cluster may be slow. */
  async #renewOnce() {
    const [asked, inFlight, over] = [new Set(), new Set(), new AbortController()];
    const end = () => over.abort();
    setMaxListeners(0, over.signal);
    this.signal.addEventListener("abort", end);
    try {
      while (this.held) {
        const leftMs = Math.max(1, this.#deadlines.softAtMs - bootMs());
        const url = this.#transport.nextInTurn(asked);
        // Only one attempt waits as long as the lease allows, so that they do not pile up during an outage.
        const attemptMs = inFlight.size === 0 ? Math.ceil(leftMs) : undefined;
        const attempt = this.#ask(url, attemptMs, over.signal).then(
          (deadlines) => ({ attempt, deadlines }),
          (error) => ({ attempt, error }),
        );
        inFlight.add(attempt);
        const ended = await Promise.race([...inFlight, pause(renewalOverdueMs(leftMs), over.signal)]);
        if (!ended) {
          this.#transport.avoid(url);
        } else if (ended.deadlines) {
          // One that arrives too late changes nothing: the work may know already that the key is lost.
          if (this.held && ended.deadlines.softAtMs > this.#deadlines.softAtMs) this.#deadlines = ended.deadlines;
          return;
        } else if (ended.error instanceof Refused && ended.error.code === "NotHolder") {
          this.#deadlines = { renewAtMs: 0, softAtMs: 0, hardAtMs: 0 };
          this.#lose("the controllers say that another may hold it");
        } else {
          inFlight.delete(ended.attempt);
          await pause(renewalPauseMs(leftMs), over.signal);
        }
      }
    } finally {
      end();
      this.signal.removeEventListener("abort", end);
    }
  }

  /** One attempt at a renewal. Its deadlines count from its own start. */
  async #ask(url, attemptMs, signal) {
    const askedAtMs = bootMs();
    return readLease(askedAtMs, await this.#transport.once({ ...this.#call("renew"), attemptMs }, url, signal)).deadlines;
  }
}
