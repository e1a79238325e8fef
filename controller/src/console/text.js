// Numbers, times and names for people.

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

/** Control characters, and characters that show nothing or turn the text beside them around. */
const HIDDEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\u034f\u115f\u1160\u17b4\u17b5\u2800\u3164\uffa0]/gu;

const escaped = (character) => `\\u{${character.codePointAt(0).toString(16)}}`;

/** A name or message with its hidden characters escaped. */
const clean = (text) => String(text ?? "").replace(HIDDEN, escaped);

/** Output of a backend: lines and tabs stay, colours are left out, all other hidden characters are escaped. */
function cleanOutput(text) {
  const plain = text.replace(/\r\n/g, "\n").replace(/\u001b\[[0-9;]*m/g, "");
  return plain.replace(HIDDEN, (character) => (character === "\n" || character === "\t" ? character : escaped(character)));
}

const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}${/[.?!]$/.test(text) ? "" : "."}`;

const NUMBERS = new Intl.NumberFormat("en");
const number = (value) => NUMBERS.format(value);
const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

/** A duration in at most two units: 350ms, 42s, 3m 5s, 2h 10m, 3d 4h. */
function duration(ms) {
  const two = (big, unit, small, smallUnit) => (small ? `${big}${unit} ${small}${smallUnit}` : `${big}${unit}`);
  const floor = Math.floor;
  if (ms < SECOND) return `${Math.max(0, Math.round(ms))}ms`;
  if (ms < MINUTE) return `${floor(ms / SECOND)}s`;
  if (ms < HOUR) return two(floor(ms / MINUTE), "m", floor((ms % MINUTE) / SECOND), "s");
  if (ms < DAY) return two(floor(ms / HOUR), "h", floor((ms % HOUR) / MINUTE), "m");
  return two(floor(ms / DAY), "d", floor((ms % DAY) / HOUR), "h");
}

const DURATION_UNITS = [
  [/^(d|days?)$/, DAY],
  [/^(h|hrs?|hours?)$/, HOUR],
  [/^(m|mins?|minutes?)$/, MINUTE],
  [/^(s|secs?|seconds?)$/, SECOND],
  [/^(ms|msec|milliseconds?)$/, 1],
];

/** The milliseconds of a duration as the command line takes it, such as 1h30m or 1.5 s. A bare number is minutes. */
function parseDuration(text) {
  const wrong = new Error(`${clean(text)} is not a duration like 90s, 10m or 1h30m`);
  let [rest, total, previous] = [/^[\d.]+$/.test(text) ? `${text}m` : text, 0, Infinity];
  while (rest) {
    const [term, amount, unit] = rest.match(/^(\d+\.?\d*|\.\d+)\s*([a-z]+)\s*/) ?? [];
    const scale = term && DURATION_UNITS.find(([names]) => names.test(unit))?.[1];
    if (!scale || scale >= previous) throw wrong;
    [rest, total, previous] = [rest.slice(term.length), total + amount * scale, scale];
  }
  // JSON would turn an infinite number into null, which means no deadline.
  if (!Number.isSafeInteger(Math.round(total))) throw wrong;
  return Math.round(total);
}

/** As `duration`, with a decimal below ten seconds. */
const exactDuration = (ms) => (ms >= SECOND && ms < 10 * SECOND ? `${(ms / SECOND).toFixed(1)}s` : duration(ms));

/** How long ago, in one unit, which does not change with every look. */
function ago(ms) {
  if (ms < 10 * SECOND) return "just now";
  if (ms < MINUTE) return `${Math.floor(ms / SECOND)}s ago`;
  if (ms < HOUR) return `${Math.floor(ms / MINUTE)}m ago`;
  if (ms < DAY) return `${Math.floor(ms / HOUR)}h ago`;
  return `${Math.floor(ms / DAY)}d ago`;
}

const CLOCK = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const DAY_AND_CLOCK = new Intl.DateTimeFormat("en-GB", {
  day: "numeric",
  month: "short",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
});

/** The time on this browser's clock, so long ago. */
const clockTime = (agoMs) => (agoMs < 12 * HOUR ? CLOCK : DAY_AND_CLOCK).format(new Date(Date.now() - agoMs));

function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (value >= 1024 && unit < units.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit === 0 || value >= 100 ? Math.round(value) : value.toFixed(1)} ${units[unit]}`;
}

const keyLabel = (namespace, name) => (namespace ? `${clean(namespace)}/${clean(name)}` : clean(name));

/** @type {(of: {template?: string, template_version?: number}) => string} */
const startedFrom = (of) => (of.template ? `${of.template}@${of.template_version}` : "");

const keyLink = (namespace, name) => `#/keys/${encodeURIComponent(namespace)}/${encodeURIComponent(name)}`;
const backendLink = (id) => `#/backends/${encodeURIComponent(id)}`;
const droneLink = (cluster, name) => `#/drones/${encodeURIComponent(cluster)}/${encodeURIComponent(name)}`;
