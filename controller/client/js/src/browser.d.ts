/** Key URLs in a browser. The page's origin must be among the `allowed_origins` of the key's template. */

/** The proxy has refused a request. Responses of the backend are returned, whatever their status. */
export class KeyUrlError extends Error {
  constructor(status: number, code: string, message: string);
  readonly status: number;
  /** The header `x-holdfast-error`. Later versions may add codes. */
  readonly code:
    | "no_token"
    | "foreign"
    | "wrong_host"
    | "unknown"
    | "expired"
    | "revoked"
    | "held"
    | "bad_request"
    | "asleep"
    | "not_sent"
    | "maybe_sent"
    | "not_saved"
    | (string & {});
  /** Whether the request may have reached a backend. If not, it is safe to send it again. */
  readonly maybeSent: boolean;
}

export interface KeyUrlOptions {
  /** Gets a new key URL, usually from your own server. It must finish within 30 s. */
  renew?: () => string | URL | Promise<string | URL>;
}

export interface KeyRequestInit extends RequestInit {
  /** With `false`, a key that is not running is not started, and the request fails with the code `asleep`. */
  wake?: boolean;
}

/** A key URL that renews itself. Every method throws a `TypeError` for a path that leaves the key's origin. */
export class KeyUrl {
  constructor(url: string | URL, options?: KeyUrlOptions);
  /**
   * Like `fetch`, with the token. After `expired` or `unknown` it renews the token, and repeats the request once unless its body
   * is a stream. It never follows a redirect, which could take the token to another origin. It throws `KeyUrlError` for the
   * proxy's refusals, and `TypeError` if the network fails; in that case the request may have been sent.
   */
  fetch(path: string | URL, init?: KeyRequestInit): Promise<Response>;
  /** An address for `new WebSocket`. The token is checked as by `frameUrl`, so call this again for each reconnection. */
  webSocketUrl(path?: string | URL): Promise<string>;
  /**
   * An address for a frame or a link. The token is first checked, and renewed if need be, with a `HEAD /` that does not wake the
   * key. If the proxy cannot check it within 5 s, it is used unchecked.
   */
  frameUrl(path?: string | URL): Promise<string>;
  /** Gets a new token now, for example after `revoked`. Concurrent calls share one call of the callback. */
  renew(): Promise<void>;
}
