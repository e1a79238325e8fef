/** Notices a controller that is frozen or cut off, by probing it while requests to it are silent. */

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { startTimeout } from "./timers.js";

/** How long a request or stream may be silent before its controller is probed, and how long that may take to name a leader. */
const PROBE_MS = 500;
/** Pause between later probes. */
const PROBE_EVERY_MS = 1_000;
/** Pause within a probe while the controller names no leader. */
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
    for (;;) {
      // Even the only known controller is probed, since its response tells of new members.
      const isSuspect = !(await this.#firstHealthy([url], signal));
      const others = this.#controllers.order(performance.now()).filter((other) => other !== url);
      const better = isSuspect && (await this.#firstHealthy(others, signal));
      signal.throwIfAborted();
      if (better) {
        this.#controllers.replace(url, better, performance.now());
        this.#probings.delete(url);
        for (const leave of leavers) leave();
        return;
      }
      await sleep(PROBE_EVERY_MS, undefined, { signal });
    }
  }

  /**
   * @param {string[]} urls
   * @param {AbortSignal} signal
   * @returns {Promise<string | undefined>} The first that names a leader in time.
   */
  async #firstHealthy(urls, signal) {
    signal.throwIfAborted();
    const round = new AbortController();
    setMaxListeners(0, round.signal);
    const end = () => round.abort();
    const cancel = startTimeout(PROBE_MS, end);
    signal.addEventListener("abort", end);
    const polls = urls.map(async (url) => {
      while (!(await this.#namesLeader(url, round.signal))) await sleep(POLL_MS, undefined, { signal: round.signal });
      return url;
    });
    const healthy = await Promise.any(polls).catch(() => undefined);
    end();
    cancel();
    signal.removeEventListener("abort", end);
    return healthy;
  }
}
