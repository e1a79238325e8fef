// The page of docs/guides/embedding.md. With a bundler, import from "holdfast-client/browser".
import { KeyUrl, KeyUrlError } from "../../controller/client/js/src/browser.js";

const RECONNECT_AFTER_MS = 1000;
const [status] = document.getElementsByTagName("p");
const [notes] = document.getElementsByTagName("pre");
const [input] = document.getElementsByTagName("input");
const [output] = document.getElementsByTagName("output");
const [frame] = document.getElementsByTagName("iframe");

class Removed extends Error {}

/** @returns {Promise<string>} */
async function freshUrl() {
  const response = await fetch(`/key-url${location.search}`, { method: "POST" });
  if (response.status === 403) throw new Removed();
  if (!response.ok) throw new Error(`the web tier responded with ${response.status}`);
  return (await response.json()).key_url;
}

/**
 * Shows every change until the WebSocket closes.
 * @param {KeyUrl} key
 */
async function follow(key) {
  const socket = new WebSocket(await key.webSocketUrl("/changes"));
  const show = async () => {
    notes.textContent = (await (await key.fetch("/notes")).json()).join("\n");
    frame.src = await key.frameUrl("/");
    if (socket.readyState === WebSocket.OPEN) status.textContent = "Connected.";
  };
  // One at a time, so that an older list cannot replace a newer one.
  let shown = Promise.resolve();
  socket.onmessage = () => (shown = shown.then(show).catch(() => socket.close()));
  await new Promise((resolve) => (socket.onclose = resolve));
}

/**
 * @param {KeyUrl} key
 * @param {SubmitEvent} event
 */
async function add(key, event) {
  event.preventDefault();
  output.value = "Saving…";
  try {
    const response = await key.fetch("/notes", { method: "POST", body: input.value });
    output.value = response.ok ? "Saved." : "Not saved.";
    if (response.ok) input.value = "";
  } catch (error) {
    output.value = error instanceof KeyUrlError && !error.maybeSent ? "Not saved." : "It may not have been saved.";
  }
}

for (;;) {
  try {
    // A browser does not tell why a WebSocket has closed, so each attempt asks whether the user is still a member.
    const key = new KeyUrl(await freshUrl(), { renew: freshUrl });
    document.forms[0].onsubmit = (event) => add(key, event);
    await follow(key);
  } catch (error) {
    if (error instanceof Removed) break;
    console.warn(error);
  }
  status.textContent = "Reconnecting…";
  await new Promise((resolve) => setTimeout(resolve, RECONNECT_AFTER_MS * (0.5 + Math.random())));
}
document.body.textContent = "You are not a member of this board.";
