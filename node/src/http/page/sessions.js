// The view of the persistent MQTT sessions.
//
// The list does not refresh by itself, because each request looks at all sessions of the cluster.

import { get, load, remove } from "./api.js";
import { byId, code, element, empty, note, state, table } from "./dom.js";
import { counted, duration, number } from "./format.js";
import { nameOf, silentNote } from "./nodes.js";
import { bindForm, link, openView } from "./views.js";

/** The subscriptions are listed if the search finds at most this many sessions. */
const DETAILED_MAX = 3;

const SESSION_COLUMNS = [
  ["Session", ({ name, id }) => link("sessions", { prefix: id }, name)],
  ["State", stateOf],
  ["Subscriptions", ({ subscriptions }) => number(subscriptions.length), "number optional"],
  ["Unread", unreadOf, "number"],
  ["In flight", (session) => number(session.in_flight), "number optional"],
  ["", deleteButton],
];

const SUBSCRIPTION_COLUMNS = [
  ["Session", ({ name }) => name, "optional"],
  ["Subscription", ({ filter }) => code(filter)],
  ["QoS", ({ qos }) => number(qos), "number"],
  ["Unread", unreadOf, "number"],
];

export function startSessions() {
  bindForm("sessions", (filter) =>
    load("session-list", async () => describe(await get("/sessions", filter))),
  );
  byId("session-list").addEventListener("click", ({ target }) => {
    if (target.matches("button")) deleteSession(target.dataset);
  });
}

function describe(answer) {
  const { sessions, count } = answer;
  if (!count) {
    const text =
      "A client gets one if it connects without a clean session, as `mosquitto_sub -c -i NAME` does.";
    return [empty("No persistent sessions found", text), silentNote(answer)];
  }
  const subscriptions = sessions.flatMap(({ name, subscriptions }) =>
    subscriptions.map((it) => ({ name, ...it })),
  );
  return [
    table(sessions, SESSION_COLUMNS),
    count <= DETAILED_MAX && subscriptions.length > 0 && table(subscriptions, SUBSCRIPTION_COLUMNS),
    count > sessions.length && note(`Showing the first ${sessions.length} of ${counted(count, "session")}.`),
    silentNote(answer),
  ];
}

function stateOf({ node, expires_in_s: seconds }) {
  if (node) return state("good", `connected to ${nameOf(node)}`);
  return state("neutral", seconds === null ? "offline" : `offline, ends in ${duration(seconds * 1000)}`);
}

function unreadOf({ unread, unread_is_upper_bound: isUpperBound }) {
  return (isUpperBound ? "at most " : "") + number(unread);
}

function deleteButton({ name, id }) {
  const button = element("button", "quiet", "Delete");
  button.ariaLabel = `Delete the session ${name}`;
  Object.assign(button.dataset, { name, id });
  return button;
}

async function deleteSession({ name, id }) {
  if (!confirm(`Delete the session ${name}? Its client will not get the messages that it has not read.`))
    return;
  await remove("/sessions", { session: id }).catch((error) => alert(error.message));
  openView();
}
