/** Which cluster a client belongs to, and when it moves to another. No IO or clock here. */

/** How long only another cluster must have responded before a client moves to it. */
export const MOVE_AFTER_MS = 2_000;

/** @typedef {{ status: number, id?: string, restoredFrom: string[] }} Origin What a response says of it. */

/**
 * One stay of a client with a cluster. A move makes a new object, so leases and watches, which keep theirs,
 * never follow it.
 */
export class Cluster {
  /** @type {string | undefined} Unknown until a response has named it. */
  id;
  /** @type {Map<string, string>} The other cluster for which each URL has last responded. */
  #others = new Map();
  /** @type {Set<string>} */
  #failed = new Set();
  #firstForeignAtMs = Infinity;

  /** @param {number} moves How often the client had moved before. @param {string} [id] */
  constructor(moves, id) {
    this.moves = moves;
    this.id = id;
  }

  /**
   * Whether a response is this cluster's. The first that has an id sets it.
   *
   * @param {Origin} origin
   */
  accepts({ status, id }) {
    if (!id) return true;
    if (status === 421) return false;
    this.id ??= id;
    return id === this.id;
  }

  /** Records a response of this cluster, which voids all evidence that it is gone. */
  recordOwn() {
    this.#others.clear();
    this.#failed.clear();
    this.#firstForeignAtMs = Infinity;
  }

  /** @param {string} url */
  recordFailure(url) {
    this.#failed.add(url);
  }

  /**
   * Records a response that it did not accept, and returns whether the client is to move to that cluster.
   *
   * @param {string} url @param {Origin} origin
   * @param {{ given: string[], known: string[] }} urls Those that were configured, and all.
   * @param {number} nowMs
   */
  recordForeign(url, { id, restoredFrom }, { given, known }, nowMs) {
    if (!id || !this.id || id === this.id) return false;
    if (restoredFrom.includes(this.id)) return true;
    this.#others.set(url, id);
    this.#firstForeignAtMs = Math.min(this.#firstForeignAtMs, nowMs);
    return (
      nowMs - this.#firstForeignAtMs >= MOVE_AFTER_MS &&
      given.every((other) => this.#others.get(other) === id) &&
      known.every((other) => this.#others.has(other) || this.#failed.has(other))
    );
  }
}
