/** Idle connections. All clients of a process share them, so a client that is dropped leaves none behind. */

import http from "node:http";
import https from "node:https";

/** A connection is probed after this much silence, so that the loss of a machine is noticed. */
export const KEEPALIVE_MS = 2_000;
/** How long an idle connection is kept. A controller keeps it for 100 s, and most load balancers for 60 s. */
const IDLE_MS = 30_000;
/** Most idle connections, to all controllers together. */
const IDLE_MAX = 8;

// An agent keeps connections with different CAs apart, and its idle ones do not keep the process alive.
const options = { keepAlive: true, keepAliveMsecs: KEEPALIVE_MS, timeout: IDLE_MS };
export const agents = { "http:": new http.Agent(options), "https:": new https.Agent(options) };

/** @type {WeakMap<object, { url: string, atMs: number }>} */
const lastUses = new WeakMap();

/** @param {any} socket @param {string} url The controller to which a request is being sent on it. */
export function recordUse(socket, url) {
  // A request that is destroyed just as its response ends leaves its socket's error without a listener.
  if (!lastUses.has(socket)) socket.on("error", () => {});
  lastUses.set(socket, { url, atMs: performance.now() });
}

/** @param {string} url A controller whose connections may all be dead, since one of them was. */
export function closeIdle(url) {
  for (const socket of idleSockets()) if (lastUses.get(socket)?.url === url) socket.destroy();
}

function idleSockets() {
  const sockets = Object.values(agents).flatMap((agent) => Object.values(agent.freeSockets).flat());
  return sockets.filter((socket) => !socket.destroyed);
}

function closeSurplus() {
  const usedAtMs = (/** @type {object} */ socket) => lastUses.get(socket)?.atMs ?? 0;
  const newestFirst = idleSockets().sort((a, b) => usedAtMs(b) - usedAtMs(a));
  for (const socket of newestFirst.slice(IDLE_MAX)) socket.destroy();
}

for (const agent of Object.values(agents)) agent.on("free", closeSurplus);
