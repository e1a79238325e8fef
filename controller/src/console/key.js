// The part of a key's details that outlasts its holder, and so is also shown while the key sleeps.

/// <reference path="main.js" />
/// <reference path="files.js" />
/// <reference path="sleeping.js" />
/* global Facts, ROWS_MAX, ago, alarmInWords, backendLink, causeOf, clean, clockTime, count, data, filesLink, h,
   isRestrictedToTemplates, list, read, readFiles, saveInWords, setLink, setText, startedFrom */

/**
 * @typedef {{id: string, status: string, status_at: number, template?: string, template_version?: number}} RecentBackend
 * @typedef {{version: number, failed_version?: number, cause?: string, backend?: string}} Pin
 * @typedef {{held: boolean, reason?: string, kept?: string, alarm?: Alarm, crashes: number, pinned?: Pin,
 *   backends: RecentBackend[]}} KeyStatus
 * @typedef {{ended: {holder: string, token: number, ended_at: number, description: string}[], waiters: number}} LockHolders
 */

/** How often the holders of a lock are read, in milliseconds. Each read may search the events of all keys. */
const HOLDERS_EVERY_MS = 5000;

/** Statuses with which a controller denies a read to an access token. With 409, the key is another template's. */
const DENIED_STATUSES = [403, 409];

/** @type {(error: {status: number}) => undefined} */
function ignoreDenial(error) {
  if (!DENIED_STATUSES.includes(error.status)) throw error;
  return undefined;
}

/**
 * Reads the host names of a key and the names of its variables. The values never reach the browser.
 * @type {(key: {namespace: string, name: string}) => Promise<{hosts: string[], env: string[]}>}
 */
async function readHostsAndVariables({ namespace, name }) {
  if (!isRestrictedToTemplates()) {
    // Of the keys that begin with a name, the one that equals it comes first.
    const { keys } = await read(`/ctrl/keys/all?${new URLSearchParams({ namespace, prefix: name, limit: "1" })}`);
    return keys[0]?.name === name ? keys[0] : { hosts: [], env: [] };
  }
  // A token that is restricted to templates may not list keys. It is no administrator's, so this route hides the values from it.
  const { env } = await read(`/ctrl/key/env?${new URLSearchParams({ namespace, name })}`);
  const { rows, isWhole } = await list("/ctrl/hosts", "hosts", ROWS_MAX);
  const hosts = rows.filter((row) => row.namespace === namespace && row.name === name).map((row) => row.host);
  return { hosts: isWhole ? hosts : [...hosts, "possibly more: see holdfast hosts list"], env: Object.keys(env) };
}

/** @type {(pin: Pin) => string} */
function pinInWords({ version, failed_version: failed, cause }) {
  if (failed === undefined) return `to version ${version}, which is later than the current one`;
  return `to version ${version}, in place of ${failed}: ${clean(cause)}`;
}

/** Names with descriptions under a heading, which is hidden while there are none. */
class TitledList {
  /** @param {string} title */
  constructor(title) {
    this.list = h("dl", { class: "entries" });
    this.element = h("div", { hidden: true }, h("h3", {}, title), this.list);
  }

  /**
   * Reuses the rows, so that focus and selection survive a poll.
   * @param {{name: string, href?: string, text: string}[]} entries
   */
  set(entries) {
    this.element.hidden = entries.length === 0;
    while (this.list.children.length > entries.length) this.list.lastChild.remove();
    entries.forEach(({ name, href, text }, index) => {
      const row = this.list.children[index] ?? this.list.appendChild(h("div", {}, h("dt"), h("dd")));
      if (href) setLink(row.firstChild, href, name);
      else setText(row.firstChild, name);
      setText(row.lastChild, text);
    });
  }
}

// The linter sees this file alone, without details.js.
// eslint-disable-next-line no-unused-vars
class StoredKey {
  /** @param {string} namespace @param {string} name */
  constructor(namespace, name) {
    this.key = { namespace, name };
    this.facts = new Facts();
    this.denial = h("p", { class: "hint" });
    this.checkpoints = new TitledList("Checkpoints");
    this.backends = new TitledList("Recent backends");
    this.holders = new TitledList("Last holders");
    this.elements = [this.denial, this.checkpoints.element, this.holders.element, this.backends.element];
    /** @type {LockHolders | undefined} */
    this.lock = undefined;
    this.lockReadAt = -Infinity;
  }

  /** @param {string} query */
  async loadLock(query) {
    if (isRestrictedToTemplates() || performance.now() - this.lockReadAt < HOLDERS_EVERY_MS) return;
    this.lock = await read(`/ctrl/key/holders?${query}`).catch(ignoreDenial);
    this.lockReadAt = performance.now();
  }

  async load() {
    const query = new URLSearchParams(this.key).toString();
    const [status, names, files] = await Promise.all([
      /** @type {Promise<KeyStatus>} */ (read(`/ctrl/key/status?${query}`)),
      readHostsAndVariables(this.key).catch(ignoreDenial),
      readFiles(query).catch(ignoreDenial),
      this.loadLock(query),
    ]);
    const { backends } = status;
    this.facts.set([
      ["State", clean(status.reason)],
      ["Waiting", this.lock?.waiters ? count(this.lock.waiters, "program") : ""],
      ["Last template", status.held ? "" : startedFrom(backends[0] ?? {})],
      ["Pinned", status.pinned && pinInWords(status.pinned)],
      ["First failure", status.pinned?.backend && { href: backendLink(status.pinned.backend), text: status.pinned.backend }],
      ["Kept with", status.kept],
      ["Alarm", status.alarm && alarmInWords(status.alarm)],
      ["Crashes", status.crashes ? `${status.crashes} in a row` : ""],
      ["Hosts", clean(names?.hosts.join(", "))],
      ["Variables", clean(names?.env.join(", "))],
      ["Files", files && { href: filesLink(files.namespace, files.name), text: files.state }],
    ]);
    const denied = [];
    if (!names) denied.push("hosts", "variables");
    if (files === undefined) denied.push("files", "checkpoints");
    const deniedText = new Intl.ListFormat("en-GB").format(denied);
    setText(this.denial, deniedText && `Your access token may not read this key's ${deniedText}.`);
    // A save that was requested without a name is listed under its id.
    const named = Object.entries(files?.checkpoints ?? {}).filter(([name, save]) => name !== save.id);
    named.sort(([, a], [, b]) => b.as_of_ms - a.as_of_ms);
    this.checkpoints.set(named.map(([name, save]) => ({ name: clean(name), text: saveInWords(save) })));
    this.holders.set(
      (this.lock?.ended ?? []).map(({ holder, token, ended_at: endedAt, description }) => ({
        name: `${clean(holder)}, token ${token}`,
        text: `${clockTime(data.since(endedAt))}: ${description}`,
      })),
    );
    this.backends.set(
      backends.map((backend) => {
        const parts = [startedFrom(backend), `${backend.status} ${ago(data.since(backend.status_at))}`, causeOf(backend)];
        return { name: backend.id, href: backendLink(backend.id), text: parts.filter(Boolean).join(", ") };
      }),
    );
  }
}
