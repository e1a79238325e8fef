// The keys that no one holds but of which something is stored. They are listed below the held ones.

/// <reference path="elements.js" />
/// <reference path="text.js" />
/// <reference path="requests.js" />
/// <reference path="listing.js" />
/// <reference path="views.js" />
/* global Listing, ROWS_MAX, byNumber, byText, bytes, duration, h, keyView, list, setKeyLink, setText, textColumn */

/**
 * @typedef {{at: string, due: boolean, awaits_save?: boolean}} Alarm
 * @typedef {{name: string, namespace: string, holder?: string, kept?: string, suspended?: boolean, bytes?: number, alarm?: Alarm,
 *   hosts: string[], failure?: string}} KnownKey
 */

/** @type {(alarm: Alarm) => string} */
function alarmInWords({ at, due, awaits_save: awaitsSave }) {
  const inMs = Date.parse(at) - Date.now();
  if (awaitsSave) return "done, awaiting a save";
  return due || inMs <= 0 ? "due" : `in ${duration(inMs)}`;
}

/** @type {(key: KnownKey) => string} */
function sleepingState({ suspended, failure, kept }) {
  if (suspended) return "suspended";
  if (failure !== undefined) return "failing";
  return kept ? "kept" : "asleep";
}

/** @type {{name: string, kind: string, order?: unknown, set: (cell: HTMLElement, key: KnownKey) => void}[]} */
const SLEEPING_COLUMNS = [
  {
    name: "Key",
    kind: "title",
    order: byText((/** @type {KnownKey} */ key) => `${key.namespace}/${key.name}`),
    set: (cell, key) => setKeyLink(cell, key),
  },
  { name: "State", kind: "status extra", order: byText(sleepingState), set: (cell, key) => setText(cell, sleepingState(key)) },
  {
    name: "Size",
    kind: "number size",
    order: byNumber((/** @type {KnownKey} */ key) => key.bytes ?? 0),
    set: (cell, key) => setText(cell, key.bytes === undefined ? "" : bytes(key.bytes)),
  },
  {
    name: "Alarm",
    kind: "alarm",
    order: byNumber((/** @type {KnownKey} */ { alarm }) => (alarm ? Date.parse(alarm.at) : Number.MAX_VALUE)),
    set: (cell, { alarm }) => {
      cell.title = alarm?.at ?? "";
      setText(cell, alarm ? alarmInWords(alarm) : "");
    },
  },
  /** @type {any} */ (textColumn("Hosts", "hosts", (/** @type {any} */ key) => key.hosts.join(", "))),
];

// The linter sees this file alone, without main.js.
// eslint-disable-next-line no-unused-vars
class KeysView {
  constructor() {
    /** @type {any} */
    this.held = keyView();
    this.listing = this.held.listing;
    this.sleeping = new Listing({
      noun: "sleeping key",
      id: (/** @type {KnownKey} */ key) => `${key.namespace}\0${key.name}`,
      words: (/** @type {KnownKey} */ key) => `${key.namespace}/${key.name} ${sleepingState(key)} ${key.hosts.join(" ")}`,
      filters: [
        { name: "All", keeps: () => true },
        { name: "With an alarm", keeps: (/** @type {KnownKey} */ key) => key.alarm },
      ],
      link: undefined,
      empty: "None of the keys that are loaded is asleep, but there are more: see holdfast keys list --all.",
      columns: SLEEPING_COLUMNS,
    });
    this.sleeping.element.querySelector("h1").className = "";
    this.sleeping.element.hidden = true;
    this.element = h("div", {}, this.held.element, this.sleeping.element);
    /** Whether the access token may not list all keys, as one that is restricted to templates. */
    this.isRefused = false;
  }

  /** @param {string} why */
  set refusal(why) {
    this.held.refusal = why;
  }

  async load() {
    await this.held.load();
    if (this.isRefused) return;
    try {
      const { rows, isWhole } = await list("/ctrl/keys/all", "keys", ROWS_MAX);
      const asleep = rows.filter((key) => key.holder === undefined);
      this.sleeping.update(asleep, isWhole);
      this.sleeping.element.hidden = isWhole && asleep.length === 0;
    } catch (error) {
      if (/** @type {{status?: number}} */ (error).status !== 403) throw error;
      this.isRefused = true;
    }
  }

  draw() {
    this.held.draw();
  }
}
