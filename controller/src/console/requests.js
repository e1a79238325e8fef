// Requests to the controller that served this page. Its own origin is the only one that a page may ask.

const TOKEN_ITEM = "holdfast-token";
/** How long a read may take, in milliseconds: longer than the controller takes to say that there is no leader. */
const READ_MS_MAX = 8000;
/** How long an action is tried again while there is no leader, in milliseconds. */
const ACTION_MS_MAX = 60000;
const RETRY_MS = 500;
/** Rows that a request asks for, the most that a controller gives. */
const ROWS_PER_REQUEST = 1000;

// This tab's own, and gone when it is closed.
let token = sessionStorage.getItem(TOKEN_ITEM) ?? "";

function setToken(secret) {
  token = secret;
  if (secret) sessionStorage.setItem(TOKEN_ITEM, secret);
  else sessionStorage.removeItem(TOKEN_ITEM);
}

/** A request that the controller refused, or did not answer. Then `status` is 0. */
class Refused extends Error {
  constructor(status, code, message) {
    super(message);
    this.status = status;
    this.code = code;
  }

  /** Whether the same request may succeed in a moment. */
  get passes() {
    return this.status === 0 || ["NoLeader", "OutcomeUnknown", "Overloaded"].includes(this.code);
  }
}

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

function newId() {
  // `randomUUID` is missing on pages that came without TLS.
  const random = crypto.getRandomValues(new Uint8Array(16));
  return Array.from(random, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

async function send(path, { method = "GET", body, headers = {}, signal } = {}) {
  const sent = { ...headers };
  if (token) sent.authorization = `Bearer ${token}`;
  if (body !== undefined) sent["content-type"] = "application/json";
  let answer;
  try {
    answer = await fetch(path, {
      method,
      signal,
      headers: sent,
      cache: "no-store",
      credentials: "same-origin",
      body: body === undefined ? undefined : JSON.stringify(body),
    });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Refused(0, "Unreachable", "this controller does not respond");
  }
  if (answer.ok) return answer;
  const refusal = await answer.json().catch(() => ({}));
  const message = clean(refusal.message ?? `the controller responded with ${answer.status}`);
  throw new Refused(answer.status, refusal.code ?? refusal.kind ?? "Other", message);
}

async function json(answer) {
  try {
    return await answer.json();
  } catch {
    throw new Refused(0, "Unreachable", "the response from this controller was interrupted");
  }
}

async function read(path, msMax = READ_MS_MAX) {
  const own = token;
  const body = await json(await send(path, { signal: AbortSignal.timeout(msMax) }));
  // The next access token may see less, so a response that arrives after a sign-out must not reach the page.
  if (own !== token) throw new Refused(0, "SignedOut", "the access token has changed");
  return body;
}

/**
 * Changes something. While there is no leader it is tried again; its key makes sure that it is done once. A change of several
 * steps, which no key covers, is not `isRepeatable` after an attempt that may have taken effect.
 */
async function act(path, body, { waits = () => {}, isRepeatable = true } = {}) {
  const headers = { "idempotency-key": newId() };
  const until = performance.now() + ACTION_MS_MAX;
  for (;;) {
    try {
      return await json(await send(path, { method: "POST", body, headers, signal: AbortSignal.timeout(ACTION_MS_MAX) }));
    } catch (error) {
      if (!isRepeatable && (error.status === 0 || error.code === "OutcomeUnknown")) {
        throw new Error(`It may or may not have been done, so check before you try again: ${error.message}`);
      }
      if (!(error instanceof Refused && error.passes) || performance.now() > until) throw error;
      waits(error.message);
      await pause(RETRY_MS);
    }
  }
}

/** All rows of a listing up to `most`, with a call of `grown` after each request. */
async function list(path, field, most, grown = () => {}) {
  const rows = [];
  let cursor = "";
  do {
    const page = await read(`${path}?limit=${ROWS_PER_REQUEST}${cursor && `&cursor=${encodeURIComponent(cursor)}`}`);
    rows.push(...page[field]);
    cursor = page.next_cursor ?? "";
    grown(rows);
  } while (cursor && rows.length < most);
  return { rows, isWhole: !cursor };
}

/** The text of a stream as it comes. An EventSource could not send the access token. */
async function* follow(path, { signal, headers }) {
  const answer = await send(path, { signal, headers });
  if (!answer.body) return;
  const decoder = new TextDecoder();
  for (const reader = answer.body.getReader(); ; ) {
    const { done, value } = await reader.read();
    if (done) return;
    yield decoder.decode(value, { stream: true });
  }
}

/** The events of a stream: id and JSON. */
async function* events(path, options) {
  let rest = "";
  for await (const text of follow(path, options)) {
    const blocks = (rest + text).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const field = (name) =>
        block
          .split("\n")
          .find((line) => line.startsWith(`${name}:`))
          ?.slice(name.length + 1)
          .trim();
      if (field("data")) yield { id: field("id"), data: JSON.parse(field("data")) };
    }
  }
}
