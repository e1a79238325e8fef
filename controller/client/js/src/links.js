/** What a client has learned about the way to each URL. No IO or clock here. */

/** First timeout of a connect, TLS included. */
export const CONNECT_MS_MIN = 2_000;
/** Longest timeout of a connect, and of a probe. */
export const CONNECT_MS_MAX = 32_000;
/** After a connect, the next one may take this many times as long. */
const HEADROOM = 3;
/** Most URLs that are remembered, those of former members included. */
const LINKS_MAX = 256;

export class Link {
  /** Whether a response at this URL has named the client's cluster. Anything else there is then an outage. */
  hasServed = false;
  /** Timeout of the next connect. It outlasts a call, so that calls with short deadlines get through too. */
  connectMs = CONNECT_MS_MIN;

  /** How much slower than usual this link may be. Other timeouts grow with it. */
  get slackMs() {
    return this.connectMs - CONNECT_MS_MIN;
  }

  /** @param {number} limitMs The timeout of the connect that has timed out. */
  recordTimeout(limitMs) {
    this.connectMs = Math.min(Math.max(this.connectMs, 2 * limitMs), CONNECT_MS_MAX);
  }

  /** @param {number} tookMs */
  recordConnect(tookMs) {
    this.connectMs = Math.min(Math.max(Math.ceil(HEADROOM * tookMs), CONNECT_MS_MIN), CONNECT_MS_MAX);
  }
}

export class Links {
  /** @type {Map<string, Link>} In the order of their last use. */
  #links = new Map();

  /** @param {string} url */
  to(url) {
    const link = this.#links.get(url) ?? new Link();
    this.#links.delete(url);
    if (this.#links.size >= LINKS_MAX) this.#links.delete(this.#links.keys().next().value);
    this.#links.set(url, link);
    return link;
  }
}
