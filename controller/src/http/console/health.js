// Is it healthy? The same questions as `holdfast cluster status` asks, in the same order.

/** A follower that lacks more log entries than this is worth a remark. */
const LAG_MAX = 10000;
/** A new leader needs a moment to hear of the others, in milliseconds. */
const NEW_LEADER_MS = 3000;
const DRONES_NAMED_MAX = 5;

function differences({ state, index, values = [], differing = [] }) {
  const each = values.map(({ member, value }) => `member ${member} has ${value}`).join(", ");
  if (state === "split") {
    return [
      `The replicas differ at index ${index}, and no key can be acquired: ${each}. Decide with \`holdfast cluster accept-checksum ${index} CHECKSUM\``,
    ];
  }
  if (state === "undecided") return [`The replicas differ at index ${index}, waiting for a majority: ${each}.`];
  if (state === "minority") return [`The state of this controller is wrong at index ${index}: it is stopping.`];
  return differing.length
    ? [`The state of member ${differing.join(", ")} is wrong: remove it, empty its data directory, and add it.`]
    : [];
}

/** What is wrong, and what to do about it; the worst first. */
function problemsOf({ cluster, leaders, drones }) {
  const problems = [];
  const isSettled = (leaders?.changes[0]?.age_ms ?? Infinity) > NEW_LEADER_MS;
  if (cluster.no_leader) {
    problems.push(`There is no leader, so no key can be acquired or renewed: ${clean(cluster.no_leader.detail)}`);
  } else if (!cluster.leader) {
    problems.push(
      "There is no leader, so no key can be acquired or renewed. An election takes a moment. If this persists, make sure that a majority of the controllers is running, and check their logs.",
    );
  }
  problems.push(...differences(cluster.checksum_agreement));
  for (const member of cluster.members) {
    const { id } = member;
    if (member.problem) problems.push(`Member ${id}: ${clean(member.problem)}`);
    else if (member.answers === false && isSettled && cluster.leader && !cluster.no_leader) {
      problems.push(`Member ${id} does not respond to the leader: start it, or replace it: \`holdfast cluster remove ${id}\``);
    } else if (member.lag > LAG_MAX) {
      problems.push(`Member ${id} is ${number(member.lag)} log entries behind: if this number does not fall, check its disk.`);
    }
  }
  const silent = (drones?.rows ?? []).filter(
    (drone) => !drone.ready && !drone.draining && !drone.lost && drone.backend_count > 0,
  );
  for (const drone of silent.slice(0, DRONES_NAMED_MAX)) {
    const heard =
      drone.last_heartbeat_age_ms === undefined
        ? "was never heard from"
        : `was last heard from ${duration(drone.last_heartbeat_age_ms)} ago`;
    problems.push(
      `Drone ${drone.name} has ${count(drone.backend_count, "backend")} and ${heard}: its keys are free when they expire. If its machine is dead, this frees them now: \`holdfast drones lost ${drone.name}\``,
    );
  }
  return problems;
}

/** How long ago that was, in milliseconds. */
const sinceChange = (change, leaders) => change.age_ms + performance.now() - leaders.seenAt;

/** One sentence about who leads and whether the others follow. */
function clusterInWords({ cluster, leaders }) {
  if (!cluster.leader || cluster.no_leader) return "This is the last state that this controller knew.";
  const last = leaders?.changes.find((change) => change.leader === cluster.leader);
  const since = last ? ` has led for ${duration(sinceChange(last, leaders))}` : " leads";
  const others = cluster.members.filter((member) => member.id !== cluster.leader);
  if (!others.length) return `Member ${cluster.leader}${since} alone.`;
  // Only the leader knows it, and it may not have been asked yet.
  if (others.some((member) => member.answers === undefined)) return `Member ${cluster.leader}${since}.`;
  return `Member ${cluster.leader}${since}, and ${others.filter((member) => member.answers).length} of ${others.length} others follow.`;
}

/** The checksum of a member as far as the members have compared them. */
function checksumOf(member, { state, differing = [], values = [] }) {
  const own = values.find((value) => value.member === member.id);
  if (own) return own.value;
  if (differing.includes(member.id)) return "differs";
  return state === "agrees" && (member.answers || member.role === "leader") ? "agrees" : "–";
}

/** Tone and word of what a member does. */
function roleOf(member) {
  if (member.answers === false) return ["bad", "no response"];
  if (member.role === "leader") return ["leads", member.role];
  // Only the leader knows who follows.
  const follows = member.role !== "unknown" && (member.answers || member.id === data.ownId);
  return [follows ? "good" : "idle", member.role];
}

class Overview {
  constructor() {
    this.verdict = h("h1", { "aria-live": "polite" });
    this.words = h("p", { class: "words" });
    this.problems = h("ul", { class: "problems" });
    this.figures = new Facts();
    this.members = h("tbody");
    this.checksum = h("p", { class: "hint" });
    this.changes = h("ol", { class: "changes" });
    this.observed = h("p", { class: "hint" });
    this.line = h("div", { class: "large" }, h("div"), leaseMarks());
    this.steps = new LeaseSteps();
    this.ceiling = h("p", { class: "hint" });
    const column = (name, kind) => h("th", { scope: "col", class: kind }, name);
    this.element = h(
      "section",
      { class: "overview", "aria-label": "Overview", hidden: true },
      this.verdict,
      this.words,
      this.problems,
      this.figures.element,
      h("div", { class: "head" }, h("h2", {}, "Members"), this.checksum),
      h(
        "div",
        { class: "wide" },
        h(
          "table",
          { class: "members" },
          h(
            "thead",
            {},
            h(
              "tr",
              {},
              column("Member"),
              column("Role"),
              column("Log entry", "number minor"),
              column("Lag", "number"),
              column("Checksum", "minor"),
              column("Format", "number minor"),
              column("Version", "minor"),
              column("Console"),
              column("Round trip", "number minor"),
            ),
          ),
          this.members,
        ),
      ),
      h(
        "div",
        { class: "columns" },
        h("div", {}, h("h2", {}, "Leaders"), this.changes, this.observed),
        h("div", {}, h("h2", {}, "Default lease of a key"), this.line, this.steps.element, this.ceiling),
      ),
    );
  }

  draw() {
    const { cluster } = data;
    if (!cluster) return;
    this.element.hidden = false;
    const problems = problemsOf(data);
    if (!cluster.leader || cluster.no_leader) setState(this.verdict, "bad", "Not serving");
    else if (problems.length)
      setState(
        this.verdict,
        "late",
        problems.length === 1 ? "One thing needs attention" : `${problems.length} things need attention`,
      );
    else setState(this.verdict, "good", "Healthy");
    setText(this.words, clusterInWords(data));
    setChildren(
      this.problems,
      problems.map((problem, index) => {
        const item = this.problems.children[index] ?? h("li");
        setProse(item, problem);
        return item;
      }),
    );

    const { drones } = data;
    const more = drones?.isWhole === false ? "+" : "";
    const ready = drones?.rows.filter((drone) => drone.ready).length;
    this.figures.set([
      [
        "Backends",
        drones && {
          href: "#/backends",
          text: `${number(drones.rows.reduce((sum, drone) => sum + drone.backend_count, 0))}${more}`,
        },
      ],
      ["Drones ready", drones && { href: "#/drones", text: `${number(ready)} of ${number(drones.rows.length)}${more}` }],
      ["Term", number(cluster.term)],
      ["Format level", cluster.format_level],
      ["Cluster", clean(cluster.cluster_id ?? "not formed yet")],
    ]);
    setText(this.checksum, `Checksum ${cluster.checksum.value} at log entry ${number(cluster.checksum.index)}`);
    this.drawMembers(cluster);
    this.drawChanges();
    if (data.lease) this.drawLease(data.lease);
  }

  drawMembers(cluster) {
    const rows = cluster.members.map((member, index) => {
      const row =
        this.members.children[index] ??
        h(
          "tr",
          {},
          h("th", { scope: "row" }),
          h("td", {}, h("span")),
          h("td", { class: "number minor" }),
          h("td", { class: "number" }),
          h("td", { class: "minor" }),
          h("td", { class: "number minor" }),
          h("td", { class: "minor" }),
          h("td", { class: "address" }),
          h("td", { class: "number minor" }),
        );
      const cells = row.children;
      setText(cells[0], String(member.id));
      setState(cells[1].firstChild, ...roleOf(member));
      setText(cells[2], member.last_log === null ? "–" : number(member.last_log));
      setText(cells[3], member.role === "leader" ? "" : member.lag === null ? "–" : number(member.lag));
      setText(cells[4], checksumOf(member, cluster.checksum_agreement));
      setText(cells[5], String(member.format_level_max ?? "–"));
      setText(cells[6], clean(member.version ?? "–"));
      const url = /^https?:\/\//.test(member.url ?? "") ? member.url : null;
      if (member.id === data.ownId) setText(cells[7], "this one");
      else if (url) setLink(cells[7], url, url.replace(/^https?:\/\//, ""));
      else setText(cells[7], clean(member.peer_addr));
      const trip = cluster.round_trips?.find((each) => each.member === member.id);
      setText(cells[8], member.id === cluster.answered_by ? "" : trip ? `${trip.ms.toFixed(1)} ms` : "–");
      return row;
    });
    setChildren(this.members, rows);
  }

  drawChanges() {
    const { leaders } = data;
    if (!leaders) return;
    const texts = leaders.changes
      .slice(0, 8)
      .map((change) => [
        clockTime(sinceChange(change, leaders)),
        `Member ${change.leader}`,
        `term ${number(change.term)}`,
        change.without_leader_ms ? `after ${exactDuration(change.without_leader_ms)} without a leader` : "",
      ]);
    const key = JSON.stringify(texts.map((text) => text.slice(1)));
    if (this.changesKey !== key) {
      this.changesKey = key;
      this.changes.replaceChildren(
        ...texts.map(([time, ...words]) =>
          h(
            "li",
            {},
            h("time", {}, time),
            words.map((word) => h("span", {}, word)),
          ),
        ),
      );
    }
    setText(this.observed, `Seen by this controller, which was started ${ago(leaders.observed_ms)}.`);
  }

  drawLease(lease) {
    placeLeaseMarks(this.line, lease);
    // A key that is renewed in time never leaves this part.
    setLeaseLine(this.line.firstChild, { lease, part: lease.renew_ms / lease.expiry_ms, phase: "held" });
    this.steps.set((field) => duration(lease[field]));
    setText(this.ceiling, `The longest ttl of a key is ${duration(data.cluster.max_ttl_ms ?? lease.expiry_ms)}.`);
  }
}
