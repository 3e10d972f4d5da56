// Entry point of the console: starts its parts, connects to the node as a client, and shows the state of that connection.

import { connect } from "/multibeam.min.js";
import { problemItem } from "./alerts.js";
import { startCharts } from "./charts.js";
import { startConnections } from "./connections.js";
import { show, state } from "./dom.js";
import { startFeed, useFeedClient } from "./feed.js";
import { startFlame } from "./flame.js";
import { startGroups } from "./groups.js";
import { startSessions } from "./sessions.js";
import { startMessages, useClient } from "./messages.js";
import { watchStatus } from "./status.js";
import { askForToken, onToken, token } from "./token.js";
import { startTopics } from "./topics.js";
import { startUserSearch } from "./user.js";
import { openView, startViews } from "./views.js";

/** Tone and label of each state of the client. */
const STATES = {
  connecting: ["warn", "Connecting to"],
  connected: ["good", "Connected to"],
  stale: ["warn", "Connected to isolated node"],
  waiting: ["bad", "Disconnected"],
  closed: ["bad", "Refused"],
};

const url = new URL((await (await fetch("/page/settings.json")).json()).url);
// The node listens on all addresses.
if (["0.0.0.0", "[::]"].includes(url.hostname)) url.hostname = location.hostname;

let client;
replaceClient();
watchStatus();
startMessages(url);
startFeed();
startCharts();
startTopics();
startConnections();
startGroups();
startSessions();
startFlame();
startUserSearch();
startViews();
onToken(() => {
  replaceClient();
  openView();
});

/** A new token may be of another subject, so it needs a new connection. */
function replaceClient() {
  client?.close();
  const next = (client = connect(url.href, { agent: "multibeam-page", token }));
  next.addEventListener("status", ({ status }) => next === client && showConnection(status));
  showConnection(next.status);
  useClient(next);
  useFeedClient(next);
}

function showConnection({ state: name, server, failuresInRow, lastError }) {
  const [tone, label] = STATES[name];
  show("connection", state(tone, server && tone !== "bad" ? `${label} ${url.protocol}//${server}` : label));

  // The page closes only clients that it has replaced, so the node has refused the token.
  if (name === "closed") askForToken("connection", `Messages: ${lastError.message}`);
  if (!failuresInRow || !["connecting", "waiting"].includes(name)) return show("connection-problems");
  const title = `This page can't connect: ${lastError?.message}`.replace(/[^.?]$/, "$&.");
  // Browsers do not tell a page why a WebSocket failed.
  const trust = url.protocol === "wss:" ? ", and that it trusts the certificate of the node" : "";
  const remedy = `Check that your browser can reach \`${url.host}\`${trust}.`;
  show("connection-problems", problemItem({ tone: "bad", title, remedy }));
}
