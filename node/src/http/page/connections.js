// The view of the connections: slow clients, the largest users, and a list that can be filtered.
//
// The list does not refresh by itself, because each request reads the kernel's table of all connections.

import { get, load } from "./api.js";
import { code, empty, note, show, state, table } from "./dom.js";
import { bytes, counted, microseconds, number } from "./format.js";
import { nameOf } from "./nodes.js";
import { userLink } from "./user.js";
import { bindForm } from "./views.js";

const CONNECTIONS_LISTED = 50;
const USERS_LISTED = 5;

const TROUBLES = {
  half_closed: "half-closed",
  unanswered: "not answering",
  zero_window: "not reading",
  leaked: "leaked descriptor",
  dead: "ended in the kernel",
};

const CONNECTION_COLUMNS = [
  ["User or client", (row) => (row.client ? userLink(row) : "–")],
  ["Address", (row) => code(row.address ?? row.peer), "optional"],
  ["State", stateOf],
  ["Subscriptions", (row) => number(row.subscriptions), "number"],
  ["Unacknowledged", (row) => bytes(row.unacknowledged_bytes), "number optional"],
  ["Unsent", (row) => bytes(row.unsent_bytes), "number optional"],
  ["Round trip", (row) => microseconds(row.round_trip_us), "number optional"],
];

const USER_COLUMNS = [
  ["User", userLink],
  ["Connections", (user) => number(user.connections), "number"],
  ["Memory", (user) => bytes(user.bytes), "number"],
  ["Recent work", (user) => microseconds(user.work_us), "number optional"],
];

export function startConnections() {
  bindForm("connections", (filter) => {
    load("connection-list", async () =>
      describe(await get("/connections", { ...filter, limit: CONNECTIONS_LISTED })),
    );
    load("top-users", async () => {
      const { users } = await get("/top", { limit: USERS_LISTED });
      return users.length ? table(users, USER_COLUMNS) : empty("No users are connected");
    });
  });
}

/** Shows the slow clients of a summary from the feed. */
export function showTroubled({ troubled, nodes }) {
  if (!troubled.length) {
    return show(
      "troubled",
      empty("All clients keep up", "A client appears here when it stops reading or answering."),
    );
  }
  const count = Object.values(nodes).reduce((sum, node) => sum + node.troubled, 0);
  const list = table(troubled, [
    ["User or client", ({ client }) => (client ? userLink(client) : "–")],
    ["State", stateOf],
    ["Node", ({ node }) => code(nameOf(node))],
  ]);
  show("troubled", list, count > troubled.length && note(`Showing ${troubled.length} of ${number(count)}.`));
}

function describe({ connections, count }) {
  if (!count)
    return empty(
      "No connections found",
      "Clear the filters, or connect a client with `multibeam sub alarm.fire`.",
    );
  const isCut = count > connections.length;
  return [
    table(connections, CONNECTION_COLUMNS),
    isCut &&
      note(`Showing ${connections.length} of ${counted(count, "connection")}, those with a problem first.`),
  ];
}

function stateOf({ trouble, waits_for_credit, state: tcpState }) {
  if (trouble) return state("warn", TROUBLES[trouble] ?? trouble);
  if (waits_for_credit) return state("warn", "waiting for acknowledgements");
  return tcpState === "established" ? state("good", "connected") : state("neutral", tcpState);
}
