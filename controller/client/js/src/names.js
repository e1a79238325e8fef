/** Resolves names to their last good addresses, so that a slow or failed name server does not cost a lease. */

import dns from "node:dns";
import { isIP } from "node:net";

/**
 * How long after its start a lookup is waited for if the name has addresses. With a healthy name server, a connection therefore
 * never goes to an old address.
 */
const GRACE_MS = 100;
/** Shortest time between two lookups of a name that no connection needs yet. */
const LOOK_AHEAD_EVERY_MS = 30_000;
/** Most names that are remembered. */
const NAMES_MAX = 256;
/** Most connections that wait for one lookup. The oldest fails; usually it has timed out long ago. */
const WAITERS_MAX = 10_000;

/** @typedef {{ address: string, family: number }} Address */
/** @typedef {{ addresses: Address[], beganMs: number, error?: Error, waiters?: Set<() => void> }} Name */

/** @type {Map<string, Name>} In the order of their latest lookups. `waiters` is set while one is running. */
const names = new Map();

/**
 * Starts a lookup unless one is running. Its result is kept even if no connection waits for it any more.
 *
 * @param {string} host
 */
function refresh(host) {
  const name = names.get(host) ?? { addresses: [], beganMs: 0 };
  if (name.waiters) return name;
  names.delete(host);
  if (names.size >= NAMES_MAX) {
    const idle = [...names].find(([, other]) => !other.waiters);
    if (!idle) return { ...name, error: new Error(`${host} cannot be resolved: ${NAMES_MAX} other lookups are running`) };
    names.delete(idle[0]);
  }
  /** @type {Set<() => void>} */
  const waiters = new Set();
  names.set(host, Object.assign(name, { beganMs: performance.now(), waiters }));
  dns.lookup(host, { all: true, hints: dns.ADDRCONFIG }, (/** @type {Error | null} */ error, /** @type {Address[]} */ found) => {
    if (!error && found.length > 0) name.addresses = found;
    Object.assign(name, { error, waiters: undefined });
    for (const waiter of waiters) waiter();
  });
  return name;
}

/**
 * Looks up the name in a URL in the background, unless that was done lately.
 *
 * @param {string} url
 */
export function lookAhead(url) {
  const { hostname } = new URL(url);
  if (hostname.startsWith("[") || isIP(hostname)) return;
  if (performance.now() - (names.get(hostname)?.beganMs ?? -Infinity) >= LOOK_AHEAD_EVERY_MS) refresh(hostname);
}

/**
 * For the `lookup` option of a connection. Only a name without addresses waits for the end of its lookup.
 *
 * @param {string} host
 * @param {{ all?: boolean }} options
 * @param {(error: Error | null, address?: string | Address[], family?: number) => void} callback
 */
export function lookup(host, { all }, callback) {
  const name = refresh(host);
  const { waiters } = name;
  const respond = () => {
    clearTimeout(timer);
    waiters?.delete(respond);
    const [first] = name.addresses;
    if (!first) callback(name.error ?? new Error(`the name ${host} cannot be resolved`));
    else if (all) callback(null, name.addresses);
    else callback(null, first.address, first.family);
  };
  const isOpenEnded = waiters && name.addresses.length === 0;
  const timer = isOpenEnded ? undefined : setTimeout(respond, Math.max(0, name.beganMs + GRACE_MS - performance.now()));
  if (waiters && waiters.add(respond).size > WAITERS_MAX) waiters.values().next().value?.();
}
