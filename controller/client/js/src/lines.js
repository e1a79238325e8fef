/** Splits a stream's text into lines. No IO in here. */

import { BadAnswer } from "./errors.js";

/** Scans each chunk once, so a long line that arrives in small chunks costs no more than its length. */
export class Lines {
  #lengthMax;
  /** The text after the last newline. */
  rest = "";

  /** @param {number} lengthMax The longest line, in UTF-16 units. */
  constructor(lengthMax) {
    this.#lengthMax = lengthMax;
  }

  /** @param {string} chunk @returns {string[]} The lines that `chunk` completes. */
  push(chunk) {
    const lines = chunk.split("\n");
    lines[0] = this.rest + lines[0];
    if (lines.some((line) => line.length > this.#lengthMax)) {
      throw new BadAnswer(`a line is longer than ${this.#lengthMax} characters`);
    }
    this.rest = lines.pop() ?? "";
    return lines;
  }
}
