/** Refuses options that a method does not have, which JavaScript would otherwise ignore. */

/** How much of an unknown option's name an error quotes. */
const NAME_LENGTH_MAX = 64;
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
    hold: [2, "namespace tag holder ttlMs waitMs endProcess"],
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

/** The methods that return an iterator, and so throw at once. All others return a promise, and reject it. */
const ITERATING =
  "followStatus watchKeys watchHolder templates keptKeys allKeys hosts certificates backends logs listFiles".split(" ");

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
      try {
        checkOptions(method, args[index], known);
      } catch (error) {
        if (ITERATING.includes(method)) throw error;
        return Promise.reject(error);
      }
      return unchecked.apply(this, args);
    };
    Object.defineProperty(value, "name", { value: method });
    Object.defineProperty(prototype, method, { value, writable: true, configurable: true });
  }
}

/** @param {string} method @param {unknown} options @param {string[]} known */
export function checkOptions(method, options, known) {
  if (options == null) return;
  if (typeof options !== "object") throw new TypeError(`the options of ${method} must be an object, got a ${typeof options}`);
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown === undefined) return;
  const quoted = JSON.stringify(unknown.slice(0, NAME_LENGTH_MAX));
  throw new TypeError(`${method} has no option ${quoted}; its options are ${known.join(", ")}`);
}
