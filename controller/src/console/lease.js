// The lease of a key as a line from its last renewal to its expiry.

const LEASE_MARKS = [
  ["renew", "renew_ms", "its drone renews the key"],
  ["soft", "soft_terminate_ms", "without a renewal, its drone asks the backend to terminate"],
  ["hard", "hard_terminate_ms", "its drone, or a guard if the drone is dead, kills the backend"],
  ["free", "expiry_ms", "the key is free for another backend"],
];

/** The timeline of a backend's key, in a cluster that was formed with `formed`. It repeats `LeaseConfig::of_ttl`. */
function timelineOf({ ttl_ms: ttlMs }, formed) {
  if (ttlMs === undefined || ttlMs === formed.expiry_ms) return formed;
  const sixths = (parts) => Math.floor((ttlMs * parts) / 6);
  const latestHardMs = Math.floor(((ttlMs - 1050) * 95) / 105);
  return { renew_ms: sixths(1), soft_terminate_ms: sixths(4), hard_terminate_ms: Math.min(sixths(5), latestHardMs), expiry_ms: ttlMs };
}

/** The key's timeline, how much of it has passed, from 0 to 1, and what that means. */
function leaseOf(key, formed) {
  const lease = timelineOf(key, formed);
  // A renewal may be a moment old before it is seen here.
  const lateMs = (lease.renew_ms + lease.soft_terminate_ms) / 2;
  let leftMs = Math.max(0, key.expires_in_ms - (performance.now() - key.seenAt));
  // A short lease is renewed several times between two polls. While polls succeed, only a response can show that it is late.
  const inTimeMs = lease.expiry_ms - lateMs + 1;
  if (key.backend && key.allow_renew && key.expires_in_ms >= inTimeMs && !data.hasTrouble) leftMs = Math.max(leftMs, inTimeMs);
  const passedMs = Math.max(0, lease.expiry_ms - leftMs);
  let phase = "held";
  if (leftMs === 0) phase = "expired";
  // A program renews when it likes, and no drone ends it.
  else if (!key.backend) phase = "program";
  else if (passedMs >= lease.hard_terminate_ms) phase = "hard";
  else if (passedMs >= lease.soft_terminate_ms) phase = "soft";
  else if (passedMs >= lateMs) phase = "late";
  return { lease, leftMs, passedMs, part: passedMs / lease.expiry_ms, phase };
}

/** What an operator should know about a key beside the time that it has left. */
const LEASE_NOTES = { late: "renewal is late", soft: "terminating", hard: "being killed" };

/** Where the marks are, for all lines below this element. */
function placeLeaseMarks(element, lease) {
  for (const [name, field] of LEASE_MARKS) {
    element.style.setProperty(`--${name}`, `${(100 * lease[field]) / lease.expiry_ms}%`);
  }
}

/** Draws one line. What it shows is also in words beside it. */
function setLeaseLine(element, of) {
  let passed = element.querySelector("i");
  if (!passed) {
    element.setAttribute("aria-hidden", "true");
    passed = h("i");
    element.replaceChildren(passed);
  }
  setClass(element, `lease ${of.phase}`);
  placeLeaseMarks(element, of.lease);
  passed.style.transform = `scaleX(${of.part.toFixed(4)})`;
}

/** What happens at each mark, and when. */
class LeaseSteps {
  constructor() {
    this.times = LEASE_MARKS.map(() => h("b"));
    this.element = h(
      "dl",
      { class: "steps" },
      LEASE_MARKS.map(([name, , words], index) =>
        h("div", {}, h("dt", {}, name), h("dd", {}, this.times[index], h("span", {}, words))),
      ),
    );
  }

  /** `time(field)` is the text for the mark with this field of the lease. */
  set(time) {
    LEASE_MARKS.forEach(([, field], index) => setText(this.times[index], time(field)));
  }
}

/** The names of the marks, above the lines. */
const leaseMarks = () =>
  h(
    "span",
    { class: "marks" },
    LEASE_MARKS.map(([name]) => h("span", { class: name }, name)),
  );
