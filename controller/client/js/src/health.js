/** Notices a controller that is frozen or cut off, by probing it while requests to it are silent. */

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { CONNECT_MS_MAX } from "./links.js";
import { startTimeout } from "./timers.js";

/** How long a request or stream may be silent before its controller is probed, and how long that may take before the others are. */
const PROBE_MS = 500;
/** Pause between later probes. */
const PROBE_EVERY_MS = 1_000;
/** Pause within a probe while the controller names no leader. It doubles up to `PROBE_MS`. */
const POLL_MS = 100;

/** @typedef {import("./controllers.js").Controllers} Controllers */
/** @typedef {(url: string, signal: AbortSignal) => Promise<boolean>} NamesLeader */
/** @typedef {{ leavers: Set<() => void>, ended: AbortController }} Probing */

/** All silent requests to one controller share its probes, which end with the last of those requests. */
export class Health {
  #controllers;
  #namesLeader;
  /** @type {Map<string, Probing>} */
  #probings = new Map();

  /**
   * @param {Controllers} controllers
   * @param {NamesLeader} namesLeader Asks a controller once. It needs no quorum to respond, so a slow cluster passes.
   */
  constructor(controllers, namesLeader) {
    this.#controllers = controllers;
    this.#namesLeader = namesLeader;
  }

  /**
   * Calls `leave` when the controller at `url` is unhealthy and another is healthy, which is then asked first. Without a better
   * one a request stays where it is: the whole cluster may be slow, or have no majority.
   *
   * @param {string} url
   * @param {() => void} leave
   * @returns {() => void} Ends the watch.
   */
  watch(url, leave) {
    const cancel = startTimeout(PROBE_MS, () => this.#join(url, leave));
    return () => {
      cancel();
      const probing = this.#probings.get(url);
      if (!probing?.leavers.delete(leave) || probing.leavers.size > 0) return;
      this.#probings.delete(url);
      probing.ended.abort();
    };
  }

  /**
   * @param {string} url
   * @param {() => void} leave
   */
  #join(url, leave) {
    const running = this.#probings.get(url);
    if (running) {
      running.leavers.add(leave);
      return;
    }
    const probing = { leavers: new Set([leave]), ended: new AbortController() };
    this.#probings.set(url, probing);
    // It throws when it is aborted.
    this.#probe(url, probing).catch(() => {});
  }

  /**
   * @param {string} url
   * @param {Probing} probing
   */
  async #probe(url, { leavers, ended: { signal } }) {
    for (let limitMs = 2 * PROBE_MS; ; ) {
      // Even the only known controller is probed, since its response tells of new members.
      const healthy = await this.#firstHealthy(url, limitMs, signal);
      signal.throwIfAborted();
      if (healthy === undefined) {
        // The link may be too slow for this limit.
        limitMs = Math.min(2 * limitMs, CONNECT_MS_MAX);
      } else if (healthy !== url) {
        this.#controllers.replace(url, healthy, performance.now());
        this.#probings.delete(url);
        for (const leave of leavers) leave();
        return;
      }
      await sleep(PROBE_EVERY_MS, undefined, { signal });
    }
  }

  /**
   * Probes `url`, and after `PROBE_MS` the other controllers too.
   *
   * @param {string} url
   * @param {number} limitMs
   * @param {AbortSignal} signal
   * @returns {Promise<string | undefined>} The first that names a leader in time.
   */
  async #firstHealthy(url, limitMs, signal) {
    signal.throwIfAborted();
    const round = new AbortController();
    setMaxListeners(0, round.signal);
    const end = () => round.abort();
    signal.addEventListener("abort", end);
    /** @param {number} ms @returns {Promise<undefined>} */
    const after = (ms) =>
      new Promise((resolve) => round.signal.addEventListener("abort", startTimeout(ms, () => resolve(undefined))));
    /** @param {string} other */
    const challenge = async (other) => {
      const tookMs = await this.#poll(other, round.signal);
      // On a slow link all probes are slow, and chance must not decide against a healthy controller.
      await sleep(tookMs, undefined, { signal: round.signal });
      return other;
    };
    const challenges = after(PROBE_MS).then(() => {
      const others = this.#controllers.order(performance.now()).filter((other) => other !== url);
      return Promise.race([...others.map(challenge), after(limitMs - PROBE_MS)]);
    });
    try {
      return await Promise.race([this.#poll(url, round.signal).then(() => url), challenges]);
    } finally {
      end();
      signal.removeEventListener("abort", end);
    }
  }

  /**
   * @param {string} url
   * @param {AbortSignal} signal
   * @returns {Promise<number>} The duration of the first probe in which the controller names a leader.
   */
  async #poll(url, signal) {
    for (let pauseMs = POLL_MS; ; pauseMs = Math.min(2 * pauseMs, PROBE_MS)) {
      const beganMs = performance.now();
      if (await this.#namesLeader(url, signal)) return performance.now() - beganMs;
      await sleep(pauseMs, undefined, { signal });
    }
  }
}
