/** A parser of server-sent events. No IO in here. */

import { BadAnswer } from "./errors.js";
import { Lines } from "./lines.js";

/** Longest line, and longest data of one event, in UTF-16 units. */
export const EVENT_LENGTH_MAX = 64 * 1024;

/** Turns bytes into events `{ id, data }`. Without `data` an event only tells the position from which a later request continues. */
export class Parser {
  #decoder = new TextDecoder();
  #lines = new Lines(EVENT_LENGTH_MAX);
  #isAfterCr = false;
  #id;
  #hasNewId = false;
  #data;

  /** Takes the next bytes, and returns the events that they complete. */
  push(chunk) {
    const text = this.#decoder.decode(chunk, { stream: true });
    // A CR at the end of the last chunk may have been the first half of a line's end.
    const start = this.#isAfterCr && text.startsWith("\n") ? 1 : 0;
    if (text) this.#isAfterCr = text.endsWith("\r");
    const lines = this.#lines.push(text.slice(start).replace(/\r\n?/g, "\n"));
    return lines.map((line) => this.#take(line)).filter((event) => event);
  }

  #take(line) {
    if (line === "") {
      const event = this.#data !== undefined || this.#hasNewId ? { id: this.#id, data: this.#data } : undefined;
      this.#data = undefined;
      this.#hasNewId = false;
      return event;
    }
    const [, name, value] = /^([^:]*)(?:: ?)?(.*)$/s.exec(line);
    if (name === "id" && !value.includes("\0")) {
      this.#id = value;
      this.#hasNewId = true;
    } else if (name === "data") {
      this.#data = this.#data === undefined ? value : `${this.#data}\n${value}`;
      check(this.#data);
    }
    return undefined;
  }
}

function check(text) {
  if (text.length > EVENT_LENGTH_MAX) throw new BadAnswer(`an event is longer than ${EVENT_LENGTH_MAX} characters`);
}
