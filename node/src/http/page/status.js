// Polls the admin server, and shows the problems, the numbers of this node and the members of its cluster.

import { byId, counted, element, show } from "./dom.js";
import { askForToken, token, waitsForToken } from "./token.js";

const POLL_INTERVAL_MS = 1000;
const POLL_TIMEOUT_MS = 5000;

/** States of partitions, the worst first, as in `multibeam cluster status`. */
const PARTITION_PROBLEMS = [
  ["offline", "bad", "offline. Start the nodes that have their replicas."],
  ["below_min_in_sync", "bad", "without enough in-sync replicas. Publishes need more nodes."],
  ["electing", "warn", "about to get another leader."],
  ["moving", "warn", "being copied to other nodes, or without a replica that is slow."],
];

/** The admin server does not accept the token, or needs one. */
class Refused extends Error {}

/** `onStatus` gets each status of the cluster. */
export async function watchStatus(onStatus) {
  for (let previous; ; await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS))) {
    if (document.hidden || waitsForToken("status")) continue;
    const tokenSent = token;
    try {
      const [cluster, readiness, text] = await Promise.all([
        get("/cluster").then(JSON.parse),
        get("/readyz").then(JSON.parse),
        get("/metrics"),
      ]);
      if (cluster.error) throw new Error(cluster.error);
      const metrics = { ...parseMetrics(text), atMs: performance.now() };
      showProblems(problems(cluster, readiness));
      showNumbers(metrics, previous);
      showNodes(cluster);
      onStatus(cluster);
      previous = metrics;
      document.body.classList.remove("outdated");
    } catch (error) {
      if (tokenSent !== token) continue;
      if (error instanceof Refused) askForToken("status", `Status: ${error.message}`);
      const fact = `The admin server at ${location.host} gives no status (${error.message}).`;
      const refused = ["warn", "Numbers and nodes need a token."];
      showProblems([
        error instanceof Refused ? refused : ["bad", `${fact} Numbers and nodes are out of date.`],
      ]);
      document.body.classList.add("outdated");
    }
  }
}

/** The body of a 503 has the reason, so that status code is no error. */
export async function get(path, timeoutMs = POLL_TIMEOUT_MS) {
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const response = await fetch(path, { headers, signal: AbortSignal.timeout(timeoutMs) });
  if ([401, 403].includes(response.status)) throw new Refused((await response.json()).error);
  return response.text();
}

/** The sum of each metric over its labels, by its name without the prefix. */
function parseMetrics(text) {
  const sums = {};
  for (const [, name, value] of text.matchAll(/^multibeam_(\w+)(?:\{.*\})? (\S+)$/gm)) {
    sums[name] = (sums[name] ?? 0) + Number(value);
  }
  return sums;
}

/** Pairs of tone and sentence. */
function problems(cluster, readiness) {
  const found = [];
  if (!readiness.ready) found.push(["bad", `This node is not ready: ${readiness.why}.`]);
  if (cluster.cluster && !cluster.leader) found.push(["bad", "This node knows no controller."]);
  for (const [state, tone, sentence] of PARTITION_PROBLEMS) {
    const count = cluster.records.filter((record) => record.state === state).length;
    if (count) found.push([tone, `${counted(count, "partition")} ${count > 1 ? "are" : "is"} ${sentence}`]);
  }
  for (const member of cluster.members) {
    const [tone, state] = stateOf(member);
    if (tone !== "good") found.push([tone, `Node ${member.clients} is ${state}.`]);
  }
  for (const [address, error] of cluster.link_errors) found.push(["warn", `Link to ${address}: ${error}`]);
  if (cluster.proposal_error)
    found.push(["warn", `The last proposal was refused: ${cluster.proposal_error}`]);
  for (const warning of cluster.warnings) found.push(["warn", warning]);
  return found.sort(([a], [b]) => (b === "bad") - (a === "bad"));
}

/** Members, and then absent nodes in the same shape. Only their address for links is known. */
export function allNodes({ members, absent }) {
  const asMember = (node) => ({
    ...node,
    clients: node.address,
    contact: node.state,
    leader_of: 0,
    in_sync: 0,
  });
  return [...members, ...absent.map(asMember)];
}

function stateOf({ contact, state }) {
  if (state === "stopped") return ["warn", state];
  if (contact !== "alive") return ["bad", contact];
  return [state === "up" ? "good" : "warn", state];
}

function showProblems(found) {
  const lines = found.length ? found : [["good", "This node is ready, and all partitions are served."]];
  show("problems", ...lines.map(([tone, sentence]) => element("li", tone, sentence)));
}

function showNumbers(metrics, previous) {
  const showNumber = (id, value) => show(id, value >= 0 ? Math.round(value).toLocaleString("en") : "–");
  const rate = (name) => ((metrics[name] - previous?.[name]) * 1000) / (metrics.atMs - previous?.atMs);
  showNumber("connections", metrics.connections);
  showNumber("subscriptions", metrics.subscriptions);
  showNumber("stored", rate("stored_total"));
  showNumber("delivered", rate("delivered_total"));
}

function showNodes(cluster) {
  const { node, leader, members, partitions } = cluster;
  const counts = `${counted(members.length, "node")}, ${counted(partitions.total, "partition")}`;
  show("cluster-note", `${counts}, survives ${counted(cluster.failures_tolerated ?? 0, "more failure")}`);
  members.sort((a, b) => a.clients.localeCompare(b.clients, "en", { numeric: true }));
  const rows = allNodes(cluster).map((member) => {
    const tags = [member.node === node && "this node", member.node === leader && "controller", member.zone];
    const share = Object.assign(element("meter"), { max: partitions.total, value: member.leader_of });
    share.ariaHidden = "true";
    return element(
      "tr",
      "",
      element(
        "td",
        "",
        element("code", "address", member.clients),
        ...tags.filter(Boolean).flatMap((tag) => [" ", element("span", "tag", tag)]),
      ),
      element("td", "optional", element("code", "note", member.node)),
      element("td", ...stateOf(member)),
      element("td", "", element("div", "share", element("span", "", member.leader_of), share)),
      element("td", "optional", member.in_sync),
    );
  });
  show("nodes", ...rows);
}
