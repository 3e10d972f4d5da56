// Entry point of the page: connects to the node and shows the state of that connection.

import { connect } from "/multibeam.min.js";
import { byId, element, show } from "./dom.js";
import { startMessages } from "./messages.js";
import { watchStatus } from "./status.js";

/** Tone and label of each state of the client. */
const STATES = {
  connecting: ["warn", "Connecting to"],
  connected: ["good", "Connected to"],
  stale: ["warn", "Connected to isolated node"],
  waiting: ["bad", "Disconnected"],
  closed: ["bad", "Closed"],
};

watchStatus();

const url = new URL((await (await fetch("/page/settings.json")).json()).url);
// The node listens on all addresses.
if (["0.0.0.0", "[::]"].includes(url.hostname)) url.hostname = location.hostname;

const client = connect(url.href, { agent: "multibeam-page" });
client.addEventListener("status", ({ status }) => showConnection(status));
showConnection(client.status);
startMessages(client);

function showConnection({ state, server, failuresInRow, lastError }) {
  const [tone, label] = STATES[state];
  byId("connection").className = tone;
  show("connection", server && tone !== "bad" ? `${label} ${url.protocol}//${server}` : label);

  if (!failuresInRow || state === "connected" || state === "stale") return show("connection-problems");
  // Browsers do not tell a page why a WebSocket failed.
  const hint = url.protocol === "wss:" ? " The browser must trust the certificate of the node." : "";
  show("connection-problems", element("li", "bad", `This page can't connect: ${lastError?.message}.${hint}`));
}
