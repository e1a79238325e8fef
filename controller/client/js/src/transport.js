/** Sends requests and reads answers. `retries.js` decides about repetitions. */

import http from "node:http";
import https from "node:https";
import { setTimeout as sleep } from "node:timers/promises";

import { KEEPALIVE_MS, agents, closeIdle, recordUse } from "./connections.js";
import { BadAnswer, OutcomeUnknown, Refused, Unreachable } from "./errors.js";
import { Health } from "./health.js";
import { lookAhead, lookup } from "./names.js";
import { Outcome, Retries, Verdict, isFinalStatus } from "./retries.js";
import { Slots } from "./slots.js";
import { WAIT_MS_MAX, bootMs } from "./wait.js";

/** Time-out of a connect, TLS included. */
const CONNECT_TIMEOUT_MS = 2_000;
/** How long one attempt may be silent. A controller answers within 5 s, if only that it knows no leader. */
const ATTEMPT_MS = 6_000;
/** Timeout of an attempt beyond its wait: a controller may need 5 s for a read and another 5 s for an entry in the log. */
const AFTER_WAIT_MS = 12_000;
/** How long a stream may be silent. The service sends something every 15 s. */
const SILENCE_MS = 30_000;
/** While a stream is open, the members are checked if no response has named their version for this long. */
const MEMBERS_POLL_MS = 2_000;
/** Most queued calls in flight. Thousands of TLS handshakes at once would all time out. */
const QUEUED_IN_FLIGHT_MAX = 32;
const HEALTH = { method: "GET", path: ["pub", "health"] };
const MEMBERS = { method: "GET", path: ["ctrl", "cluster"], query: { consistency: "local" } };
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
  /** Whether a kept connection broke, which may only mean that the other side had closed it as idle. */
  isStale = false;

  constructor(outcome, error, retryAfterMs = 0) {
    Object.assign(this, { outcome, error, retryAfterMs });
  }
}

/**
 * Sends requests to whichever controller can answer.
 *
 * A call is `{ method, path, query?, body?, headers?, attemptMs?, wait?, isStream?, isRepeatable? }`, where `path` holds the segments, not
 * escaped. Each attempt is recorded in `wait`.
 *
 * A call with `isQueued` waits for a slot, and one with `isBackground` does not keep the process alive.
 *
 * A `body` that is a `Buffer` is sent as it is. With `isBinary`, the response is returned as one.
 */
export class Transport {
  #controllers;
  #ca;
  #slots = new Slots(QUEUED_IN_FLIGHT_MAX);
  #queueFailedAtMs = -Infinity;
  #barriers = new Set();
  #membersCheckedAtMs = 0;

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
    const giveUpAtMs = performance.now() + deadlineMs;
    if (this.#barriers.size > 0) await this.#awaitBarriers(deadlineMs, signal);
    if (!call.isQueued) return this.#retry(call, giveUpAtMs, signal);
    const queuedAtMs = performance.now();
    return this.#slots.run(() => this.#runQueued(call, queuedAtMs, giveUpAtMs, signal), signal);
  }

  /** As `run`, and later calls of `run` wait for it, each until its own deadline at most. */
  runAsBarrier(call, deadlineMs, signal) {
    const barrier = this.#retry(call, performance.now() + deadlineMs, signal);
    this.#barriers.add(barrier);
    return barrier.finally(() => this.#barriers.delete(barrier));
  }

  async #awaitBarriers(deadlineMs, signal) {
    signal?.throwIfAborted();
    const over = new AbortController();
    const end = () => over.abort();
    signal?.addEventListener("abort", end);
    Promise.allSettled(this.#barriers).then(end);
    await pause(Math.min(deadlineMs, WAIT_MS_MAX), over.signal).catch(() => {});
    signal?.removeEventListener("abort", end);
  }

  /** Time in the queue counts against a deadline only if a call ahead has given up meanwhile. */
  async #runQueued(call, queuedAtMs, giveUpAtMs, signal) {
    if (this.#queueFailedAtMs <= queuedAtMs) {
      giveUpAtMs += performance.now() - queuedAtMs;
    } else if (performance.now() > giveUpAtMs) {
      throw new Unreachable("the request was not sent: no controller has served those ahead of it");
    }
    try {
      return await this.#retry(call, giveUpAtMs, signal);
    } catch (error) {
      if (!signal?.aborted && !isFinalStatus(error.status)) this.#queueFailedAtMs = performance.now();
      throw error;
    }
  }

  async #retry(call, giveUpAtMs, signal) {
    const retries = new Retries(giveUpAtMs, call.method !== "GET");
    let [url] = this.#controllers.order(performance.now());
    const causes = new Map();
    for (;;) {
      signal?.throwIfAborted();
      let answer = await this.#attempt(call, url, signal);
      if (answer.isStale) {
        // The controller may as well have read the request before the connection broke.
        retries.recordUnknown();
        if (call.wait) call.wait.anyUnknown = true;
        answer = await this.#attempt(call, url, signal);
      }
      if (!(answer instanceof Failure)) return answer;
      if (call.wait && answer.outcome === Outcome.UNKNOWN) call.wait.anyUnknown = true;
      signal?.throwIfAborted();
      const next = this.#decide(retries, url, answer);
      const { message } = answer.error;
      if (next === Verdict.DONE) throw answer.error;
      causes.set(url, `${url}: ${message}`);
      if (next === Verdict.UNREACHABLE) {
        throw new Unreachable(`no controller could be reached: ${[...causes.values()].join("; ")}`);
      }
      if (next === Verdict.OUTCOME_UNKNOWN || (call.isRepeatable === false && answer.outcome === Outcome.UNKNOWN)) {
        throw new OutcomeUnknown(`the request may or may not have taken effect: ${url}: ${message}`);
      }
      await pause(next.delayMs, signal);
      url = next.url;
    }
  }

  /** Sends a repeatable request to `url` only. An error does not say whether the request has taken effect. */
  async once(call, url, signal) {
    let answer = await this.#attempt(call, url, signal);
    if (answer.isStale) answer = await this.#attempt(call, url, signal);
    if (!(answer instanceof Failure)) return answer;
    signal?.throwIfAborted();
    this.#record(url, answer.outcome);
    throw answer.error;
  }

  /** See `Controllers.nextInTurn`. */
  nextInTurn(asked) {
    return this.#controllers.nextInTurn(asked, performance.now());
  }

  /** See `Controllers.isProven`. */
  isProven(url) {
    return this.#controllers.isProven(url);
  }

  /** Has the controller at `url` asked last for a while, or until it responds. */
  avoid(url) {
    this.#controllers.failed(url, performance.now());
    closeIdle(url);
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
    if (call.isBackground) return this.#read(call, url, await head);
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
    this.#learnMembers(url, response);
    const isSuccess = response.statusCode >= 200 && response.statusCode < 300;
    if (isSuccess && call.isStream) {
      const polling = setInterval(() => this.#pollMembers(url), MEMBERS_POLL_MS / 2).unref();
      response.req.once("close", () => clearInterval(polling));
      return { url, response };
    }
    try {
      const bytes = await readBytes(response);
      // Bulk output has a zero byte after its JSON, and states its own length.
      if (isSuccess && call.isBinary && bytes.includes(0)) return bytes;
      const text = bytes.toString();
      if (isCutShort(response, text)) throw new Unreachable("the response was cut short");
      if (!isSuccess) return refusal(response, text, url);
      return call.isBinary ? bytes : text;
    } catch (error) {
      error.status = response.statusCode;
      return new Failure(error instanceof BadAnswer ? Outcome.GARBLED : Outcome.UNKNOWN, error);
    }
  }

  async #namesLeader(url, signal) {
    const response = await this.#send(HEALTH, url, signal).head;
    if (response instanceof Failure) return false;
    this.#learnMembers(url, response);
    // Only a response that was read leaves its connection open.
    await readAll(response).catch(() => {});
    return "x-holdfast-leader" in response.headers;
  }

  /** Requests the list of members if the response names a newer one. If that fails, a later one does. */
  #learnMembers(url, { headers }) {
    const version = Number(headers["x-holdfast-members"]);
    if (!Number.isSafeInteger(version)) return;
    this.#membersCheckedAtMs = performance.now();
    if (!this.#controllers.wantsMembers(version, performance.now())) return;
    const learn = async () => {
      const response = await this.#send({ ...MEMBERS, isBackground: true }, url).head;
      if (response instanceof Failure) return;
      const { members } = parse(await readAll(response), { members: "object" }, url);
      // Behind a load balancer, the list may come from a member that lags.
      const listed = Number(response.headers["x-holdfast-members"]) || 0;
      this.#controllers.setMembers(url, listed, members.map((member) => member.url));
      this.#controllers.order(performance.now()).forEach(lookAhead);
    };
    learn().catch(() => {});
  }

  #pollMembers(url) {
    if (performance.now() - this.#membersCheckedAtMs < MEMBERS_POLL_MS) return;
    this.#membersCheckedAtMs = performance.now();
    this.once({ ...HEALTH, isBackground: true }, url).catch(() => {});
  }

  /** Returns the request, and as `head` a promise of the response as soon as its head is there. */
  #send(call, url, signal) {
    const target = new URL(url + call.path.map((segment) => `/${encodeURIComponent(segment)}`).join(""));
    target.search = new URLSearchParams(call.query).toString();
    const isEncrypted = target.protocol === "https:";
    const body = Buffer.isBuffer(call.body) ? call.body : call.body && JSON.stringify(call.body);
    const token = this.#controllers.token(url);
    const headers = {
      ...(call.wait && { "x-holdfast-waited-ms": call.wait.waitedMs }),
      ...(body && { "content-type": "application/json", "content-length": Buffer.byteLength(body) }),
      ...call.headers,
      ...(token && { authorization: `Bearer ${token}` }),
    };
    const attemptMs = call.wait ? Math.min(call.wait.leftMs, WAIT_MS_MAX) + AFTER_WAIT_MS : (call.attemptMs ?? ATTEMPT_MS);
    // A stale connection would leave the outcome of a request unknown, unless it can be sent again.
    const agent = call.isRepeatable === false ? false : agents[target.protocol];
    const options = { method: call.method, headers, ca: this.#ca, agent, lookup, autoSelectFamily: true };
    const request = (isEncrypted ? https : http).request(target, options);
    // As an option, the signal would in some versions of Node also be tied to the kept connection.
    const abort = () => request.destroy(new Error("the request was aborted"));
    signal?.addEventListener("abort", abort);
    request.once("close", () => signal?.removeEventListener("abort", abort));
    const head = new Promise((resolve) => {
      let failed = Outcome.NOT_CONNECTED;
      const connecting = setTimeout(() => request.destroy(new Error("connecting took too long")), CONNECT_TIMEOUT_MS);
      if (call.isBackground) connecting.unref();
      const connected = () => {
        clearTimeout(connecting);
        failed = Outcome.UNKNOWN;
      };
      const fail = (message, isStale) => {
        clearTimeout(connecting);
        if (isStale) closeIdle(url);
        resolve(Object.assign(new Failure(failed, new Unreachable(message)), { isStale }));
      };
      request.on("socket", (socket) => {
        recordUse(socket, url);
        if (call.isBackground) socket.unref();
        socket.setKeepAlive(true, KEEPALIVE_MS);
        if (request.reusedSocket) connected();
        else socket.once(isEncrypted ? "secureConnect" : "connect", connected);
      });
      request.setTimeout(attemptMs, () => request.destroy(new Error("the controller is silent")));
      request.on("response", (response) => {
        // Some load balancers send this before they close an idle connection.
        if (request.reusedSocket && response.statusCode === 408) {
          fail("the connection had timed out", true);
          request.destroy();
          return;
        }
        if (call.isStream) request.setTimeout(SILENCE_MS);
        resolve(response);
      });
      request.on("error", ({ message, code }) => {
        fail(message || code, request.reusedSocket && ["ECONNRESET", "EPIPE"].includes(code));
      });
      if (signal?.aborted) abort();
      else request.end(body);
    });
    return { request, head };
  }
}

async function readAll(response) {
  return (await readBytes(response)).toString();
}

async function readBytes(response) {
  const chunks = [];
  let bytes = 0;
  for await (const chunk of response) {
    bytes += chunk.length;
    if (bytes > ANSWER_BYTES_MAX) throw new BadAnswer(`the answer is longer than ${ANSWER_BYTES_MAX} bytes`);
    chunks.push(chunk);
  }
  return Buffer.concat(chunks);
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
    garbled.status = statusCode;
    // With these codes a proxy in between has lost the controller.
    return new Failure([429, 502, 503, 504].includes(statusCode) ? Outcome.UNKNOWN : Outcome.GARBLED, garbled);
  }
  const code = error.code ?? error.kind;
  const outcome = { NoLeader: Outcome.NO_LEADER, OutcomeUnknown: Outcome.UNKNOWN }[code] ?? Outcome.FINAL;
  const retryAfterMs = Number(headers["retry-after"]) * 1_000 || 0;
  return new Failure(outcome, new Refused(statusCode, code, error.message), retryAfterMs);
}
