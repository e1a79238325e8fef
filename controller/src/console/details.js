// Everything about one key, backend or drone, beside the list that it was chosen from.

/** Bytes of a backend's output that stay on the page; the oldest lines go first. */
const OUTPUT_LENGTH_MAX = 256 * 1024;
const OUTPUT_LINES = 500;

/** Names and values. A value is a text, or `{href, text}`; without one its name is left out too. */
class Facts {
  constructor() {
    this.element = h("dl", { class: "facts" });
    this.values = new Map();
  }

  set(facts) {
    for (const [name, value] of facts) {
      if (!this.values.has(name)) {
        const of = { term: h("dt", {}, name), value: h("dd") };
        this.values.set(name, of);
        this.element.append(h("div", {}, of.term, of.value));
      }
      const { value: element } = this.values.get(name);
      element.parentElement.hidden = value === undefined || value === null || value === "";
      if (value?.href) setLink(element, value.href, value.text);
      else setText(element, String(value ?? ""));
    }
  }
}

/** Buttons for what this access token may do, and a line about what it may not. */
class Actions {
  constructor() {
    this.buttons = h("div", { class: "buttons" });
    this.refusal = h("p", { class: "hint" });
    this.elements = [this.buttons, this.refusal];
    this.made = new Map();
  }

  /** `{name, role, isHarmful?, does}` each. */
  set(actions) {
    const allowed = actions.filter((action) => may(action.role));
    setChildren(
      this.buttons,
      allowed.map((action) => {
        if (!this.made.has(action.name)) {
          this.made.set(
            action.name,
            h(
              "button",
              { type: "button", class: action.isHarmful && "harmful", onclick: () => this.does.get(action.name)() },
              `${action.name}…`,
            ),
          );
        }
        return this.made.get(action.name);
      }),
    );
    this.does = new Map(actions.map((action) => [action.name, action.does]));
    const refused = actions.filter((action) => !may(action.role)).map((action) => action.name.toLowerCase());
    setText(
      this.refusal,
      refused.length ? `Your access token has the role ${access.role}, which may not: ${refused.join(", ")}.` : "",
    );
  }
}

class KeyDetails {
  constructor(namespace, name) {
    this.query = `namespace=${encodeURIComponent(namespace)}&name=${encodeURIComponent(name)}`;
    this.title = keyLabel(namespace, name);
    this.line = h("div");
    this.words = h("p", { class: "words" });
    this.facts = new Facts();
    this.actions = new Actions();
    this.marks = leaseMarks();
    this.large = h("div", { class: "large" }, this.line, this.marks);
    this.steps = new LeaseSteps();
    this.large.hidden = this.steps.element.hidden = true;
    this.stored = new StoredKey(namespace, name);
    const facts = [this.facts.element, this.stored.facts.element];
    this.elements = [this.words, this.large, this.steps.element, ...facts, ...this.actions.elements, ...this.stored.elements];
  }

  async load() {
    try {
      this.key = { ...(await read(`/ctrl/key?${this.query}`)), seenAt: performance.now() };
    } catch (error) {
      if (error.status !== 404) throw error;
      this.key = null;
    }
    await this.stored.load();
  }

  draw() {
    const { key } = this;
    if (key === undefined || !data.lease) return;
    this.large.hidden = !key;
    this.steps.element.hidden = this.marks.hidden = !key?.backend;
    if (!key) {
      setText(this.words, "No one holds this key.");
      this.facts.element.hidden = true;
      this.actions.set([]);
      return;
    }
    const of = leaseOf(key, data.lease);
    placeLeaseMarks(this.large, of.lease);
    setLeaseLine(this.line, of);
    const refusal = key.stopping ? ": its holder was told to stop" : ": its renewal is prevented";
    const renewal = key.allow_renew ? " unless it is renewed" : refusal;
    setText(this.words, of.phase === "expired" ? "The lease has expired." : `Expires in ${duration(of.leftMs)}${renewal}.`);
    this.steps.set((field) => {
      const inMs = of.lease[field] - of.passedMs;
      // What was due a moment ago may have happened, and is not seen here yet.
      return inMs > 0 ? `in ${duration(inMs)}` : inMs > -2 * SECOND ? "now" : `${duration(-inMs)} ago`;
    });
    this.facts.element.hidden = false;
    const heldMs = data.since(key.acquired_at);
    this.facts.set([
      ["Backend", key.backend && { href: backendLink(key.backend), text: key.backend }],
      ["Drone", clean(key.drone)],
      ["Template", startedFrom(key)],
      ["Held by the program", key.holder && clean(key.holder)],
      ["Fencing token", key.token],
      ["Tag", clean(key.tag)],
      ["Acquired", `${ago(heldMs)}, at ${clockTime(heldMs)}`],
      ["TTL", duration(of.lease.expiry_ms)],
      ["Renewal", key.allow_renew ? "allowed" : "prevented"],
    ]);
    // A stop cannot be undone or hurried.
    if (key.stopping) return this.actions.set([]);
    this.actions.set([
      key.backend
        ? { name: "Connect", role: "connect", does: () => askToConnect(key) }
        : { name: "Stop", role: "connect", isHarmful: true, does: () => askToStop(key) },
      {
        name: key.allow_renew ? "Prevent renewal" : "Allow renewal",
        role: "admin",
        isHarmful: key.allow_renew,
        does: () => askForRenewal(this.key, !this.key.allow_renew),
      },
    ]);
  }
}

class BackendDetails {
  constructor(id) {
    this.id = id;
    this.title = id;
    this.words = h("p", { class: "words" });
    this.facts = new Facts();
    this.actions = new Actions();
    this.states = h("ol", { class: "states" });
    this.output = h("pre", { tabindex: 0, role: "log", "aria-live": "off", "aria-label": "Output" });
    this.outputNote = h("p", { class: "hint" });
    this.elements = [
      this.words,
      this.facts.element,
      ...this.actions.elements,
      h("h3", {}, "States"),
      this.states,
      h("h3", {}, "Output"),
      this.output,
      this.outputNote,
    ];
    this.closed = new AbortController();
    this.keepFollowing(() => this.followStates());
    if (may("connect")) this.keepFollowing(() => this.followOutput());
    else setText(this.outputNote, `Your access token has the role ${access.role}, which may not read the output of backends.`);
  }

  close() {
    this.closed.abort();
  }

  async load() {
    // The first that begins with an id is the one that equals it.
    const page = await read(`/ctrl/backends?limit=1&prefix=${encodeURIComponent(this.id)}`);
    this.backend = page.backends.find((backend) => backend.id === this.id) ?? null;
  }

  /** Follows a stream until the end, also through a change of leader. */
  async keepFollowing(stream) {
    while (!this.closed.signal.aborted) {
      try {
        if (await stream()) return;
      } catch (error) {
        if (error instanceof Refused && !error.passes && error.status !== 503) return;
      }
      await pause(SECOND);
    }
  }

  async followStates() {
    const headers = this.lastState ? { "last-event-id": this.lastState } : {};
    for await (const { id, data: state } of events(`/pub/b/${encodeURIComponent(this.id)}/status-stream`, {
      signal: this.closed.signal,
      headers,
    })) {
      const sinceMs = this.lastTime === undefined ? 0 : state.time - this.lastTime;
      const passed = this.lastTime === undefined ? clockTime(data.since(state.time)) : `+${exactDuration(sinceMs)}`;
      [this.lastState, this.lastTime] = [id, state.time];
      const word = h("span");
      setState(word, toneOf(state.status), state.status);
      this.states.append(h("li", {}, word, h("time", {}, passed)));
    }
    return this.lastState === "terminated";
  }

  async followOutput() {
    const path = `${backendPath(this.id, "logs")}?tail=${OUTPUT_LINES}&follow=true`;
    const wasEnded = this.backend === null || this.lastState === "terminated";
    try {
      let text = "";
      for await (const more of follow(path, { signal: this.closed.signal })) {
        text = (text + more).slice(-OUTPUT_LENGTH_MAX);
        this.showOutput(text);
      }
      if (!text) setText(this.outputNote, "It has written nothing.");
      // The stream of a backend that has ended is complete.
      return this.backend?.status === "terminated";
    } catch (error) {
      if (error instanceof Refused) setText(this.outputNote, error.message);
      // A backend has no output until it has started.
      if (error instanceof Refused && error.status === 404 && !wasEnded) return false;
      throw error;
    }
  }

  showOutput(text) {
    const { output } = this;
    const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 40;
    setText(output, cleanOutput(text));
    setText(this.outputNote, "");
    if (isAtEnd) output.scrollTop = output.scrollHeight;
  }

  draw() {
    const { backend } = this;
    if (backend === undefined) return;
    if (!backend) {
      setText(this.words, "This backend no longer exists.");
      this.actions.set([]);
      return;
    }
    setText(this.words, stateInWords(backend));
    const { metrics } = backend;
    this.facts.set([
      [
        "Key",
        { href: keyLink(backend.key.namespace, backend.key.name), text: keyLabel(backend.key.namespace, backend.key.name) },
      ],
      ["Drone", { href: droneLink(backend.cluster, backend.drone), text: backend.drone }],
      ["Template", startedFrom(backend)],
      ["Address", backend.address],
      ["Fencing token", backend.fencing_token],
      ["Memory", metrics && !isEnded(backend) ? `${bytes(metrics.mem_used)} of ${bytes(metrics.mem_limit)}` : ""],
      ["Scheduled", `${ago(data.since(backend.created_at))}, at ${clockTime(data.since(backend.created_at))}`],
    ]);
    this.actions.set(
      backend.status === "terminated"
        ? []
        : [
            { name: "Terminate", role: "connect", isHarmful: true, does: () => askToEnd(this.backend) },
            { name: "Kill", role: "connect", isHarmful: true, does: () => askToKill(this.backend) },
          ],
    );
  }
}

class DroneDetails {
  constructor(cluster, name) {
    Object.assign(this, { cluster, name, title: name });
    this.words = h("p", { class: "words" });
    this.facts = new Facts();
    this.actions = new Actions();
    this.elements = [this.words, this.facts.element, ...this.actions.elements];
  }

  async load() {
    await views.drones.load();
    this.drone = data.drones.rows.find((drone) => drone.cluster === this.cluster && drone.name === this.name) ?? null;
  }

  draw() {
    const { drone } = this;
    if (drone === undefined) return;
    if (!drone) {
      setText(this.words, "This drone no longer exists.");
      this.actions.set([]);
      return;
    }
    setText(this.words, droneInWords(drone));
    this.facts.set([
      [
        "Backends",
        {
          href: `#/backends?search=${encodeURIComponent(drone.name)}`,
          text: `${number(drone.backend_count)}${drone.max_backends ? ` of ${number(drone.max_backends)}` : ""}`,
        },
      ],
      ["Cluster", drone.cluster],
      ["Pool", clean(drone.pool)],
      ["Declared memory", drone.memory_bytes ? `${bytes(drone.declared_memory_bytes)} of ${bytes(drone.memory_bytes)}` : ""],
      ["Demoted for", clean(drone.demotions?.join(", "))],
      [
        "Labels",
        Object.entries(drone.labels ?? {})
          .map(([name, value]) => `${clean(name)}=${clean(value)}`)
          .join(", "),
      ],
      [
        "Last heartbeat",
        drone.last_heartbeat_age_ms === undefined ? "none yet" : `${exactDuration(drone.last_heartbeat_age_ms)} ago`,
      ],
      [
        "Clock",
        drone.clock_error_ppm === undefined
          ? ""
          : `${(drone.clock_error_ppm / 10000).toFixed(2)} % faster than its controller's; leases allow for 5 %`,
      ],
      ["Version", clean(drone.version)],
    ]);
    this.actions.set([
      drone.draining && !drone.stopping
        ? { name: "Accept backends again", role: "admin", does: () => askToUndrain(this.drone) }
        : { name: "Drain", role: "admin", isHarmful: true, does: () => askToDrain(this.drone) },
    ]);
  }
}

const DETAILS = { keys: KeyDetails, backends: BackendDetails, drones: DroneDetails };

/** What is shown beside the list now, if anything. */
let details = null;

function openDetails(view, subject) {
  closeDetails();
  const of = new DETAILS[view](...subject);
  const close = h("button", { type: "button", class: "close", "aria-label": "Close", onclick: () => of.dialog.close() }, "×");
  const problem = h("p", { class: "problem", role: "alert" });
  of.dialog = openDialog("details", of.title, close, problem, ...of.elements);
  of.problem = problem;
  of.dialog.addEventListener("close", () => {
    of.close?.();
    if (details !== of) return;
    details = null;
    location.hash = `#/${view}`;
    // The browser gives the focus back to the link that led here, if it is still there.
    if (document.activeElement === document.body) at("main").focus({ preventScroll: true });
  });
  // A click beside it closes it.
  of.dialog.addEventListener("click", (event) => event.target === of.dialog && of.dialog.close());
  details = of;
}

function closeDetails() {
  const old = details;
  details = null;
  old?.dialog.close();
}
