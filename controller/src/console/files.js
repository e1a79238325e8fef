// The files of keys: their list, the details of one key's files, and the questions before they are changed.

/// <reference path="elements.js" />
/// <reference path="text.js" />
/// <reference path="requests.js" />
/// <reference path="listing.js" />
/// <reference path="dialogs.js" />
/// <reference path="details.js" />
/// <reference path="views.js" />
/// <reference path="main.js" />
/* global Actions, DETAILS, Facts, ListView, Listing, act, ago, ask, byNumber, byText, bytes, clean, clockTime, count, data, field,
   h, keyLabel, keyLink, read, sentence, setKeyLink, setState, setText */

/**
 * @typedef {{id: string, kind: keyof typeof SAVE_KINDS, as_of_ms: number, bytes: number, files: number}} Save
 * @typedef {{at_ms: number, drone: string, resumed_from?: Save}} Loss
 * @typedef {{name: string, namespace: string, store: string, state: keyof typeof FILES_STATES, drone?: string, head?: Save,
 *   problem?: string, loss?: Loss, note?: string, checkpoints?: Record<string, Save>}} Files
 */

/** How long the history may take, in milliseconds: longer than a controller waits for drones and their store. */
const HISTORY_MS_MAX = 40000;
/** Least time between two reads of a running key's history, in milliseconds. Its last save may change at every poll. */
const RUNNING_HISTORY_MS = 10000;

/** The tone of each state, and what it means. */
const FILES_STATES = {
  saved: ["good", "The store has everything, so the key can start on any drone of that store."],
  running: ["busy", "A backend is using these files. They are saved whenever they have changed, and can be restored or deleted once it has ended."],
  saving: ["busy", "The backend has ended, and its drone is saving the files."],
  unsaved: ["bad", "The drone that has these files cannot save them."],
  lost: ["bad", "The drone that has the working copy is lost, with any unsaved changes."],
  deleted: ["idle", "The files were deleted. The key's next backend starts with none."],
};
const SAVE_KINDS = {
  running: "a backend was running",
  end: "a backend ended",
  resume: "resumed after a loss",
  restore: "restored",
  import: "imported",
  delete: "deleted",
};

/** @type {(namespace: string, name: string) => string} */
const filesLink = (namespace, name) => `#/files/${encodeURIComponent(namespace)}/${encodeURIComponent(name)}`;

/** @type {(save: Save) => string} */
const saveInWords = (save) =>
  `${clockTime(Date.now() - save.as_of_ms)}, ${SAVE_KINDS[save.kind] ?? save.kind}, ${bytes(save.bytes)} in ${count(save.files, "file")}`;

/** @type {(query: string) => Promise<Files | null>} */
async function readFiles(query) {
  return read(`/ctrl/key/files?${query}`).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
}

/** @type {{name: string, kind: string, order?: unknown, set: (cell: HTMLElement, files: Files) => void}[]} */
const FILES_COLUMNS = [
  {
    name: "Key",
    kind: "title",
    order: byText((/** @type {Files} */ files) => `${files.namespace}/${files.name}`),
    set: (cell, files) => setKeyLink(cell, files, filesLink),
  },
  {
    name: "State",
    kind: "status",
    order: byText((/** @type {Files} */ files) => files.state),
    set: (cell, { state, problem }) => {
      const tone = state === "running" && problem ? "bad" : (FILES_STATES[state]?.[0] ?? "late");
      setState(cell.firstChild ?? cell.appendChild(h("span")), tone, state);
    },
  },
  {
    name: "Drone",
    kind: "drone extra",
    order: byText((/** @type {Files} */ files) => files.drone ?? ""),
    set: (cell, { drone }) => setText(cell, clean(drone)),
  },
  {
    name: "Size",
    kind: "number size",
    order: byNumber((/** @type {Files} */ files) => files.head?.bytes ?? 0),
    set: (cell, { head }) => setText(cell, head ? bytes(head.bytes) : ""),
  },
  {
    name: "Last save",
    kind: "number since",
    order: byNumber((/** @type {Files} */ files) => -(files.head?.as_of_ms ?? 0)),
    set: (cell, { head }) => setText(cell, head ? ago(Date.now() - head.as_of_ms) : "none yet"),
  },
  { name: "Problem", kind: "cause", set: (cell, { problem }) => setText(cell, (cell.title = clean(problem))) },
];

// The linter sees this file alone, without main.js.
// eslint-disable-next-line no-unused-vars
class FilesView extends ListView {
  constructor() {
    const listing = new Listing({
      noun: "key",
      title: "files",
      id: (/** @type {Files} */ files) => `${files.namespace}\0${files.name}`,
      words: (/** @type {Files} */ files) => `${files.namespace}/${files.name} ${files.state} ${files.drone ?? ""} ${files.problem ?? ""}`,
      filters: [
        { name: "All", keeps: () => true },
        { name: "With a problem", keeps: (/** @type {Files} */ files) => files.problem || FILES_STATES[files.state]?.[0] === "bad" },
      ],
      link: undefined,
      empty: "No key has files. To give a key some, set files in its spawn config, and --files-store on the drones.",
      columns: FILES_COLUMNS,
    });
    super({ path: "/ctrl/files", field: "files", listing });
  }
}

class FilesDetails {
  /** @param {string} namespace @param {string} name */
  constructor(namespace, name) {
    this.key = { namespace, name };
    this.query = new URLSearchParams(this.key).toString();
    this.label = keyLabel(namespace, name);
    this.title = `Files of ${this.label}`;
    this.words = h("p", { class: "words" });
    this.facts = new Facts();
    this.actions = new Actions();
    this.list = h("ol", { class: "saves" });
    this.note = h("p", { class: "hint" }, "Loading…");
    this.history = h("div", { hidden: true }, h("h3", {}, "History"), this.list, this.note);
    this.elements = [this.words, this.facts.element, ...this.actions.elements, this.history];
  }

  async load() {
    this.files = await readFiles(this.query);
    // A drone reads the history from the store. That may take long, so the poll does not wait, and asks once for each save.
    const { head } = this.files ?? {};
    const isKnown = this.loaded?.isWhole && this.loaded.headId === head?.id;
    const isRecent = this.files?.state === "running" && performance.now() - (this.askedAt ?? -Infinity) < RUNNING_HISTORY_MS;
    if (!this.files || isKnown || isRecent || this.isLoading) return;
    this.isLoading = true;
    this.askedAt = performance.now();
    this.loadHistory(head).finally(() => (this.isLoading = false));
  }

  /** @param {Save | undefined} head */
  async loadHistory(head) {
    let [saves, isWhole] = [head ? [head] : [], false];
    try {
      if (head) ({ saves } = await read(`/ctrl/key/files/history?${this.query}`, HISTORY_MS_MAX));
      isWhole = true;
      setText(this.note, saves.length ? "" : "Nothing has been saved yet.");
    } catch (error) {
      setText(this.note, `Earlier saves cannot be listed: ${/** @type {Error} */ (error).message}`);
    }
    this.loaded = { headId: head?.id, saves, isWhole };
    this.list.replaceChildren(...saves.map((save) => h("li", {}, h("span", {}, saveInWords(save)), h("code", {}, save.id))));
  }

  draw() {
    const { files, loaded } = this;
    if (files === undefined) return;
    this.facts.element.hidden = this.history.hidden = !files;
    setText(this.words, files ? (FILES_STATES[files.state]?.[1] ?? "") : "This key has no files.");
    if (!files) return this.actions.set([]);
    const { head, loss } = files;
    const from = loss?.resumed_from ? `the save ${loss.resumed_from.id}` : "no files";
    this.facts.set([
      ["Key", { href: keyLink(files.namespace, files.name), text: this.label }],
      ["State", files.state],
      ["Problem", files.problem && sentence(clean(files.problem))],
      ["Note", files.note && sentence(clean(files.note))],
      ["Drone", clean(files.drone)],
      ["Store", clean(files.store)],
      ["Last save", head ? `${ago(Date.now() - head.as_of_ms)}: ${saveInWords(head)}` : "none yet"],
      ["Resumed", loss && `${ago(data.since(loss.at_ms))}: from ${from}, in place of the working copy on ${clean(loss.drone)}`],
    ]);
    // The history of an earlier save would offer that one as the newest.
    const saves = loaded?.headId === head?.id && loaded?.saves;
    const actions = [
      { name: "Save now", role: "admin", does: () => this.askToSave() },
      saves && { name: "Restore", role: "admin", isHarmful: true, does: () => this.askToRestore(saves) },
      { name: "Delete", role: "admin", isHarmful: true, does: () => this.askToDelete() },
    ];
    if (files.state === "running") return this.actions.set(actions.slice(0, 1));
    return this.actions.set(files.state === "deleted" ? [] : actions.filter(Boolean));
  }

  askToSave() {
    ask({
      title: `Save the files of ${this.label} now?`,
      text: "If their drone has unsaved changes, it tries at once. It also keeps trying by itself.",
      verb: "Save files",
      does: async (/** @type {FormData} */ _, /** @type {() => void} */ waits) => {
        const { state } = await act("/ctrl/key/files/save", this.key, { waits });
        return `The files of ${this.label} are ${["saved", "running"].includes(state) ? "saved" : "not saved yet"}`;
      },
    });
  }

  /** @param {Save[]} saves */
  askToRestore(saves) {
    const options = saves.map((save) => h("option", { value: save.id }, saveInWords(save)));
    ask({
      title: `Restore the files of ${this.label}?`,
      text: `The key's next backend starts with ${options.length ? "the files of this save" : "no files, since there is no save"}. Later changes are left behind, also unsaved ones.`,
      fields: options.length ? [field("Save", h("select", { name: "save" }, options))] : [],
      verb: "Restore files",
      isHarmful: true,
      does: async (/** @type {FormData} */ form, /** @type {() => void} */ waits) => {
        await act("/ctrl/key/files/restore", { ...this.key, save: form.get("save") ?? undefined }, { waits, isRepeatable: false });
        return `The files of ${this.label} were restored`;
      },
    });
  }

  askToDelete() {
    ask({
      title: `Delete the files of ${this.label}?`,
      text: "All their saves are deleted too, so this cannot be undone. The key's next backend starts with no files.",
      verb: "Delete files",
      isHarmful: true,
      does: async (/** @type {FormData} */ _, /** @type {() => void} */ waits) => {
        await act("/ctrl/key/files/delete", this.key, { waits, isRepeatable: false });
        return `The files of ${this.label} were deleted`;
      },
    });
  }
}

Object.assign(DETAILS, { files: FilesDetails });
