/** Which cluster a client belongs to, when it moves to a restore, and when it is gone. No IO or clock here. */

/** How long only another cluster must have responded before calls fail. */
export const REPLACED_AFTER_MS = 2_000;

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
   * Records a response that it did not accept, and returns whether that came from a restore of this cluster.
   *
   * @param {string} url @param {Origin} origin @param {number} nowMs
   */
  recordForeign(url, { id, restoredFrom }, nowMs) {
    if (!id || !this.id || id === this.id) return false;
    this.#others.set(url, id);
    this.#firstForeignAtMs = Math.min(this.#firstForeignAtMs, nowMs);
    return restoredFrom.includes(this.id);
  }

  /**
   * Returns the id of an unrelated cluster, if only that one responds. The client never moves there, because
   * that cluster would grant keys whose holders still work.
   *
   * @param {{ given: string[], known: string[] }} urls Those that were configured, and all.
   * @param {number} nowMs
   */
  replacement({ given, known }, nowMs) {
    const id = this.#others.get(given[0]);
    const isReplaced =
      nowMs - this.#firstForeignAtMs >= REPLACED_AFTER_MS &&
      given.every((url) => this.#others.get(url) === id) &&
      known.every((url) => this.#others.has(url) || this.#failed.has(url));
    return isReplaced ? id : undefined;
  }
}
