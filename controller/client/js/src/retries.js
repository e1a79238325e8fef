/** Decides whether to send a request again, to which controller, and when. No IO, clock or randomness in here. */

/** Pause after all controllers were asked once without success. It doubles with each round. */
export const BACKOFF_MS_MIN = 20;
/** Longest pause between rounds. */
const BACKOFF_MS_MAX = 500;
/** Longest `Retry-After` that is honoured. */
const RETRY_AFTER_MS_MAX = 10_000;

/** How one attempt ended. */
export const Outcome = Object.freeze({
  /** With an answer that is final, be it a refusal. */
  FINAL: "final",
  /** With an answer that is not a controller's. */
  GARBLED: "garbled",
  /** The controller knows no leader, and nothing was done. */
  NO_LEADER: "no leader",
  /** Nothing was sent. */
  NOT_CONNECTED: "not connected",
  /** The request may have taken effect: the connection broke, or the controller itself does not know. */
  UNKNOWN: "unknown",
});

/** What follows from an attempt, unless it is another attempt. */
export const Verdict = Object.freeze({
  /** Return the answer, which may be a refusal. */
  DONE: "done",
  OUTCOME_UNKNOWN: "outcome unknown",
  UNREACHABLE: "unreachable",
});

/** Pause after that many rounds: between a half and the whole of a value that doubles. `jitter` is in `0..1`. */
export function backoffMs(rounds, jitter) {
  return (Math.min(BACKOFF_MS_MIN * 2 ** Math.min(rounds, 16), BACKOFF_MS_MAX) * (1 + jitter)) / 2;
}

/** How long a renewal may have no response before the next controller is asked too, `leftMs` before the soft deadline. */
export function renewalOverdueMs(leftMs) {
  return Math.min(Math.max(leftMs / 4, 50), 2_000);
}

/** Pause after a failed renewal. It replaces `Retry-After`, whose one second is a third of what a ttl of 6 s allows. */
export function renewalPauseMs(leftMs) {
  return Math.min(Math.max(leftMs / 40, 10), 250);
}

/** Whether an HTTP status says that repeating the request will not help. */
export function isFinalStatus(status) {
  return status >= 400 && status < 500 && status !== 408 && status !== 429;
}

/** The state of one request over all its attempts. No attempt begins after `giveUpAtMs`. */
export class Retries {
  #giveUpAtMs;
  #changesState;
  #maybeApplied = false;
  #rounds = 0;
  #tried = new Set();
  #notBeforeMs = new Map();

  /** If the request changes nothing, no outcome is unknown. */
  constructor(giveUpAtMs, changesState) {
    this.#giveUpAtMs = giveUpAtMs;
    this.#changesState = changesState;
  }

  get maybeApplied() {
    return this.#maybeApplied;
  }

  /** Records an attempt that may have taken effect. */
  recordUnknown() {
    this.#maybeApplied ||= this.#changesState;
  }

  /**
   * Decides what follows an attempt at `url`, which `controllers` has recorded: a verdict, or the `url` to ask after `delayMs`.
   */
  decide(url, outcome, controllers, nowMs, jitter, retryAfterMs = 0) {
    if (outcome === Outcome.FINAL) return Verdict.DONE;
    if (outcome === Outcome.GARBLED) return this.#maybeApplied ? Verdict.OUTCOME_UNKNOWN : Verdict.DONE;
    if (outcome === Outcome.UNKNOWN) this.recordUnknown();
    this.#tried.add(url);
    if (retryAfterMs > 0) this.#notBeforeMs.set(url, nowMs + Math.min(retryAfterMs, RETRY_AFTER_MS_MAX));

    const atMs = (other) => {
      const pauseMs = this.#tried.has(other) ? backoffMs(this.#rounds, jitter) : 0;
      return Math.max(nowMs + pauseMs, this.#notBeforeMs.get(other) ?? 0);
    };
    const next = controllers.order(nowMs).reduce((best, other) => (atMs(other) < atMs(best) ? other : best));
    const nextAtMs = atMs(next);
    if (nextAtMs > this.#giveUpAtMs) {
      if (this.#maybeApplied) return Verdict.OUTCOME_UNKNOWN;
      return outcome === Outcome.NO_LEADER ? Verdict.DONE : Verdict.UNREACHABLE;
    }
    if (this.#tried.has(next)) {
      this.#rounds += 1;
      this.#tried.clear();
    }
    return { url: next, delayMs: nextAtMs - nowMs };
  }
}
