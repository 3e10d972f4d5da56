// Subscribes to the summary of the cluster that the node publishes each second, and passes it to the parts that show it.

import { get, poll } from "./api.js";
import { showTroubled } from "./connections.js";
import { code, element, empty, show, table } from "./dom.js";
import { clockTime } from "./format.js";
import { showLatencies } from "./latency.js";
import { nameOf, showLoads } from "./nodes.js";

/** The node publishes for 30 s after each request. */
const REQUEST_PAUSE_MS = 10_000;

/** A summary waits up to 2 s for a node that does not answer. */
const OUTDATED_AFTER_MS = 5000;

/** The elements that have nothing to show without the feed. */
const PARTS = ["warnings", "troubled", "latencies", "slowest"];

let client, followed, outdated;

export function startFeed() {
  showNoFeed("Loading…");
  poll(REQUEST_PAUSE_MS, request);
  document.addEventListener("visibilitychange", () => document.hidden || request());
}

export function useFeedClient(next) {
  [client, followed] = [next, undefined];
  request();
}

async function request() {
  try {
    const { topic } = await get("/console");
    // A node that has restarted has another topic.
    if (followed?.topic === topic) return;
    followed?.subscription.close();
    read((followed = { topic, subscription: client.subscribe(topic) }));
  } catch {
    // The top of the page names the cause.
  }
}

async function read(own) {
  expectSummary();
  try {
    for await (const event of own.subscription) {
      if (event.type === "message") update(JSON.parse(event.text()));
    }
  } catch {
    // The next request subscribes again.
  }
  if (followed === own) followed = undefined;
}

function update(summary) {
  expectSummary();
  showLoads(summary.nodes);
  showLatencies(summary);
  showTroubled(summary);
  showWarnings(summary.warnings);
}

function expectSummary() {
  clearTimeout(outdated);
  const reason = "This arrives as messages, and the page is not receiving any.";
  outdated = setTimeout(showNoFeed, OUTDATED_AFTER_MS, "No live data", reason);
}

function showNoFeed(title, text) {
  showLoads({});
  show("acknowledgements");
  for (const id of PARTS) show(id, empty(title, text));
}

/** A warning that several nodes have logged is shown once, with its newest time. */
function showWarnings(warnings) {
  const lines = new Map();
  for (const [line, node] of warnings) {
    const [, time, text] = line.replace(` node=${node}`, "").match(/^(\S*)\s*(.*)/s);
    if (!lines.has(text)) lines.set(text, { time: new Date(time), nodes: new Set(), text });
    lines.get(text).nodes.add(node);
  }
  const columns = [
    ["Time", ({ time }) => clockTime(time)],
    [
      "Node",
      ({ nodes }) => (nodes.size > 1 ? `${nodes.size} nodes` : code(nameOf([...nodes][0]))),
      "optional",
    ],
    ["Message", ({ text }) => element("span", "log-line", text), "wide"],
  ];
  show("warnings", lines.size ? table([...lines.values()], columns) : empty("No node has logged a warning"));
}
