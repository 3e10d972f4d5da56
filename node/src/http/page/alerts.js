// The top of each view: a verdict on the health of the cluster, then failed nodes and active alerts.

import { byId, element, prose, show, tag } from "./dom.js";
import { ago, counted, duration } from "./format.js";
import { allNodes, nameOf, stateOf } from "./nodes.js";

/** These alerts only count nodes. The page lists each of those nodes instead, as soon as the status has it. */
const NODE_ALERTS = { failed: "MultibeamNodeFailed", excluded: "MultibeamNodeExcluded" };

/** While a node is down, these alerts are explained by it, and have its remedy. Its entry mentions them. */
const CONSEQUENCES = [
  "MultibeamNoFaultTolerance",
  "MultibeamPartitionsOffline",
  "MultibeamTooFewReplicas",
  "MultibeamUnderReplicated",
  "MultibeamZoneIsCritical",
];

/** While a node is down, this alert says that in other words. */
const MISSING_VOTER = "MultibeamVoterBehind";

/** The list has at most this many failed nodes, and an alert names at most this many. The table of nodes has all. */
const NAMED_MAX = 4;

/** States of partitions, as in `multibeam cluster status`. */
const PARTITION_STATES = {
  offline: "offline",
  below_min_in_sync: "without enough in-sync replicas",
  electing: "about to get a new leader",
  moving: "being copied to other nodes, or without a slow replica",
};

const NO_MAJORITY = {
  tone: "bad",
  title: "This node cannot reach a majority of the voters, so it accepts no publishes.",
  remedy:
    "Start the missing nodes, or repair the network. If they are lost for good, see `multibeam cluster recover --help`.",
};

export function showHealth(cluster, readiness, { alerts, silent_nodes: silent, error }) {
  const nodes = allNodes(cluster);
  const down = nodes.filter((node) => node.contact !== "alive");
  const hasNoMajority = nodes.length > 1 && cluster.failures_tolerated === null;
  // Without a majority, it is too late for the warning that one more failure will stop the cluster.
  const hidden = [
    ...Object.values(NODE_ALERTS),
    cluster.voters.some(({ missing }) => missing) && down.length && MISSING_VOTER,
    ...(hasNoMajority ? ["MultibeamNoFaultTolerance", "MultibeamNodeIsolated"] : []),
  ];
  const shown = alerts.filter(({ name }) => !hidden.includes(name));
  const consequences = shown.filter(({ name }) => down.length && CONSEQUENCES.includes(name));
  const problems = [
    ...(hasNoMajority ? [NO_MAJORITY] : []),
    ...down.slice(0, NAMED_MAX).map((node, at) => withConsequences(ofNode(node), at ? [] : consequences)),
    ...(hasNoMajority ? [] : ofThisNode(cluster, readiness)),
    ...shown.filter((alert) => !consequences.includes(alert)).map(ofAlert),
    ...ofMissingAlerts(
      silent.filter((id) => !down.some(({ node }) => node === id)),
      error,
    ),
  ];
  show("problems", ...problems.map(problemItem));
  showVerdict(...verdict(nodes, down, problems, readiness, cluster.partitions));
  const tolerated = cluster.failures_tolerated;
  const tolerance = tolerated > 0 && ` · tolerates ${counted(tolerated, "node failure")}`;
  show("facts", counted(cluster.partitions.total, "partition"), tolerance);
  showDetails(cluster);
}

/** `error` is undefined if only a token is missing. */
export function showNoStatus(error) {
  showVerdict(...(error ? ["bad", "This node does not answer"] : ["neutral", "The status needs a token"]));
  const problem = error && {
    tone: "bad",
    title: `The admin server at ${location.host} gives no status (${error.message}).`,
    remedy:
      "The numbers on this page are out of date. Check that the node is running, or open the console of another node.",
  };
  show("problems", problem && problemItem(problem));
  show("facts");
  byId("details").hidden = true;
}

export function problemItem({ tone, title, remedy, name = undefined, detail = undefined }) {
  const text = element("div", "", element("strong", "", title), element("p", "", ...prose(remedy)));
  const source = element("div", "source", name && tag(name), detail && element("span", "note", detail));
  return element("li", tone, text, source);
}

function verdict(nodes, down, problems, readiness, { under_replicated: lacking }) {
  const tone = ["bad", "warn"].find((tone) => problems.some((problem) => problem.tone === tone)) ?? "good";
  if (down.length)
    return [tone, `${down.length} of ${nodes.length} nodes ${down.length > 1 ? "are" : "is"} down`];
  if (!readiness.ready) return [tone, "This node is not ready"];
  const active = problems.filter((problem) => problem.tone !== "neutral").length;
  if (active) return [tone, counted(active, "active alert")];
  if (lacking) return ["warn", `Copies of ${counted(lacking, "partition")} are missing`];
  return [tone, nodes.length > 1 ? `All ${nodes.length} nodes are healthy` : "This node is ready"];
}

function showVerdict(tone, text) {
  byId("verdict").className = `state ${tone}`;
  show("verdict", text);
  document.title = ["bad", "warn"].includes(tone) ? `${text} · Multibeam` : "Multibeam";
}

function ofNode(node) {
  const [[tone, state], subject] = [stateOf(node), `Node ${nameOf(node.node)}`];
  const remove = `If it is gone for good, run \`multibeam cluster remove ${node.address}\`.`;
  const since = node.silence_ms == null ? "" : ` ${ago(node.silence_ms)}`;
  const [title, remedy] = {
    failed: [`${subject} stopped responding${since}.`, `Start it again. ${remove}`],
    stopped: [`${subject} was stopped.`, `Start it again. ${remove}`],
    excluded: [
      `${subject} is excluded because it cannot reach all other nodes.`,
      "Check routes and firewalls between the nodes. The node returns by itself once the network is repaired.",
    ],
  }[state] ?? [
    `${subject} is ${state}.`,
    "Check that it is running, and check the network between the nodes.",
  ];
  return { tone, title, remedy, name: NODE_ALERTS[state] };
}

function withConsequences(problem, alerts) {
  return {
    ...problem,
    tone: alerts.some(({ severity }) => severity === "critical") ? "bad" : problem.tone,
    title: [problem.title, ...alerts.map(({ summary }) => summary)].join(" "),
  };
}

function ofThisNode(cluster, { ready, why }) {
  const remedy = "Run `multibeam cluster status` on this node for details.";
  if (!ready) return [{ tone: "bad", title: `This node is not ready: ${why.replaceAll("`", "")}.`, remedy }];
  const hasNoController = cluster.cluster && !cluster.leader;
  return hasNoController ? [{ tone: "bad", title: "The cluster has no controller.", remedy }] : [];
}

/** `silent` has the nodes that did not answer although they are not known to be down. */
function ofMissingAlerts(silent, error) {
  if (!error && !silent.length) return [];
  const remedy = error
    ? `The request for them failed (${error.message}).`
    : `There was no answer from ${silent.map(nameOf).join(", ")}.`;
  return [{ tone: "warn", title: "The list of alerts is incomplete.", remedy }];
}

/** A warning that is still pending often ends by itself, and gets no color. */
function ofAlert({ name, severity, state, active_ms, nodes, summary, remedy }) {
  const tone = severity === "critical" ? "bad" : state === "firing" ? "warn" : "neutral";
  const more = nodes.length > NAMED_MAX ? ` and ${nodes.length - NAMED_MAX} more` : "";
  const where = nodes.length ? ` on ${nodes.slice(0, NAMED_MAX).map(nameOf).join(", ")}${more}` : "";
  const detail = `${state === "firing" ? "Active" : "Pending"} for ${duration(active_ms)}${where}`;
  return { tone, title: summary, remedy, name, detail };
}

function showDetails({ records, warnings, link_errors, proposal_error }) {
  const lines = [...warnings];
  for (const [state, text] of Object.entries(PARTITION_STATES)) {
    const count = records.filter((record) => record.state === state).length;
    if (count) lines.push(`${counted(count, "partition")} ${count > 1 ? "are" : "is"} ${text}.`);
  }
  for (const [address, error] of link_errors) lines.push(`The link to ${address} has failed: ${error}`);
  if (proposal_error) lines.push(`The last change of the cluster was refused: ${proposal_error}`);
  byId("details").hidden = !lines.length;
  show("details-title", `${counted(lines.length, "note")} from the cluster status`);
  show("details-list", ...lines.map((line) => element("li", "", ...prose(line))));
}
