// What is known, which view is open, and the loop that keeps both up to date.

/** Time between two looks, in milliseconds. */
const LOOK_MS = 2000;
/** The same while this controller does not respond or no one leads. */
const TROUBLE_LOOK_MS = 500;
/** Looking takes at most this part of the time, however long the lists are. */
const LOOK_SHARE = 0.2;
/** Longest time between two polls. One that has waited for an election says nothing about the length of the lists. */
const LOOK_MS_MAX = 10000;

const VIEWS = [
  ["overview", "Overview"],
  ["keys", "Keys"],
  ["backends", "Backends", "platform"],
  ["drones", "Drones", "platform"],
  ["templates", "Templates", "platform"],
  ["kept", "Kept keys", "platform"],
  ["files", "Files", "platform"],
  ["certificates", "Certificates", "platform"],
];

/** What the cluster has said last. It stays on the page while the cluster says nothing. */
const data = {
  cluster: null,
  lease: null,
  leaders: null,
  health: null,
  drones: null,
  ownId: null,
  heardAt: null,
  /** Whether the last poll has failed. */
  hasTrouble: false,
  /** How far cluster time was behind the time of day, oldest first: GET /ctrl/cluster/clock. */
  offsets: [],
  /** Milliseconds since a cluster time, including the outages in which cluster time stood still. */
  since(time) {
    const offsetAt = (ms) => (this.offsets.findLast(({ from }) => from <= ms) ?? this.offsets[0])?.offset_ms ?? 0;
    return this.clusterTime() - time + offsetAt(Infinity) - offsetAt(time);
  },
  /** Cluster time now, in milliseconds. */
  clusterTime() {
    return this.cluster.cluster_time + performance.now() - this.cluster.seenAt;
  },
};

/** What the caller may do: GET /ctrl/access. */
let access = null;
let route = { view: "overview", subject: [] };
let views = {};
/** Counts the starts: the loop of an earlier one ends. */
let run = 0;
/** Whether to look again at once, and what ends the wait for the next look. */
let isWoken = false;
let endWait = () => {};

function wake() {
  isWoken = true;
  endWait();
}

/** Whether the access token allows what needs this role. Where there are none, the controller decides. */
const may = (role) => !access?.role || access.role === "admin" || access.role === role;
const isRestrictedToTemplates = () => Boolean(access?.templates);

function readRoute() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  const [view, ...subject] = path.split("/");
  const known = VIEWS.some(([name]) => name === view) ? view : "overview";
  try {
    return { view: known, subject: subject.map(decodeURIComponent), search: new URLSearchParams(query).get("search") };
  } catch {
    return { view: known, subject: [], search: null };
  }
}

function showRoute() {
  const before = route.view;
  route = readRoute();
  const { view, subject, search } = route;
  for (const link of at("views").children) {
    if (link.dataset.view === view) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  document.title = `${VIEWS.find(([name]) => name === view)[1]} – Holdfast`;
  setChildren(at("main"), [views[view].element]);
  if (search !== null && search !== undefined) {
    views[view].listing.search.value = search;
    views[view].listing.change();
  }
  if (subject.length === (DETAILS[view] ? (view === "backends" ? 1 : 2) : -1)) openDetails(view, subject);
  else closeDetails();
  if (view !== before) scrollTo(0, 0);
  draw();
  wake();
}

function draw() {
  if (data.cluster) {
    views[route.view].draw();
    details?.draw();
  }
}

/** The members as the leader sees them, which alone knows how far each one is; as this controller does, if no leader answers. */
async function loadCluster() {
  const own = await read("/ctrl/cluster?consistency=local");
  data.ownId = own.members.find((member) => member.applied !== null)?.id ?? null;
  let cluster = own;
  if (own.leader && own.leader !== data.ownId && route.view === "overview") {
    cluster = await read("/ctrl/cluster?consistency=local&from=leader").catch(() => own);
  }
  cluster.seenAt = performance.now();
  data.cluster = cluster;
  data.lease = cluster.lease;
  document.body.classList.toggle("key-store", Boolean(own.key_store_only));
  return own.leader !== null;
}

async function load() {
  const hasLeader = await loadCluster();
  if (route.view === "overview") data.leaders = { ...(await read("/ctrl/cluster/leaders")), seenAt: performance.now() };
  if (route.view === "overview") data.health = await read("/ctrl/health");
  if (!hasLeader) throw new Refused(503, "NoLeader", "there is no leader");
  data.offsets = (await read("/ctrl/cluster/clock")).offsets;
  if (details) {
    const of = details;
    setText(of.problem, "");
    await of.load().catch((error) => {
      if (error.status !== 403) throw error;
      setText(of.problem, error.message);
    });
    of.draw();
  }
  const wanted = route.view === "overview" ? "drones" : route.view;
  await views[wanted].load().catch((error) => {
    if (error.status !== 403) throw error;
    views[wanted].refusal = error.message;
  });
  data.heardAt = performance.now();
}

/** Says what is wrong with the connection, and that all else on the page is older. */
function showTrouble(error) {
  const notice = at("notice");
  notice.hidden = !error;
  data.hasTrouble = Boolean(error);
  if (!error) {
    delete notice.dataset.text;
    notice.replaceChildren();
    return;
  }
  const since = data.heardAt === null ? "" : ` What you see is from ${clockTime(performance.now() - data.heardAt)}.`;
  const text = `${sentence(error.message)}${since} Trying again…`;
  if (notice.dataset.text === text) return;
  notice.dataset.text = text;
  const isElsewhere = (member) => member.id !== data.ownId && /^https?:\/\//.test(member.url ?? "");
  const others = error.status === 0 ? (data.cluster?.members ?? []).filter(isElsewhere) : [];
  const links = others.map((member) => h("a", { href: `${member.url}/${location.hash}` }, `member ${member.id}`));
  notice.replaceChildren(text, ...links.flatMap((link, index) => [index ? ", " : " Other controllers: ", link]));
}

async function keepLooking() {
  const own = run;
  while (own === run) {
    const began = performance.now();
    isWoken = false;
    let trouble = null;
    try {
      await load();
    } catch (error) {
      if (!(error instanceof Refused)) console.error(error);
      trouble = error;
    }
    // A poll from before a sign-out must not clear the sign-in form, or the next access token.
    if (own !== run) return undefined;
    if (trouble?.status === 401) return signIn(trouble.message);
    if (access.isUnknown && !trouble) return start();
    showTrouble(trouble);
    draw();
    const tookMs = performance.now() - began;
    const waitMs = trouble ? TROUBLE_LOOK_MS : Math.min(Math.max(LOOK_MS, tookMs / LOOK_SHARE), LOOK_MS_MAX);
    if (isWoken) continue;
    await new Promise((resolve) => {
      const timer = setTimeout(resolve, waitMs);
      endWait = () => {
        clearTimeout(timer);
        resolve();
      };
    });
    // A page that no one sees asks nothing.
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
  return undefined;
}

/** Leases pass also between two answers. */
function tick() {
  if (document.hidden || !data.cluster || !access) return;
  views[route.view].listing?.refresh();
  details?.draw();
  if (data.heardAt === null) return;
  if (at("notice").hidden) setState(at("fresh"), "fresh good", "live");
  else setState(at("fresh"), "fresh late", `from ${clockTime(performance.now() - data.heardAt)}`);
}

function signIn(message = "") {
  run += 1;
  access = null;
  closeDetails();
  setToken("");
  // The next access token may see less.
  for (const [view] of VIEWS) data[view] = null;
  data.health = null;
  data.heardAt = null;
  at("fresh").replaceChildren();
  at("who").replaceChildren();
  at("views").replaceChildren();
  showTrouble(null);
  at("main").replaceChildren(signInForm(message && sentence(message)));
  at("main").querySelector("input").focus();
}

function showWho() {
  const place = access.namespace === undefined ? "" : ` in ${clean(access.namespace) || "the empty namespace"}`;
  const name = access.name ? `${clean(access.name)} · ${access.role}${place}` : access.auth === "none" ? "no sign-in needed" : "";
  at("who").replaceChildren(
    h("span", {}, name),
    ...(token ? [h("button", { type: "button", onclick: () => signIn() }, "Sign out")] : []),
  );
  at("views").replaceChildren(
    ...VIEWS.map(([view, title, kind]) => h("a", { href: `#/${view}`, "data-view": view, class: kind }, title)),
  );
}

/** Finds out what the caller may do, and begins. */
async function start() {
  run += 1;
  const own = run;
  const had = token !== "";
  for (;;) {
    try {
      access = await read("/ctrl/access");
      break;
    } catch (error) {
      if (own !== run) return;
      if (error.status === 401) {
        signIn(had ? error.message : "");
        return;
      }
      // A controller that is no member yet says here what it waits for.
      showTrouble(error);
      // While no one leads, access tokens can't be checked, and a controller answers only about its cluster.
      if (await read("/ctrl/cluster?consistency=local").catch(() => null)) {
        access = { isUnknown: true };
        break;
      }
      await pause(TROUBLE_LOOK_MS);
    }
  }
  // The form was submitted again meanwhile, and that start builds the views.
  if (own !== run) return;
  views = {
    overview: new Overview(),
    keys: new KeysView(),
    backends: backendView(),
    drones: droneView(),
    templates: templateView(),
    kept: keptView(),
    files: new FilesView(),
    certificates: certificateView(),
  };
  showWho();
  showRoute();
  keepLooking();
}

// Its address would be taken for that of a view.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  at("main").focus();
});
addEventListener("hashchange", () => access && showRoute());
addEventListener("keydown", (event) => {
  const isTyping = event.target.closest?.("input, textarea, select, dialog");
  if (event.key !== "/" || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const search = views[route.view]?.listing?.search;
  if (search) {
    event.preventDefault();
    search.focus();
  }
});
setInterval(tick, 500);
start();
