// Entry point of the page: connects to the node and shows the state of that connection.

import { connect } from "/multibeam.min.js";
import { showMembers, startConsole, useConsoleClient } from "./console.js";
import { byId, element, show } from "./dom.js";
import { startMessages, useClient } from "./messages.js";
import { watchStatus } from "./status.js";
import { askForToken, onToken, token } from "./token.js";

/** Tone and label of each state of the client. */
const STATES = {
  connecting: ["warn", "Connecting to"],
  connected: ["good", "Connected to"],
  stale: ["warn", "Connected to isolated node"],
  waiting: ["bad", "Disconnected"],
  closed: ["bad", "Refused"],
};

watchStatus(showMembers);

const url = new URL((await (await fetch("/page/settings.json")).json()).url);
// The node listens on all addresses.
if (["0.0.0.0", "[::]"].includes(url.hostname)) url.hostname = location.hostname;

let client;
replaceClient();
startMessages();
startConsole();
onToken(replaceClient);

/** A new token may be of another subject, so it needs a new connection. */
function replaceClient() {
  client?.close();
  const next = (client = connect(url.href, { agent: "multibeam-page", token }));
  next.addEventListener("status", ({ status }) => next === client && showConnection(status));
  showConnection(next.status);
  useClient(next);
  useConsoleClient(next);
}

function showConnection({ state, server, failuresInRow, lastError }) {
  const [tone, label] = STATES[state];
  byId("connection").className = tone;
  show("connection", server && tone !== "bad" ? `${label} ${url.protocol}//${server}` : label);

  // The page closes only clients that it has replaced, so the node has refused the token.
  if (state === "closed") askForToken("connection", `Messages: ${lastError.message}`);
  if (!failuresInRow || !["connecting", "waiting"].includes(state)) return show("connection-problems");
  // Browsers do not tell a page why a WebSocket failed.
  const hint = url.protocol === "wss:" ? " The browser must trust the certificate of the node." : "";
  const sentence = `This page can't connect: ${lastError?.message}`.replace(/[^.?]$/, "$&.");
  show("connection-problems", element("li", "bad", sentence + hint));
}
