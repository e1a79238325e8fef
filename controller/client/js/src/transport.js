/** Sends requests and reads answers. `retries.js` decides about repetitions. */

import http from "node:http";
import https from "node:https";
import { setTimeout as sleep } from "node:timers/promises";

import { BadAnswer, OutcomeUnknown, Refused, Unreachable } from "./errors.js";
import { Health } from "./health.js";
import { lookAhead, lookup } from "./names.js";
import { Outcome, Retries, Verdict } from "./retries.js";
import { WAIT_MS_MAX, bootMs } from "./wait.js";

/** Time-out of a connect, TLS included. */
const CONNECT_TIMEOUT_MS = 2_000;
/** How long one attempt may be silent. A controller answers within 5 s, if only that it knows no leader. */
const ATTEMPT_MS = 6_000;
/** Timeout of an attempt beyond its wait: a controller may need 5 s for a read and another 5 s for an entry in the log. */
const AFTER_WAIT_MS = 12_000;
/** How long a stream may be silent. The service sends something every 15 s. */
const SILENCE_MS = 30_000;
/** A connection is probed after this much silence, so that the loss of a machine is noticed. */
const KEEPALIVE_MS = 2_000;
/** Longest answer that is read: a full page of the longest keys is about 5 MiB. */
const ANSWER_BYTES_MAX = 16 * 1024 * 1024;
/** How much of an unexpected answer an error shows. */
const EXCERPT_LENGTH_MAX = 200;

/** Sleeps. Throws the signal's reason if it is aborted meanwhile. */
export async function pause(ms, signal) {
  try {
    await sleep(ms, undefined, { signal });
  } catch (error) {
    signal?.throwIfAborted();
    throw error;
  }
}

/** Parses an object of JSON, and checks the types of those fields on which this client relies. */
export function parse(text, fields, source) {
  let json;
  try {
    json = JSON.parse(text);
  } catch {
    // Handled below.
  }
  if (typeof json !== "object" || json === null || Object.entries(fields).some(([name, type]) => typeof json[name] !== type)) {
    const excerpt = JSON.stringify(text.slice(0, EXCERPT_LENGTH_MAX));
    throw new BadAnswer(`${source} does not respond like a Holdfast controller: ${excerpt}`);
  }
  return json;
}

/** An attempt without a successful answer. */
class Failure {
  constructor(outcome, error, retryAfterMs = 0) {
    Object.assign(this, { outcome, error, retryAfterMs });
  }
}

/**
 * Sends requests to whichever controller can answer.
 *
 * A call is `{ method, path, query?, body?, headers?, attemptMs?, wait?, isStream?, isRepeatable? }`, where `path` holds the segments, not
 * escaped. Each attempt is recorded in `wait`.
 */
export class Transport {
  #controllers;
  #ca;

  constructor(controllers, ca) {
    this.#controllers = controllers;
    this.#ca = ca;
    this.health = new Health(controllers, (url, signal) => this.#namesLeader(url, signal));
  }

  /**
   * Sends a request until its outcome is definite, but begins no attempt later than `deadlineMs` from now. Returns the text of
   * the answer, or `{ url, response }` if it is a stream.
   */
  async run(call, deadlineMs, signal) {
    const retries = new Retries(performance.now() + deadlineMs, call.method !== "GET");
    let [url] = this.#controllers.order(performance.now());
    for (;;) {
      signal?.throwIfAborted();
      const answer = await this.#attempt(call, url, signal);
      if (!(answer instanceof Failure)) return answer;
      if (call.wait && answer.outcome === Outcome.UNKNOWN) call.wait.anyUnknown = true;
      signal?.throwIfAborted();
      const next = this.#decide(retries, url, answer);
      const { message } = answer.error;
      if (next === Verdict.DONE) throw answer.error;
      if (next === Verdict.UNREACHABLE) throw new Unreachable(`no controller could be reached: ${url}: ${message}`);
      if (next === Verdict.OUTCOME_UNKNOWN || (call.isRepeatable === false && answer.outcome === Outcome.UNKNOWN)) {
        throw new OutcomeUnknown(`the request may or may not have taken effect: ${url}: ${message}`);
      }
      await pause(next.delayMs, signal);
      url = next.url;
    }
  }

  /** Sends a request once, to `url`. An error does not say whether the request has taken effect. */
  async once(call, url, signal) {
    const answer = await this.#attempt(call, url, signal);
    if (!(answer instanceof Failure)) return answer;
    signal.throwIfAborted();
    this.#record(url, answer.outcome);
    throw answer.error;
  }

  /** See `Controllers.nextInTurn`. */
  nextInTurn(asked) {
    return this.#controllers.nextInTurn(asked, performance.now());
  }

  /** Has the controller at `url` asked last for a while, or until it responds. */
  avoid(url) {
    this.#controllers.failed(url, performance.now());
  }

  #record(url, outcome) {
    if (outcome === Outcome.NO_LEADER) this.#controllers.leaderless(url);
    else if (outcome === Outcome.NOT_CONNECTED || outcome === Outcome.UNKNOWN) this.avoid(url);
  }

  #decide(retries, url, { outcome, retryAfterMs }) {
    this.#record(url, outcome);
    return retries.decide(url, outcome, this.#controllers, performance.now(), Math.random(), retryAfterMs);
  }

  async #attempt(call, url, signal) {
    if (call.wait) call.wait.lastSentAtMs = bootMs();
    const { request, head } = this.#send(call, url, signal);
    this.#controllers.order(performance.now()).forEach(lookAhead);
    const unwatch = this.health.watch(url, () => request.destroy(new Error("it is not responding, or has no leader")));
    try {
      return await this.#read(call, url, await head);
    } finally {
      unwatch();
    }
  }

  async #read(call, url, response) {
    if (response instanceof Failure) return response;
    this.#controllers.answered(url, response.headers["x-holdfast-leader"]);
    const isSuccess = response.statusCode >= 200 && response.statusCode < 300;
    if (isSuccess && call.isStream) return { url, response };
    try {
      const text = await readAll(response);
      if (isCutShort(response, text)) return new Failure(Outcome.UNKNOWN, new Unreachable("the response was cut short"));
      return isSuccess ? text : refusal(response, text, url);
    } catch (error) {
      return new Failure(error instanceof BadAnswer ? Outcome.GARBLED : Outcome.UNKNOWN, error);
    }
  }

  async #namesLeader(url, signal) {
    const { request, head } = this.#send({ method: "GET", path: ["pub", "health"] }, url, signal);
    const response = await head;
    request.destroy();
    return !(response instanceof Failure) && "x-holdfast-leader" in response.headers;
  }

  /** Returns the request, and as `head` a promise of the response as soon as its head is there. */
  #send(call, url, signal) {
    const target = new URL(url + call.path.map((segment) => `/${encodeURIComponent(segment)}`).join(""));
    target.search = new URLSearchParams(call.query).toString();
    const isEncrypted = target.protocol === "https:";
    const body = call.body && JSON.stringify(call.body);
    const token = this.#controllers.token(url);
    const headers = {
      ...call.headers,
      ...(call.wait && { "x-holdfast-waited-ms": call.wait.waitedMs }),
      ...(body && { "content-type": "application/json", "content-length": Buffer.byteLength(body) }),
      ...(token && { authorization: `Bearer ${token}` }),
    };
    const attemptMs = call.wait ? Math.min(call.wait.leftMs, WAIT_MS_MAX) + AFTER_WAIT_MS : (call.attemptMs ?? ATTEMPT_MS);
    const options = { method: call.method, headers, signal, ca: this.#ca, agent: false, lookup, autoSelectFamily: true };
    const request = (isEncrypted ? https : http).request(target, options);
    const head = new Promise((resolve) => {
      let failed = Outcome.NOT_CONNECTED;
      const connecting = setTimeout(() => request.destroy(new Error("connecting took too long")), CONNECT_TIMEOUT_MS);
      request.on("socket", (socket) => {
        socket.setKeepAlive(true, KEEPALIVE_MS);
        socket.once(isEncrypted ? "secureConnect" : "connect", () => {
          clearTimeout(connecting);
          failed = Outcome.UNKNOWN;
        });
      });
      request.setTimeout(attemptMs, () => request.destroy(new Error("the controller is silent")));
      request.on("response", (response) => {
        if (call.isStream) request.setTimeout(SILENCE_MS);
        resolve(response);
      });
      request.on("error", (error) => {
        clearTimeout(connecting);
        resolve(new Failure(failed, new Unreachable(error.message || error.code)));
      });
      request.end(body);
    });
    return { request, head };
  }
}

async function readAll(response) {
  const chunks = [];
  let bytes = 0;
  for await (const chunk of response) {
    bytes += chunk.length;
    if (bytes > ANSWER_BYTES_MAX) throw new BadAnswer(`the answer is longer than ${ANSWER_BYTES_MAX} bytes`);
    chunks.push(chunk);
  }
  return Buffer.concat(chunks).toString();
}

/** Without a length, as from an HTTP/1.0 proxy, only the JSON shows that a body was cut short. */
function isCutShort({ statusCode, headers }, text) {
  if (statusCode === 204 || "content-length" in headers || !/^\s*([[{]|$)/.test(text)) return false;
  try {
    JSON.parse(text);
    return false;
  } catch {
    return true;
  }
}

/** What an answer other than a success means. */
function refusal({ statusCode, headers }, text, url) {
  let error;
  try {
    // A 401 has no `kind`, and the errors of Plane have no `code`.
    error = parse(text, { id: "string", message: "string" }, url);
  } catch (garbled) {
    // With these codes a proxy in between has lost the controller.
    return new Failure([429, 502, 503, 504].includes(statusCode) ? Outcome.UNKNOWN : Outcome.GARBLED, garbled);
  }
  const code = error.code ?? error.kind;
  const outcome = { NoLeader: Outcome.NO_LEADER, OutcomeUnknown: Outcome.UNKNOWN }[code] ?? Outcome.FINAL;
  const retryAfterMs = Number(headers["retry-after"]) * 1_000 || 0;
  return new Failure(outcome, new Refused(statusCode, code, error.message), retryAfterMs);
}
