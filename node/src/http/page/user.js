// The search for a user: its connections on all nodes, and what happened to the last messages of a topic, as in `multibeam why`.

import { get, load } from "./api.js";
import { byId, code, element, empty, note, onSubmit, show, state, table } from "./dom.js";
import { ago } from "./format.js";
import { nameOf, silentNote } from "./nodes.js";
import { noticesNote } from "./topics.js";
import { currentView, goTo, link, onView } from "./views.js";

/** The tone and the heading of each verdict. The node describes it in a sentence. */
const VERDICTS = {
  acknowledged: ["good", "Delivered"],
  sent: ["good", "Sent"],
  in_flight: ["good", "Sent"],
  conflated: ["neutral", "Replaced"],
  waiting: ["warn", "Waiting"],
  waiting_in_session: ["warn", "Waiting"],
  waiting_for_credit: ["warn", "Waiting"],
  unacknowledged: ["warn", "Not confirmed"],
  gap: ["bad", "Missed"],
  no_right: ["bad", "Not sent"],
  not_connected: ["bad", "Not sent"],
  not_subscribed: ["bad", "Not sent"],
};

/** A link to the view of a user, or of a client or address without a token. */
export function userLink({ sub, client, address }) {
  const name = sub ?? client ?? address;
  return link("user", { client: name }, code(name));
}

export function startUserSearch() {
  onSubmit("search-form", ({ client }) => goTo("user", { client: client.value.trim() }));
  onSubmit("why-form", ({ topic }) =>
    goTo("user", { ...currentView().parameters, topic: topic.value.trim() }),
  );
  onView("user", showUser);
  addEventListener("keydown", (event) => {
    if (event.key !== "/" || /** @type {Element} */ (event.target).matches("input, select")) return;
    event.preventDefault();
    byId("search-form").elements.client.select();
  });
}

function showUser({ client = "", topic }) {
  show("user-title", "User ", code(client));
  const found = get("/subscriptions", { client });
  load("user-connections", async () => describeConnections(await found, client));
  byId("why-form").elements.topic.value = topic ?? "";
  load("why", async () => {
    topic ??= firstTopic(await found);
    if (!topic) return empty("Enter a topic", "This also works for a user who has disconnected recently.");
    byId("why-form").elements.topic.value ||= topic;
    return describeWhy(await get("/why", { client, topic }));
  });
}

const isFilter = (name) => /[*>]/.test(name);

const firstTopic = ({ connections }) =>
  connections
    .flatMap(({ subscriptions }) => subscriptions)
    .find((name) => !isFilter(name) && !name.startsWith("$"));

function describeConnections(answer, client) {
  const chip = (name) => (isFilter(name) ? code(name) : link("user", { client, topic: name }, code(name)));
  const subscriptions = ({ subscriptions: names, truncated }) =>
    names.length ? element("div", "chips", ...names.map(chip), truncated && "…") : "none";
  const list = table(answer.connections, [
    ["Client ID", (row) => code(row.client)],
    ["Address", (row) => code(row.address), "optional"],
    ["Node", (row) => code(nameOf(row.node)), "optional"],
    ["Subscriptions", subscriptions, "wide"],
  ]);
  const none = empty(
    "Not connected",
    "Search for the exact subject of the user’s token, for a client ID, or for an IP address.",
  );
  return [
    answer.connections.length ? list : none,
    noticesNote(answer.connections.flatMap((row) => row.subscriptions)),
    answer.truncated &&
      note(
        `Showing the first ${answer.connections.length} connections. Search for a client ID to see another one.`,
      ),
    silentNote(answer),
  ];
}

function describeWhy(answer) {
  const { topic, messages, connections } = answer;
  if (!messages.length) {
    const text = "No node has a recent message of this topic in memory. Its history may have older ones.";
    return [
      empty(`There are no recent messages in ${topic}`, text),
      answer.hint && note(answer.hint),
      silentNote(answer),
    ];
  }
  const list = table(messages.toReversed(), [
    [
      "Position",
      ({ from, position }) => code(from ? `after ${from} up to ${position}` : position),
      "optional",
    ],
    ["Published", ({ age_ms }) => ago(age_ms)],
    ["Result", ({ verdict }) => state(...(VERDICTS[verdict] ?? ["neutral", "Unknown"]))],
    ["Explanation", ({ description }) => description, "wide"],
    [
      "Client ID",
      ({ connection }) => (connection === null ? "–" : code(connections[connection].client)),
      "optional",
    ],
  ]);
  const ended = connections
    .filter(({ ended }) => ended)
    .map(({ client, node, ended: { ago_ms, reason } }) =>
      note("The connection of ", code(client), ` to ${nameOf(node)} ended ${ago(ago_ms)} (${reason}).`),
    );
  return [list, ...ended, silentNote(answer)];
}
