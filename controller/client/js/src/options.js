/** Warns of options that a method does not have, which JavaScript would otherwise ignore in silence. */

/** Most warnings that are remembered, and thus given. */
const WARNINGS_MAX = 1_000;
const UNIT = /(_m?s|_seconds|M[sS]|S|Seconds)$/;
const CONNECT = "requestId namespace tag user auth waitMs tokenTtlMs template keyUrlTtlMs";
const EXEC = "namespace cwd env timeoutMs";

/**
 * For each method, the index of its options among its arguments, and their names other than `signal`. A test
 * compares this with `index.d.ts`.
 *
 * @type {Record<string, Record<string, [number, string]>>}
 */
export const METHODS = {
  Client: {
    connect: [2, CONNECT],
    connectReady: [2, CONNECT],
    status: [1, ""],
    followStatus: [1, ""],
    terminate: [1, "hard"],
    keys: [0, "namespace prefix"],
    watchKeys: [0, "namespace prefix start"],
    hold: [2, "namespace tag holder ttlMs waitMs"],
    holder: [1, "namespace"],
    watchHolder: [1, "namespace"],
    stopKey: [1, "namespace waitMs"],
    putTemplate: [2, ""],
    template: [1, ""],
    templates: [0, "pageRows"],
    deleteTemplate: [1, ""],
    templateHistory: [1, ""],
    rollbackTemplate: [1, "to from cause"],
    keepKey: [2, "namespace tag"],
    unkeepKey: [1, "namespace"],
    wakeKey: [2, "namespace inMs at tag"],
    cancelAlarm: [1, "namespace"],
    keptKeys: [0, "pageRows template"],
    keyStatus: [1, "namespace"],
    preventRenewal: [1, "namespace"],
    allowRenewal: [1, "namespace"],
    allKeys: [0, "pageRows namespace prefix"],
    deleteKey: [1, "namespace"],
    changeKeyEnv: [2, "namespace"],
    keyEnv: [1, "namespace"],
    addHost: [3, "namespace tag public"],
    hosts: [0, "pageRows namespace"],
    removeHost: [1, ""],
    certificates: [0, "pageRows"],
    installCertificate: [1, ""],
    removeCertificate: [1, ""],
    exec: [2, `${EXEC} input template tag`],
    startExec: [2, `${EXEC} stdin terminal`],
    keyUrl: [2, "namespace ttlMs tag user auth"],
    revokeKeyTokens: [1, "namespace user closeConnections"],
    revokeBackendTokens: [2, ""],
    backend: [1, ""],
    backends: [0, "pageRows namespace prefix key template"],
    logs: [1, "tail follow"],
    files: [1, "namespace"],
    listFiles: [0, "pageRows namespace prefix"],
    filesHistory: [1, "namespace"],
    saveFiles: [1, "namespace checkpoint"],
    forgetFilesSave: [2, "namespace"],
    copyFiles: [2, "namespace save checkpoint"],
    restoreFiles: [1, "namespace save store checkpoint at restart"],
    deleteFiles: [1, "namespace store"],
    filesStores: [0, ""],
    takeOverFiles: [1, ""],
  },
  Execution: { write: [1, ""], endInput: [0, ""], resize: [2, ""], read: [0, ""] },
};
export const CLIENT_OPTIONS = ["token", "tokenFile", "ca", "deadlineMs"];

/** @type {Set<string>} */
const warned = new Set();

/**
 * Has these methods of a class check their options.
 *
 * @param {Function} type @param {METHODS[string]} methods
 */
export function checkOptionsOf({ prototype }, methods) {
  for (const [method, [index, names]] of Object.entries(methods)) {
    const known = `${names} signal`.trim().split(" ");
    const unchecked = prototype[method];
    /** @this {unknown} @param {unknown[]} args */
    const value = function (...args) {
      checkOptions(method, args[index], known);
      return unchecked.apply(this, args);
    };
    Object.defineProperty(value, "name", { value: method });
    Object.defineProperty(prototype, method, { value, writable: true, configurable: true });
  }
}

/** @param {string} method @param {unknown} options @param {string[]} known */
export function checkOptions(method, options, known) {
  if (typeof options !== "object" || options === null) return;
  for (const name of Object.keys(options)) {
    if (known.includes(name) || warned.has(`${method} ${name}`) || warned.size >= WARNINGS_MAX) continue;
    warned.add(`${method} ${name}`);
    const meant = likelyMeant(name, known);
    const advice = meant ? `did you mean ${meant}?` : `its options are ${known.join(", ")}`;
    process.emitWarning(`${method} ignores the unknown option ${name}; ${advice}`);
  }
}

/**
 * The option that differs only in case, underscores, its unit, or a typing error.
 *
 * @param {string} name @param {string[]} known
 */
export function likelyMeant(name, known) {
  /** @param {string} text */
  const stem = (text) => text.replace(UNIT, "").replace(/[_-]/g, "").toLowerCase();
  /** @param {string} text The stem, and all that lack one of its letters. */
  const variants = (text) => [text, ...[...text].map((_, at) => text.slice(0, at) + text.slice(at + 1))];
  const given = variants(stem(name));
  return (
    known.find((option) => stem(option) === given[0]) ??
    known.find((option) => variants(stem(option)).some((text) => text.length > 2 && given.includes(text)))
  );
}
