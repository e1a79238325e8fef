/** Key URLs in a browser: see `browser.d.ts`. This file imports nothing, so a page can load it without a bundler. */

const PARAMETER = "holdfast-token";
/** Refusals that a new token cures. The proxy has not sent such a request on. */
const RENEWABLE = ["expired", "unknown"];
/** Refusals that are about the key's backend, not about the token. */
const NOT_RUNNING = ["asleep", "held", "not_sent", "maybe_sent"];
const CHECK_TIMEOUT_MS = 5_000;
const RENEW_TIMEOUT_MS = 30_000;
/** How much of an unknown option's name an error quotes. */
const NAME_LENGTH_MAX = 64;

export class KeyUrlError extends Error {
  /** @param {number} status @param {string} code @param {string} message */
  constructor(status, code, message) {
    super(message);
    this.name = "KeyUrlError";
    this.status = status;
    this.code = code;
    this.maybeSent = status >= 500 && status !== 503;
  }
}

export class KeyUrl {
  #grant;
  #callback;
  /** @type {Promise<void> | undefined} */
  #renewal;

  /** @param {string | URL} url @param {{renew?: () => string | URL | Promise<string | URL>}} [options] */
  constructor(url, options = {}) {
    if (typeof options !== "object") throw new TypeError(`the options of new KeyUrl must be an object, got a ${typeof options}`);
    const unknown = Object.keys(options).find((name) => name !== "renew");
    if (unknown !== undefined) {
      const quoted = JSON.stringify(unknown.slice(0, NAME_LENGTH_MAX));
      throw new TypeError(`new KeyUrl has no option ${quoted}; its only option is renew`);
    }
    this.#grant = parse(url);
    this.#callback = options.renew;
  }

  /** @param {string | URL} path @param {RequestInit & {wake?: boolean}} [init] */
  fetch(path, init = {}) {
    return this.#request(path, init, fetch);
  }

  /** @param {string | URL} [path] */
  async webSocketUrl(path = "/") {
    return (await this.frameUrl(path)).replace(/^http/, "ws").replace(/#.*/, "");
  }

  /** @param {string | URL} [path] */
  async frameUrl(path = "/") {
    try {
      await this.#request("/", { method: "HEAD", cache: "no-store", wake: false }, check);
    } catch (error) {
      if (!(error instanceof KeyUrlError && NOT_RUNNING.includes(error.code))) throw error;
    }
    const url = resolve(path, this.#grant.origin);
    url.search += `${url.search && "&"}${PARAMETER}=${encodeURIComponent(this.#grant.token)}`;
    return url.href;
  }

  async renew() {
    if (!this.#callback) throw new TypeError("this KeyUrl has no renew callback");
    this.#renewal ??= abortable(this.#callback(), timeout(RENEW_TIMEOUT_MS))
      .then((url) => void (this.#grant = parse(url)))
      .finally(() => (this.#renewal = undefined));
    await this.#renewal;
  }

  /**
   * @param {string | URL} path
   * @param {RequestInit & {wake?: boolean}} init
   * @param {(url: URL, init: RequestInit) => Promise<Response>} send
   */
  async #request(path, { wake = true, ...init }, send) {
    const headers = new Headers(init.headers);
    if (!wake) headers.set("x-holdfast-wake", "no");
    // A browser that follows a redirect sends our header along, to any origin.
    const redirect = init.redirect === "error" ? "error" : "manual";
    const isStream = "getReader" in Object(init.body) || Symbol.asyncIterator in Object(init.body);
    for (let isFirst = true; ; isFirst = false) {
      const grant = this.#grant;
      headers.set("x-holdfast-token", grant.token);
      const response = await send(resolve(path, grant.origin), { ...init, headers, redirect });
      const code = response.headers.get("x-holdfast-error");
      if (code === null) return response;
      const text = await response.text().catch(() => "");
      const error = new KeyUrlError(response.status, code, text.trim() || code);
      if (!isFirst || !RENEWABLE.includes(code)) throw error;
      // Another request may have renewed the token meanwhile.
      if (grant === this.#grant) {
        if (!this.#callback) throw error;
        await abortable(this.renew(), init.signal);
      }
      if (isStream) throw error;
    }
  }
}

/**
 * Sends a request that only tests the token. The proxy's refusals are prompt and readable from every origin, so a slow or
 * unreadable response says nothing against the token.
 * @param {URL} url @param {RequestInit} init
 */
function check(url, init) {
  return fetch(url, { ...init, signal: timeout(CHECK_TIMEOUT_MS) }).catch(() => new Response());
}

/**
 * The cast is for TypeScript before 4.9, which does not know this method.
 * @param {number} ms @returns {AbortSignal}
 */
function timeout(ms) {
  return /** @type {any} */ (AbortSignal).timeout(ms);
}

/** @param {string | URL} keyUrl */
function parse(keyUrl) {
  const url = new URL(keyUrl);
  const token = url.searchParams.get(PARAMETER);
  if (!token || !/^https?:$/.test(url.protocol)) throw new TypeError(`a key URL is an HTTP URL with the parameter ${PARAMETER}`);
  return { origin: url.origin, token };
}

/**
 * The URL of a path at the key's origin. A token in the path is dropped, since the proxy would prefer it to ours.
 * @param {string | URL} path @param {string} origin
 */
function resolve(path, origin) {
  const url = new URL(path, origin);
  if (!url.href.startsWith(`${origin}/`)) throw new TypeError(`the path must stay at the key's origin, ${origin}`);
  // `searchParams` would change how the other parameters are encoded.
  const pairs = url.search.slice(1).split("&");
  url.search = pairs.filter((pair) => !pair.startsWith(`${PARAMETER}=`)).join("&");
  return url;
}

/**
 * @template T
 * @param {T | Promise<T>} work @param {AbortSignal | null} [signal]
 * @returns {Promise<T>}
 */
function abortable(work, signal) {
  return new Promise((succeed, fail) => {
    const abort = () => fail(signal?.reason);
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    Promise.resolve(work)
      .then(succeed, fail)
      .finally(() => signal?.removeEventListener("abort", abort));
  });
}
