// The certificates that the cluster has ordered, or that an operator has installed.

/// <reference path="elements.js" />
/// <reference path="text.js" />
/// <reference path="listing.js" />
/// <reference path="views.js" />
/* global ListView, Listing, ago, byNumber, byText, duration, h, setState, setText, textColumn */

/**
 * @typedef {{name: string, source: string, state: string, expires_at?: number, next_attempt_at?: number,
 *   reason?: string}} Certificate
 */

/** @type {Record<string, string>} */
const CERTIFICATE_TONES = { valid: "good", pending: "busy" };

/**
 * @param {string} name
 * @param {string} kind
 * @param {"expires_at" | "next_attempt_at"} field
 * @param {(agoMs: number) => string} past
 */
const certificateTimeColumn = (name, kind, field, past) => ({
  name,
  kind,
  order: byNumber((/** @type {Certificate} */ row) => row[field] ?? Number.MAX_VALUE),
  set: (/** @type {HTMLElement} */ cell, /** @type {Certificate} */ row) => {
    const atMs = row[field];
    cell.title = atMs === undefined ? "" : new Date(atMs).toISOString();
    if (atMs === undefined) setText(cell, "");
    else setText(cell, atMs > Date.now() ? `in ${duration(atMs - Date.now())}` : past(Date.now() - atMs));
  },
});

// The linter sees this file alone, without main.js.
// eslint-disable-next-line no-unused-vars
const certificateView = () =>
  new ListView({
    path: "/ctrl/certificates",
    field: "certificates",
    listing: new Listing({
      noun: "certificate",
      id: (/** @type {Certificate} */ row) => row.name,
      words: (/** @type {Certificate} */ row) => `${row.name} ${row.state} ${row.reason ?? ""}`,
      filters: [
        { name: "All", keeps: () => true },
        { name: "Need attention", keeps: (/** @type {Certificate} */ row) => row.state !== "valid" },
      ],
      link: undefined,
      empty: "No certificates are ordered or installed: see holdfast hosts acme --help.",
      columns: [
        textColumn("Name", "title", (/** @type {any} */ row) => row.name),
        {
          name: "State",
          kind: "status",
          order: byText((/** @type {Certificate} */ row) => row.state),
          set: (/** @type {HTMLElement} */ cell, /** @type {Certificate} */ { state }) => {
            if (!cell.firstChild) cell.append(h("span"));
            setState(cell.firstChild, CERTIFICATE_TONES[state] ?? "bad", state);
          },
        },
        textColumn("Source", "source extra", (/** @type {any} */ row) => row.source),
        certificateTimeColumn("Expires", "when expiry", "expires_at", ago),
        certificateTimeColumn("Next order", "when extra", "next_attempt_at", () => "due"),
        textColumn("Reason", "reason", (/** @type {any} */ row) => row.reason),
      ],
    }),
  });
