/**
 * Timeouts that a blocked event loop cannot set off. Node runs overdue timers before it reads sockets, so
 * after a long synchronous step a plain timer would discard a handshake or a response that has long arrived.
 */

/** Turns of the event loop that suffice for a lookup, a connection, a TLS handshake and a response. */
const TURNS_DEFAULT = 8;
/** How long a block of the event loop is remembered, and the longest that is counted. */
const BLOCK_MEMORY_MS = 30_000;

let lastBlock = { ms: 0, atMs: 0 };

/** The longest delay that a timeout has lately suffered, for timers inside Node that cannot count turns. */
export function recentBlockMs() {
  return performance.now() - lastBlock.atMs < BLOCK_MEMORY_MS ? lastBlock.ms : 0;
}

/**
 * Calls `expire` once `ms` have passed and the event loop has turned `turns` times.
 *
 * @param {number} ms
 * @param {() => void} expire
 * @param {{ turns?: number, ref?: boolean }} options Without `ref` it does not keep the process alive.
 * @returns {() => void} Cancels the timeout.
 */
export function startTimeout(ms, expire, { turns = TURNS_DEFAULT, ref = true } = {}) {
  const sliceMs = Math.ceil(ms / turns);
  let turnsLeft = turns;
  let dueAtMs = performance.now() + sliceMs;
  /** @type {any} */
  const timer = setInterval(() => {
    const nowMs = performance.now();
    const lateMs = Math.min(Math.round(nowMs - dueAtMs), BLOCK_MEMORY_MS);
    if (lateMs > recentBlockMs()) lastBlock = { ms: lateMs, atMs: nowMs };
    dueAtMs = nowMs + sliceMs;
    turnsLeft -= 1;
    if (turnsLeft > 0) return;
    clearInterval(timer);
    expire();
  }, sliceMs);
  if (!ref) timer.unref();
  return () => clearInterval(timer);
}

/**
 * Calls `expire` when a socket's own timeout has fired, and reading it has shown that it really is silent.
 *
 * @param {any} socket @param {() => void} expire
 * @returns {() => void} Ends the watch.
 */
export function watchSilence(socket, expire) {
  let cancel = () => {};
  const confirm = () => {
    const { bytesRead } = socket;
    const decide = () => (socket.bytesRead === bytesRead ? expire() : socket.setTimeout(socket.timeout));
    cancel();
    cancel = startTimeout(2, decide, { turns: 2, ref: false });
  };
  socket.on("timeout", confirm);
  return () => {
    cancel();
    socket.off("timeout", confirm);
  };
}
