// Prints what the JavaScript client exports and declares, one name a line. No line of the last release may disappear.

import { readFileSync } from "node:fs";

const builtIn = [Object.prototype, Error.prototype];
const names = new Set();
for (const module of ["index", "browser"]) {
  const path = `../../../controller/client/js/src/${module}`;
  for (const [name, exported] of Object.entries(await import(`${path}.js`))) {
    names.add(`${module}.js ${name}`);
    for (let type = exported.prototype; type && !builtIn.includes(type); type = Object.getPrototypeOf(type)) {
      for (const member of Object.getOwnPropertyNames(type)) names.add(`${module}.js ${name}.${member}`);
    }
  }
  let outer;
  for (const line of readFileSync(new URL(`${path}.d.ts`, import.meta.url), "utf8").split("\n")) {
    const declared = /^export \w+ (\w+)/.exec(line)?.[1];
    const member = /^ {2}(?:readonly |get |static )*(\w+)\??[:(<]/.exec(line)?.[1];
    outer = declared ?? outer;
    if (declared || member) names.add(`${module}.d.ts ${declared ?? `${outer}.${member}`}`);
  }
}
console.log([...names].sort().join("\n"));
