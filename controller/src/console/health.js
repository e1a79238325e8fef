// The overview: the controller's verdict on the cluster, and the members.

const findingInWords = ({ message, advice }) => sentence(clean(advice ? `${message}: ${advice}` : message));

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
        h("div", {}, h("h2", {}, "Leaders and outages"), this.changes, this.observed),
        h("div", {}, h("h2", {}, "Default lease of a key"), this.line, this.steps.element, this.ceiling),
      ),
    );
  }

  draw() {
    const { cluster, health } = data;
    if (!cluster || !health) return;
    this.element.hidden = false;
    const { problems, notes } = health;
    if (problems.some(({ kind }) => kind === "no_leader" || kind === "writes_failing")) setState(this.verdict, "bad", "Not serving");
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
      [...problems, ...notes].map((finding, index) => {
        const item = this.problems.children[index] ?? h("li");
        const isNote = index >= problems.length;
        setClass(item, isNote ? "note" : "");
        setProse(item, `${isNote ? "Note: " : ""}${findingInWords(finding)}`);
        return item;
      }),
    );

    const drones = cluster.key_store_only ? null : data.drones;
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
    const changes = leaders.changes.map((change) => [
      sinceChange(change, leaders),
      `Member ${change.leader}`,
      `term ${number(change.term)}`,
      change.without_leader_ms ? `after ${exactDuration(change.without_leader_ms)} without a leader` : "",
    ]);
    const pauses = (leaders.pauses ?? []).map(({ ended_at, length_ms }) => [
      Date.now() - ended_at + length_ms,
      "No writes",
      "",
      `for ${exactDuration(length_ms)}`,
    ]);
    const texts = [...changes, ...pauses]
      .sort(([one], [other]) => one - other)
      .slice(0, 8)
      .map(([agoMs, ...words]) => [clockTime(agoMs), ...words]);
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
    const usual = data.cluster.key_store_only ? `It lasts ${duration(lease.expiry_ms)}. ` : "";
    setText(this.ceiling, `${usual}The longest ttl of a key is ${duration(data.cluster.max_ttl_ms ?? lease.expiry_ms)}.`);
  }
}
