// Exchanges the token in this page's URL for the cookie, and continues to the application.
export {};

const POLL_MS = 1000;
const WORKER_TIMEOUT_MS = 5000;
// So many visits to this page within this time are taken for a loop.
const LOOP_VISITS = 5;
const LOOP_MS = 10000;
const form = document.forms[0];
const button = /** @type {HTMLButtonElement} */ (form.querySelector("button"));
const note = /** @type {HTMLElement} */ (document.getElementById("note"));
const pairs = location.search ? location.search.slice(1).split("&") : [];
const token = pairs.find((pair) => pair.startsWith("holdfast-token="));
const rest = pairs.filter((pair) => !pair.startsWith("holdfast-token="));
const path = location.origin + location.pathname;
const target = path + (rest.length > 0 ? `?${rest.join("&")}` : "") + location.hash;

/** @param {number} ms @returns {Promise<undefined>} */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Whether such a cookie can be stored here. A cross-site frame can store only a partitioned one.
 * @param {string} jar
 */
function canStore(jar) {
  const cookie = `__Host-holdfast-page=${jar}`;
  document.cookie = `${cookie}; Max-Age=5; Path=/; Secure; SameSite=${jar === "lax" ? "Lax" : "None; Partitioned"}`;
  return document.cookie.includes(cookie);
}

/**
 * Asks for the cookie. Returns false if another user was here last.
 * @param {string} query
 */
async function logIn(query) {
  const response = await fetch(`/?${token}&${query}`, { method: "POST" });
  if (response.status === 409 && !response.headers.has("x-holdfast-error")) return false;
  if (!response.ok) throw new Error((await response.text()).trim());
  return true;
}

/** Whether the application is open in another tab or frame. Only a service worker can tell; this one controls no page. */
async function isOpenElsewhere() {
  const script = "/?holdfast-script=tabs";
  const registration = await navigator.serviceWorker.register(script, { scope: `${script}-${Math.random()}` });
  const { port1, port2 } = new MessageChannel();
  /** @type {Promise<string[]>} */
  const urls = new Promise((resolve) => (port1.onmessage = (event) => resolve(event.data)));
  const worker = registration.installing || registration.waiting || registration.active;
  if (worker) worker.postMessage(null, [port2]);
  const open = await Promise.race([urls, sleep(WORKER_TIMEOUT_MS)]);
  await registration.unregister();
  return open && open.some((url) => !/[?&]holdfast-(token=|logout)/.test(url));
}

function leave() {
  // Going to the current URL would only scroll to its fragment, and a reload would repeat the first request's headers.
  history.replaceState(null, "", `${path}?holdfast-cookie`);
  location.replace(target);
}

/** Continues with the cookie that is there already, but not in a loop if a service worker keeps serving this page. */
function resume() {
  const earlier = (sessionStorage.getItem("holdfast-visits") || "").split(",").map(Number);
  const visits = [...earlier.filter((at) => Date.now() - at < LOOP_MS), Date.now()];
  sessionStorage.setItem("holdfast-visits", visits.join(","));
  const isLoop = visits.length >= LOOP_VISITS;
  form.addEventListener("submit", leave);
  button.disabled = !isLoop;
  if (!isLoop) leave();
}

async function main() {
  button.disabled = true;
  form.addEventListener("submit", (event) => event.preventDefault());
  const jar = ["lax", "partitioned"].find(canStore);
  if (!jar) throw new Error("no cookie");
  if (!token) return resume();
  let hasAgreed = false;
  const asks = "asks" in form.dataset && top === self;
  while (!(await logIn(`holdfast-cookie=${jar}`))) {
    const isOpen = await isOpenElsewhere().catch(() => undefined);
    const maySwitch = hasAgreed ? !isOpen : isOpen === false && !asks;
    if (maySwitch && (await logIn(`holdfast-cookie=${jar}&holdfast-switch`))) break;
    button.disabled = isOpen === true;
    if (isOpen === undefined) {
      note.textContent = "Any other open tab of this session will continue as the new user, so close those first.";
    } else {
      note.textContent = isOpen ? "Close this session's other tabs and frames to continue." : "";
    }
    await Promise.race([sleep(POLL_MS), new Promise((resolve) => (form.onsubmit = () => resolve((hasAgreed = true))))]);
  }
  leave();
}

main().catch((/** @type {Error} */ error) => {
  button.disabled = true;
  note.textContent =
    error.message === "no cookie" || error.name === "SecurityError"
      ? "This browser does not let this page store its cookie. Allow cookies, or open it in a tab of its own."
      : `That did not work: ${error.message}. Reload the page to try again.`;
});
