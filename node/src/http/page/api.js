// Requests to the admin server, with the token that the user has entered.

import { byId, empty, show } from "./dom.js";
import { askForToken, token, waitsForToken } from "./token.js";

/** A request waits up to 2 s for a node that does not answer, and some ask the nodes twice. */
const TIMEOUT_MS = 10_000;

/** The admin server needs a token, or does not accept the current one. */
export class Refused extends Error {}

/** Returns the JSON of an endpoint. Empty parameters are left out. */
export const get = (path, parameters = {}, timeoutMs = TIMEOUT_MS) =>
  request("GET", path, parameters, timeoutMs);

/** Deletes something, which needs the right `manage admin`. The server accepts commands only as JSON. */
export const remove = (path, parameters) => request("DELETE", path, parameters, TIMEOUT_MS);

async function request(method, path, parameters, timeoutMs) {
  if (waitsForToken("status")) throw new Refused("Enter a token first.");
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value !== ""));
  const [tokenSent, signal] = [token, AbortSignal.timeout(timeoutMs)];
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  if (method !== "GET") headers["content-type"] = "application/json";
  const response = await fetch(query.size ? `${path}?${query}` : path, { method, headers, signal });
  const body = await response.json();
  // A token that may not delete is still good for everything else.
  if (response.status === 401 || (response.status === 403 && method === "GET")) {
    if (tokenSent === token) askForToken("status", `Status: ${body.error}`);
    throw new Refused(body.error);
  }
  // The status code is not checked, because `/readyz` answers 503 with an ordinary body.
  if (body.error) throw new Error(body.error);
  return body;
}

/** Calls `update` again and again, with a pause between the calls, while the page is visible. */
export async function poll(pauseMs, update) {
  for (; ; await new Promise((resolve) => setTimeout(resolve, pauseMs))) {
    if (!document.hidden) await update();
  }
}

/** The newest call of `load` for each element, so that a late answer does not replace a newer one. */
const loading = new Map();

/** Fills an element with what `render` resolves to, or with the reason why that failed. */
export async function load(id, render) {
  loading.set(id, render);
  byId(id).ariaBusy = "true";
  const content = await render().catch((error) => empty("This could not be loaded", error.message));
  if (loading.get(id) !== render) return;
  byId(id).ariaBusy = "false";
  show(id, ...[content].flat());
}
