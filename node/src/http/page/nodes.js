// The table of nodes and the picture of their traffic. They combine the status, the feed and the time series.

import { byId, code, note, show, state, table, tag } from "./dom.js";
import { bytes, counted, microseconds, number, percent } from "./format.js";
import { drawCluster } from "./picture.js";

const CONTACTS = { silent: "not responding", degraded: "responding slowly" };

/** A node reports its disk only if a topic class is stored there. */
const DISK_COLUMNS = [
  ["On disk", ({ disk }) => bytes(disk?.message_bytes), "number optional"],
  ["Disk free", ({ disk }) => bytes(disk?.free_bytes), "number optional"],
  ["Sync", ({ disk }) => microseconds(disk?.sync_us), "number optional"],
];

/** It is shown only if a node has found damage. */
const DAMAGE_COLUMN = [
  "Blocks damaged / repaired",
  ({ disk }) => `${number(disk?.damaged_blocks)} / ${number(disk?.repaired_blocks)}`,
  "number optional",
];

const BUDGET_COLUMNS = [
  ["Messages", "messages", "number"],
  ["Topics", "topics", "number optional"],
  ["Unread", "owed", "number"],
  ["Last values", "values", "number optional"],
  ["Sessions", "sessions", "number optional"],
  ["Groups", "groups", "number optional"],
  ["Clients", "users", "number"],
  ["Producers", "producers", "number optional"],
  ["Idempotency keys", "keys", "number optional"],
].map(([title, key, style]) => [title, (node) => percent(node.budgets_percent?.[key]), style]);

let cluster;

/** By node id: connections and rates from the feed, and memory, CPU and disk from the time series. */
let [loads, usages] = [{}, {}];

/** By node id: the address of its links. That is also its name in the log and in the commands. */
const addresses = new Map();

export function showMembers(status) {
  cluster = status;
  for (const { node, address } of allNodes(cluster)) addresses.set(node, address);
  showNodes();
}

export function showLoads(next) {
  loads = next;
  showNodes();
}

export function showUsages(next) {
  usages = next;
  showNodes();
}

export const nameOf = (id) => addresses.get(id) ?? id;

/** Says which nodes are missing from a list, if any. */
export const silentNote = ({ silent_nodes: silent }) =>
  silent.length > 0 && note(`This is incomplete, because ${silent.map(nameOf).join(", ")} did not answer.`);

/** The members and the absent nodes, sorted by address. */
export function allNodes({ members, absent }) {
  const nodes = [...members, ...absent.map((node) => ({ ...node, contact: node.state }))];
  return nodes.sort((a, b) => a.address.localeCompare(b.address, "en", { numeric: true }));
}

/** The tone and the word for the state of a node. */
export function stateOf({ node, contact, state }) {
  if (contact !== "alive")
    return [["stopped", "degraded"].includes(contact) ? "warn" : "bad", CONTACTS[contact] ?? contact];
  if (state !== "up") return ["warn", state];
  const { admissions_waiting: waiting = 0, rejected = 0, messages_lost: lost = 0 } = loads[node] ?? {};
  if (lost) return ["warn", `subscribers miss ${counted(lost, "message")}/s`];
  if (rejected) return ["warn", `refusing ${counted(rejected, "client")}/s`];
  return waiting ? ["warn", `${counted(waiting, "client")} waiting`] : ["good", "up"];
}

function showNodes() {
  if (!cluster) return;
  const nodes = allNodes(cluster).map((node, at) => {
    const isAlive = node.contact === "alive";
    const live = isAlive && { ...loads[node.node], ...usages[node.node] };
    return { ...node, ...live, number: at + 1, name: nameOf(node.node), tone: stateOf(node)[0] };
  });
  const describe = ({ node, name, zone, clients }) => {
    const roles =
      nodes.length > 1 ? [node === cluster.node && "this node", node === cluster.leader && "controller"] : [];
    return [
      Object.assign(code(name), { title: `Id ${node}${clients ? `, clients connect to ${clients}` : ""}` }),
      ...[...roles, zone].filter(Boolean).map(tag),
    ];
  };
  const list = table(nodes, [
    ["#", (node) => node.number, "index"],
    ["Node", describe, "wrapping"],
    ["State", (node) => state(...stateOf(node))],
    ["Connections", (node) => number(node.connections), "number"],
    ["Delivered/s", (node) => number(node.delivered), "number optional"],
    ["Partitions led", (node) => number(node.leader_of), "number optional"],
    ["Memory", (node) => bytes(node.memory_bytes), "number optional"],
    ["CPU", (node) => percent(node.cpu_percent), "number optional"],
    [
      "Busiest thread",
      ({ busiest_thread: it }) => (it ? `${it.name}: ${percent(it.percent)}` : ""),
      "number optional",
    ],
    ...(nodes.some((node) => node.disk) ? DISK_COLUMNS : []),
    ...(nodes.some(({ disk }) => disk?.damaged_blocks || disk?.repaired_blocks) ? [DAMAGE_COLUMN] : []),
  ]);
  show("nodes", list);
  show("budgets", table(nodes, [["#", (node) => node.number, "index"], ...BUDGET_COLUMNS]));
  byId("picture").parentElement.hidden = nodes.length < 2;
  drawCluster(nodes);
}
