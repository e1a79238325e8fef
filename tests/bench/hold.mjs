// Holds locks until standard input ends. src/lock_clients.rs runs it, and describes its output.

import { once } from "node:events";
import { readdirSync } from "node:fs";

import { Client } from "../../controller/client/js/src/index.js";

/**
 * @param {string} prefix
 * @param {number} locks
 * @returns {Promise<void>}
 */
async function main(prefix, locks) {
  console.log(`${readdirSync("/proc/self/task").length}`);
  const client = new Client();
  /** @type {{ held: boolean }[]} */
  const leases = [];
  for (let number = 0; number < locks; number++) {
    const acquired = new Promise((resolve, reject) => {
      // The work never ends, so the lock is never released.
      client.hold(`${prefix}-${number}`, (lease) => new Promise(() => resolve(lease))).catch(reject);
    });
    leases.push(await acquired);
  }
  console.log(`${leases.length}`);
  await once(process.stdin.resume(), "end");
  console.log(`${leases.filter((lease) => lease.held).length}`);
  process.exit(0);
}

main(process.argv[2], Number(process.argv[3]));
