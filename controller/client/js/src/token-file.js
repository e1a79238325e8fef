/** A file with an access token, which may be replaced while the program runs. */

import { closeSync, openSync, readSync, statSync } from "node:fs";
import { resolve } from "node:path";

import { TOKEN } from "./controllers.js";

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
      const token = readBounded(this.#path).trim();
      if (TOKEN.test(token)) return token;
      throw new Error("it must hold one access token in UTF-8, without quotes or `Bearer`");
    } catch (cause) {
      const { message } = /** @type {Error} */ (cause);
      throw new TypeError(`the token file ${this.#path} is not usable: ${message}`, { cause });
    }
  }

  /** @returns {string | undefined} As `read`, but nothing for a pipe, which would block. */
  readAgain() {
    return statSync(this.#path, { throwIfNoEntry: false })?.isFile() === false ? undefined : this.read();
  }
}

/** @param {string} path @returns {string} */
function readBounded(path) {
  const buffer = Buffer.alloc(FILE_BYTES_MAX + 1);
  const file = openSync(path, "r");
  try {
    for (let length = 0; length <= FILE_BYTES_MAX; ) {
      const count = readSync(file, buffer, length, buffer.length - length, null);
      if (count === 0) return new TextDecoder().decode(buffer.subarray(0, length));
      length += count;
    }
    throw new Error(`it must be at most ${FILE_BYTES_MAX} bytes`);
  } finally {
    closeSync(file);
  }
}
