/** The defaults that a client takes from the variables of the CLI. An empty variable counts as unset. */

import { readFileSync } from "node:fs";

import { splitUrl } from "./controllers.js";
import { TokenFile } from "./token-file.js";

/** @returns {string} */
export function defaultUrls() {
  return process.env.HOLDFAST_CONTROLLER || "http://127.0.0.1:7101";
}

/**
 * An option wins over both variables, and `HOLDFAST_TOKEN_FILE` over `HOLDFAST_TOKEN`.
 *
 * @param {{ token?: string, tokenFile?: string }} options
 * @returns {{ token?: string, file?: TokenFile }}
 */
export function chooseToken({ token, tokenFile }) {
  if (token != null && tokenFile != null) throw new TypeError("give either token or tokenFile, not both");
  if (token !== undefined && tokenFile == null) return { token };
  const path = tokenFile ?? (process.env.HOLDFAST_TOKEN_FILE || undefined);
  if (path === undefined) return { token: process.env.HOLDFAST_TOKEN };
  const file = new TokenFile(path);
  return { token: file.read(), file };
}

/**
 * @param {string[]} urls The controllers that the client was given.
 * @returns {string | string[] | undefined} The certificates in the file that `HOLDFAST_CA` names.
 */
export function defaultCa(urls) {
  const path = process.env.HOLDFAST_CA;
  if (!path) return undefined;
  try {
    const pem = readFileSync(path, "utf8");
    // Given an empty text, Node would trust its own list of CAs.
    if (!pem.includes("-----BEGIN CERTIFICATE-----")) throw new Error(`${path} has no certificate`);
    return pem;
  } catch (cause) {
    // The variable may be meant for another program, so a client without TLS goes on, and trusts no CA.
    if (urls.every((text) => splitUrl(text).url.startsWith("http:"))) return [];
    const { message } = /** @type {Error} */ (cause);
    throw new TypeError(`HOLDFAST_CA must name a PEM file with the controllers' CA: ${message}`, { cause });
  }
}
