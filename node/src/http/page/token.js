// The form for a token. It is shown while the node refuses the connection or the status requests.
//
// The token stays in the memory of this page, and is not stored. The link that a node prints at its start has one in
// its fragment, which is removed from the address at once.

import { byId, element, show } from "./dom.js";

/** The token that was entered last. */
export let token = location.hash.match(/^#token=(.+)/)?.[1];
if (token) history.replaceState(null, "", location.pathname);

/** Why a token is needed, by the part of the page that needs it. */
const reasons = new Map();

/** Calls `handle` after each new token. */
export function onToken(handle) {
  byId("token-form").addEventListener("submit", (event) => {
    event.preventDefault();
    token = byId("token").value.trim();
    event.target.reset();
    reasons.clear();
    byId("access").hidden = true;
    /** @type {HTMLElement} */ (document.querySelector("nav a")).focus();
    handle();
  });
}

export function askForToken(part, reason) {
  reasons.set(part, reason);
  // A token that is refused for the connection is usually refused for the status too, for the same reason.
  show("token-reasons", element("li", "", reasons.get("connection") ?? reason));
  byId("access").hidden = false;
  // The focus stays in a field that the user may be typing in.
  if (!(/** @type {HTMLInputElement} */ (document.activeElement).value)) byId("token").focus();
}

export const waitsForToken = (part) => reasons.has(part);
