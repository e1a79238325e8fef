/** A file with an access token, which may be replaced while the program runs. */

import { closeSync, openSync, readSync, statSync } from "node:fs";
import { resolve } from "node:path";

import { bareToken } from "./controllers.js";

const FILE_BYTES_MAX = 64 * 1024;

/** It is read synchronously, since a renewal has few turns of the event loop to spare. */
export class TokenFile {
  #path;

  /** @param {string} path */
  constructor(path) {
    this.#path = resolve(path);
  }

  /** @returns {string} Throws if the file has no token. The error never quotes the file. */
  read() {
    try {
      const token = bareToken(readBounded(this.#path));
      if (/^[!-~]+$/.test(token)) return token;
      throw new Error("it must hold one access token, in printable ASCII without spaces");
    } catch (cause) {
      const { message } = /** @type {Error} */ (cause);
      throw new TypeError(`the token file ${this.#path} is not usable: ${message}`, { cause });
    }
  }

  /** @returns {string | undefined} Nothing if the file is being replaced, or is a pipe, which would block. */
  readAgain() {
    try {
      return statSync(this.#path).isFile() ? this.read() : undefined;
    } catch {
      return undefined;
    }
  }
}

/** @param {string} path @returns {string} */
function readBounded(path) {
  const buffer = Buffer.alloc(FILE_BYTES_MAX + 1);
  const file = openSync(path, "r");
  try {
    for (let length = 0; length <= FILE_BYTES_MAX; ) {
      const count = readSync(file, buffer, length, buffer.length - length, null);
      if (count === 0) return buffer.toString("utf8", 0, length);
      length += count;
    }
    throw new Error(`it must be at most ${FILE_BYTES_MAX} bytes`);
  } finally {
    closeSync(file);
  }
}
