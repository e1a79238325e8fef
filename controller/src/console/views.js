// The lists of keys, backends, drones, templates and kept keys.

/** Rows of a list that this page keeps. With more it says so. */
const ROWS_MAX = 20000;

const byText = (of) => (a, b) => (of(a) < of(b) ? -1 : of(a) > of(b) ? 1 : 0);
const byNumber = (of) => (a, b) => of(a) - of(b);

const FAILURES = ["keyexpired", "lost", "startuptimeout", "internalerror"];
const isEnded = (backend) => backend.status === "terminated";
/** Whether it ended although no one asked for it. */
const isFailed = (backend) =>
  isEnded(backend) && (FAILURES.includes(backend.termination_reason) || (!backend.termination_reason && backend.exit_code !== 0));

const REASONS = {
  swept: "it reached its lifetime limit, it was idle for too long, or its drone was drained",
  external: "a client or an operator asked for it",
  keyexpired: "its key could not be renewed in time",
  lost: "its drone was silent until the key expired",
  startuptimeout: "it was not ready in time",
  internalerror: "its drone could not start or observe it",
};

function toneOf(status) {
  if (status === "ready") return "good";
  if (status === "terminated") return "idle";
  return status.endsWith("terminating") ? "late" : "busy";
}

/** Why it ended, in a few words. */
function causeOf(backend) {
  if (!backend.termination_reason && !isEnded(backend)) return "";
  const exit = backend.signal
    ? `signal ${backend.signal}`
    : backend.exit_code === undefined
      ? ""
      : `exit code ${backend.exit_code}`;
  const words = {
    swept: "time limit, idle or drained",
    external: "on request",
    keyexpired: "key not renewed",
    lost: "drone silent",
    startuptimeout: "not ready in time",
    internalerror: "not started",
  };
  return [words[backend.termination_reason], clean(backend.message), exit].filter(Boolean).join(", ");
}

function stateInWords(backend) {
  const sinceMs = data.clusterTime() - backend.status_at;
  const reason = REASONS[backend.termination_reason];
  if (!isEnded(backend)) return reason ? `It is terminating: ${reason}.` : `It has been ${backend.status} for ${duration(sinceMs)}.`;
  const exit = backend.signal
    ? ` by signal ${backend.signal}`
    : backend.exit_code === undefined
      ? ""
      : ` with exit code ${backend.exit_code}`;
  const message = backend.message ? ` ${sentence(clean(backend.message))}` : "";
  return `It terminated ${ago(sinceMs)}${exit}${reason ? `: ${reason}` : ""}.${message}`;
}

function droneState(drone) {
  if (drone.lost) return ["bad", "lost"];
  if (drone.stopping) return ["late", "stopping"];
  if (drone.draining) return ["late", "draining"];
  return [{ ready: "good", full: "late", connecting: "late" }[drone.state] ?? "bad", drone.state];
}

function droneInWords(drone) {
  if (drone.lost) return "An operator declared that its machine is dead.";
  if (drone.stopping) return "It is shutting down.";
  if (drone.draining) {
    const leftMs = drone.drain_deadline === undefined ? null : drone.drain_deadline - data.clusterTime();
    return `It accepts no new backends.${leftMs === null ? "" : leftMs > 0 ? ` Its remaining backends will be terminated in ${duration(leftMs)}.` : " Its remaining backends were asked to terminate."}`;
  }
  if (drone.state === "failing") return `${sentence(clean(drone.problem))} New backends avoid it.`;
  if (drone.state === "full") return "It has reached its --max-backends.";
  if (drone.state === "connecting") return "It is connecting.";
  return drone.ready ? "It accepts backends." : "It has not been heard from recently, so it gets no backends.";
}

/** A list of the API with its table. */
class ListView {
  constructor({ path, field, name = field, listing }) {
    Object.assign(this, { path, field, name, listing, element: listing.element });
    /** Why the access token may not see it, if so. */
    this.refusal = null;
  }

  async load() {
    const keep = (rows, isWhole) => {
      data[this.name] = { rows, isWhole };
    };
    let stamped = 0;
    const loaded = await list(this.path, this.field, ROWS_MAX, (rows) => {
      const now = performance.now();
      for (; stamped < rows.length; stamped += 1) rows[stamped].seenAt = now;
      // Before the first list is complete, its beginning is better than nothing.
      if (!this.isLoaded && route.view === this.name) {
        keep(rows, false);
        this.draw();
      }
    });
    this.isLoaded = true;
    keep(loaded.rows, loaded.isWhole);
  }

  draw() {
    const { rows, isWhole } = data[this.name] ?? { rows: [], isWhole: true };
    if (data.lease) placeLeaseMarks(this.listing.table, data.lease);
    this.listing.update(rows, isWhole);
    if (!data[this.name]) setText(this.listing.nothing, this.refusal ?? "Loading…");
  }
}

const keyView = () =>
  new ListView({
    path: "/ctrl/keys",
    field: "keys",
    listing: new Listing({
      noun: "key",
      id: (key) => `${key.namespace}\0${key.name}`,
      words: (key) =>
        `${key.namespace}/${key.name} ${key.tag} ${key.backend ?? ""} ${key.drone ?? ""} ${key.holder ?? ""} ${key.token} ${startedFrom(key)}`,
      filters: [
        { name: "All", keeps: () => true },
        {
          name: "Not renewed",
          keeps: (key) => !key.allow_renew || (data.lease && !["held", "program"].includes(leaseOf(key, data.lease).phase)),
        },
      ],
      empty: "No keys are held.",
      tools: may("connect") ? [h("button", { type: "button", class: "main platform", onclick: () => askToConnect() }, "Connect…")] : [],
      columns: [
        {
          name: "Key",
          kind: "title",
          order: byText((key) => `${key.namespace}/${key.name}`),
          set: (cell, key) => {
            setKeyLink(cell, key).title = key.tag ? `tag ${clean(key.tag)}` : "";
          },
        },
        {
          name: "Holder",
          kind: "holder",
          order: byText((key) => key.backend || key.holder),
          set: (cell, key) => {
            if (key.backend) setLink(cell, backendLink(key.backend), key.backend);
            else setText(cell, clean(key.holder));
          },
        },
        {
          name: "Drone",
          kind: "drone",
          order: byText((key) => key.drone ?? ""),
          set: (cell, key) => setText(cell, clean(key.drone)),
        },
        {
          name: "Token",
          kind: "number token",
          order: byNumber((key) => key.token),
          set: (cell, key) => setText(cell, String(key.token)),
        },
        {
          name: "TTL",
          kind: "number ttl",
          order: byNumber((key) => key.ttl_ms ?? 0),
          set: (cell, key) => setText(cell, key.ttl_ms === undefined ? "" : duration(key.ttl_ms)),
        },
        {
          name: "Lease",
          title: leaseMarks(),
          kind: "line",
          set: (cell, key) => {
            if (!cell.firstChild) cell.append(h("div"));
            if (data.lease) setLeaseLine(cell.firstChild, leaseOf(key, data.lease));
          },
        },
        {
          name: "Expires in",
          kind: "number left",
          order: byNumber((key) => key.expires_in_ms - (performance.now() - key.seenAt)),
          set: (cell, key) => {
            if (!data.lease) return;
            const { leftMs, phase } = leaseOf(key, data.lease);
            if (!cell.firstChild) cell.append(h("span"), h("span"));
            setClass(cell.firstChild, `note ${phase}`);
            setText(cell.firstChild, LEASE_NOTES[phase] ?? (key.allow_renew ? "" : "not renewed"));
            setText(cell.lastChild, phase === "expired" ? "expired" : duration(leftMs));
          },
        },
      ],
    }),
  });

const backendView = () =>
  new ListView({
    path: "/ctrl/backends",
    field: "backends",
    listing: new Listing({
      noun: "backend",
      id: (backend) => backend.id,
      words: (backend) =>
        `${backend.id} ${backend.key.namespace}/${backend.key.name} ${backend.drone} ${backend.status} ${causeOf(backend)} ${startedFrom(backend)}`,
      filters: [
        { name: "Running", keeps: (backend) => !isEnded(backend) },
        { name: "Failed", keeps: isFailed, order: byNumber((backend) => -backend.status_at) },
        { name: "Terminated", keeps: isEnded, order: byNumber((backend) => -backend.status_at) },
      ],
      empty: "There are no backends.",
      columns: [
        {
          name: "Backend",
          kind: "title",
          order: byText((backend) => backend.id),
          set: (cell, backend) => setLink(cell, backendLink(backend.id), backend.id),
        },
        {
          name: "Status",
          kind: "status",
          order: byText((backend) => backend.status),
          set: (cell, backend) => {
            if (!cell.firstChild) cell.append(h("span"));
            setState(cell.firstChild, isFailed(backend) ? "bad" : toneOf(backend.status), backend.status);
          },
        },
        {
          name: "Since",
          kind: "number since",
          order: byNumber((backend) => -backend.status_at),
          set: (cell, backend) => setText(cell, ago(data.clusterTime() - backend.status_at)),
        },
        {
          name: "Key",
          kind: "key",
          order: byText((backend) => `${backend.key.namespace}/${backend.key.name}`),
          set: (cell, backend) => setKeyLink(cell, backend.key),
        },
        {
          name: "Drone",
          kind: "drone",
          order: byText((backend) => backend.drone),
          set: (cell, backend) => setText(cell, backend.drone),
        },
        {
          name: "Memory",
          kind: "number memory",
          order: byNumber((backend) => backend.metrics?.mem_used ?? 0),
          set: (cell, backend) => setText(cell, backend.metrics && !isEnded(backend) ? bytes(backend.metrics.mem_used) : ""),
        },
        {
          name: "Termination reason",
          kind: "cause",
          set: (cell, backend) => {
            setText(cell, causeOf(backend));
            cell.title = causeOf(backend);
          },
        },
      ],
    }),
  });

const droneView = () =>
  new ListView({
    path: "/ctrl/drones",
    field: "drones",
    listing: new Listing({
      noun: "drone",
      id: (drone) => String(drone.id),
      words: (drone) =>
        `${drone.name} ${drone.cluster} ${drone.pool} ${droneState(drone)[1]} ${Object.entries(drone.labels ?? {})
          .flat()
          .join(" ")}`,
      filters: [
        { name: "All", keeps: () => true },
        { name: "Not ready", keeps: (drone) => !drone.ready },
      ],
      empty: "No drone has connected.",
      columns: [
        {
          name: "Drone",
          kind: "title",
          order: byText((drone) => drone.name),
          set: (cell, drone) => setLink(cell, droneLink(drone.cluster, drone.name), drone.name),
        },
        {
          name: "State",
          kind: "status",
          order: byText((drone) => droneState(drone)[1]),
          set: (cell, drone) => {
            if (!cell.firstChild) cell.append(h("span"));
            setState(cell.firstChild, ...droneState(drone));
          },
        },
        {
          name: "Backends",
          kind: "number",
          order: byNumber((drone) => drone.backend_count),
          set: (cell, drone) =>
            setText(cell, `${number(drone.backend_count)}${drone.max_backends ? ` / ${number(drone.max_backends)}` : ""}`),
        },
        {
          name: "Load",
          kind: "line load",
          set: (cell, drone) => {
            if (!cell.firstChild) cell.append(h("div", { class: "bar-line", "aria-hidden": "true" }, h("i")));
            // Without a limit of its own, a drone is compared with the fullest one.
            const most =
              drone.max_backends ?? Math.max(1, ...data.drones.rows.slice(0, 1000).map((other) => other.backend_count));
            cell.firstChild.firstChild.style.transform = `scaleX(${Math.min(1, drone.backend_count / most).toFixed(4)})`;
          },
        },
        {
          name: "Heartbeat",
          kind: "number beat",
          order: byNumber((drone) => drone.last_heartbeat_age_ms ?? Infinity),
          set: (cell, drone) =>
            setText(cell, drone.last_heartbeat_age_ms === undefined ? "none yet" : ago(drone.last_heartbeat_age_ms)),
        },
        { name: "Pool", kind: "pool", set: (cell, drone) => setText(cell, clean(drone.pool)) },
        { name: "Version", kind: "version", set: (cell, drone) => setText(cell, clean(drone.version)) },
      ],
    }),
  });

/** @type {(name: string, kind: string, of: (row: object) => string | number | undefined) => object} */
const textColumn = (name, kind, of) => ({
  name,
  kind,
  order: byText((row) => of(row) ?? ""),
  set: (cell, row) => {
    cell.title = clean(String(of(row) ?? ""));
    setText(cell, cell.title);
  },
});

/** @type {(template: {spawn_config: {executable: {image?: string, command?: string[]}}}) => string | undefined} */
const programOf = ({ spawn_config: { executable } }) => executable.command?.join(" ") ?? executable.image;

const templateView = () =>
  new ListView({
    path: "/ctrl/templates",
    field: "templates",
    listing: new Listing({
      noun: "template",
      id: (template) => template.name,
      words: (template) => `${template.name} ${programOf(template)}`,
      filters: [{ name: "All", keeps: () => true }],
      empty: "There are no templates.",
      columns: [
        {
          name: "Template",
          kind: "title",
          order: byText((template) => template.name),
          set: (cell, { name }) => setLink(cell, `#/backends?search=${name}@`, name),
        },
        textColumn("Version", "number", (template) => template.version),
        textColumn("Kept keys", "number extra", (template) => template.kept_keys),
        textColumn("Runs", "runs", programOf),
        textColumn("Key domain", "extra", (template) => template.spawn_config.key_domain),
      ],
    }),
  });

/** @type {(kept: object) => [tone: string, words: string]} */
function keptState({ suspended, backend, template, held, reason, starts_in_ms: waitMs }) {
  if (suspended) return ["idle", "suspended"];
  if (reason) return [backend ? "late" : "bad", clean(reason)];
  if (backend?.ending) return ["late", "terminating"];
  if (backend) return backend.template === template ? [toneOf(backend.status), backend.status] : ["late", "held by another backend"];
  if (held) return ["late", "held by a program"];
  return ["bad", waitMs ? `backing off for ${duration(waitMs)}` : "waiting for a drone"];
}

const keptView = () =>
  new ListView({
    path: "/ctrl/keys/kept",
    field: "keys",
    name: "kept",
    listing: new Listing({
      noun: "kept key",
      id: (kept) => `${kept.namespace}\0${kept.name}`,
      words: (kept) => `${kept.namespace}/${kept.name} ${kept.template ?? ""} ${kept.backend?.drone ?? ""} ${keptState(kept)[1]}`,
      filters: [
        { name: "All", keeps: () => true },
        { name: "Not ready", keeps: (kept) => keptState(kept)[0] !== "good" },
      ],
      empty: "No keys are kept or suspended.",
      columns: [
        { name: "Key", kind: "title", order: byText((kept) => `${kept.namespace}/${kept.name}`), set: (cell, kept) => setKeyLink(cell, kept) },
        {
          name: "State",
          kind: "status",
          set: (cell, kept) => {
            const resume = () => askForRenewal(kept, true);
            if (!cell.firstChild) cell.append(h("span"), h("button", { type: "button", onclick: resume }, "Allow renewal…"));
            setState(cell.firstChild, ...keptState(kept));
            cell.lastChild.hidden = !kept.suspended || !may("admin");
          },
        },
        textColumn("Template", "", ({ backend, template }) => (backend && backend.template === template ? startedFrom(backend) : template)),
        textColumn("Kept by", "extra", (kept) => (kept.by_alarm ? "alarm" : "")),
        {
          name: "Latest backend",
          set: (cell, kept) => {
            const id = kept.backend?.id ?? kept.last_backend;
            if (id) setLink(cell, backendLink(id), id);
            else setText(cell, "");
          },
        },
        textColumn("Drone", "drone extra", (kept) => kept.backend?.drone),
      ],
    }),
  });
