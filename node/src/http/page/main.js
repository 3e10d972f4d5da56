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

const settings = await (await fetch("/page/settings.json")).json();
const url = new URL(settings.url);
// The node listens on all addresses.
if (["0.0.0.0", "[::]"].includes(url.hostname)) url.hostname = location.hostname;

const NEEDS_TOKEN = "This node needs a token.";

let client;
if (settings.needs_token && !token) askForToken("status", NEEDS_TOKEN);
replaceClient();
watchStatus();
startMessages(url, settings.example_filter);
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
  // The node would refuse it and log a warning. A client that is closed at once does not connect.
  if (settings.needs_login || (settings.needs_token && !token)) next.close();
  next.addEventListener("status", ({ status }) => next === client && showConnection(status));
  showConnection(next.status);
  useClient(next);
  useFeedClient(next);
}

/** @param {import("/multibeam.min.js").Status} status */
function showConnection({ state: name, server, failuresInRow, lastError }) {
  if (settings.needs_login) return show("connection", state("neutral", "Live messages need auth.keys"));
  if (name === "closed" && !lastError) return show("connection", state("neutral", "Not connected"));
  const [tone, label] = STATES[name];
  show("connection", state(tone, server && tone !== "bad" ? `${label} ${url.protocol}//${server}` : label));

  // The node has refused the token.
  if (name === "closed") askForToken("connection", `Messages: ${lastError.message}`);
  if (!failuresInRow || !["connecting", "waiting"].includes(name)) return show("connection-problems");
  const title = `This page can't connect: ${lastError?.message}`.replace(/[^.?]$/, "$&.");
  // Browsers do not tell a page why a WebSocket failed.
  const trust = url.protocol === "wss:" ? ", and that it trusts the certificate of the node" : "";
  const remedy = `Check that your browser can reach \`${url.host}\`${trust}.`;
  show("connection-problems", problemItem({ tone: "bad", title, remedy }));
}
