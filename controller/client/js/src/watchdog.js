/**
 * Ends the process if a block of `hold` is still open at its hard deadline. One thread serves all blocks, and
 * needs nothing from the program's event loop.
 */

/* global Atomics, SharedArrayBuffer */

import { once } from "node:events";
import { Worker } from "node:worker_threads";

import { HoldfastError } from "./errors.js";
import { CLOCK_STEP_MS } from "./lock.js";
import { bootMs } from "./wait.js";

/** How often the thread reads new deadlines, and checks whether the machine has slept. */
const POLL_MS = 50;
/** If the thread sees a soft deadline later than this, the process has slept, and the block got no notice. */
const LATE_MS = 200 + CLOCK_STEP_MS;
/** Longest wait for a file or a terminal to take the last line. */
const WRITE_MS = 50;

/**
 * The thread's program. It is a string because a bundler would leave a separate file behind. The thread polls
 * its messages, so that a lock costs no context switch.
 */
const PROGRAM = String.raw`
const fs = require("node:fs");
const { Socket } = require("node:net");
const { uptime } = require("node:os");
const { setFlagsFromString } = require("node:v8");
const { runInThisContext } = require("node:vm");
const { parentPort, receiveMessageOnPort, workerData: hasMessages } = require("node:worker_threads");

/** Returns the key of the first block that is open at its hard deadline. */
function awaitOverdue() {
  const blocks = new Map();
  const neverSet = new Int32Array(new SharedArrayBuffer(4));
  for (;;) {
    Atomics.store(hasMessages, 0, 0);
    const nowMs = uptime() * 1000;
    for (let received; (received = receiveMessageOnPort(parentPort)); ) {
      const block = received.message;
      if (block.hardAtMs === undefined) blocks.delete(block.id);
      else blocks.set(block.id, block);
    }
    let sleepMs = ${POLL_MS};
    for (const block of blocks.values()) {
      if (nowMs >= block.softAtMs) {
        if (nowMs - block.softAtMs > ${LATE_MS}) {
          block.hardAtMs += nowMs - block.softAtMs;
          parentPort.postMessage(block.id);
        }
        block.softAtMs = Infinity;
      }
      if (nowMs >= block.hardAtMs) return block.name;
      sleepMs = Math.min(sleepMs, block.hardAtMs - nowMs);
    }
    if (blocks.size === 0) Atomics.wait(hasMessages, 0, 0);
    Atomics.wait(neverSet, 0, 0, sleepMs);
  }
}

function endProcess() {
  process.kill(process.pid, "SIGKILL");
  // PID 1 ignores its own signals, and an exit would wait for Node's thread pool. No process can ignore a
  // trap. The filter keeps the program's memory out of the trap's core dump.
  try {
    fs.writeFileSync("/proc/self/coredump_filter", "0");
  } catch {}
  setFlagsFromString("--allow-natives-syntax");
  runInThisContext("%SystemBreak()");
}

parentPort.postMessage("ready");
const key = JSON.stringify(awaitOverdue());
const line = "holdfast: ending the process, because the key " + key + " is lost and its block has not ended\n";
try {
  // A pipe or a socket takes the line at once, or not at all.
  new Socket({ fd: 2, readable: false }).write(line);
  endProcess();
} catch {
  setTimeout(endProcess, ${WRITE_MS});
  fs.write(2, line, endProcess);
}`;

/** @typedef {import("./lock.js").Lock} Lock */

export class Watchdog {
  /** @type {Promise<Watchdog> | undefined} */
  static #shared;
  #hasMessages = new Int32Array(new SharedArrayBuffer(4));
  #worker;
  /** @type {Map<unknown, Lock>} The locks of the open blocks, by their ids in messages. */
  #locks = new Map();
  #nextId = 0;

  /** Returns the watchdog of this process once its thread runs. The first call starts it. */
  static shared() {
    return (Watchdog.#shared ??= Watchdog.#start().catch((cause) => {
      Watchdog.#shared = undefined;
      throw new HoldfastError(
        `hold needs a worker thread to end a block that outlives its key, and none could be started: ${cause.message}. ` +
          "Allow worker threads, or pass `endProcess: false` if the work's storage checks fencing tokens",
        { cause },
      );
    }));
  }

  static async #start() {
    const watchdog = new Watchdog();
    // A later error of the thread has no listener, and so ends the program, whose blocks would be unguarded.
    await once(watchdog.#worker, "message");
    watchdog.#worker.unref();
    return watchdog;
  }

  constructor() {
    // The thread must not load the program's preloaded modules, nor attach to its standard streams.
    const options = { execArgv: [], env: {}, stdout: true, stderr: true };
    this.#worker = new Worker(PROGRAM, { ...options, eval: true, workerData: this.#hasMessages });
    // After a sleep, the grace has begun, and the timer of the renewals may be a second away.
    this.#worker.on("message", (/** @type {unknown} */ id) => this.#locks.get(id)?.check(bootMs()));
  }

  /**
   * Watches the block of a lock, and follows the lock's deadlines.
   *
   * @param {Lock} lock @returns {() => void} Ends the watch.
   */
  arm(lock) {
    const id = this.#nextId++;
    this.#locks.set(id, lock);
    lock.onDeadlines = (softAtMs, hardAtMs) => this.#post({ id, name: lock.name, softAtMs, hardAtMs });
    lock.onDeadlines(lock.softAtMs, lock.hardAtMs);
    return () => {
      lock.onDeadlines = undefined;
      if (this.#locks.delete(id)) this.#post({ id });
    };
  }

  /** @param {object} message */
  #post(message) {
    this.#worker.postMessage(message);
    if (Atomics.exchange(this.#hasMessages, 0, 1) === 0) Atomics.notify(this.#hasMessages, 0);
  }
}
