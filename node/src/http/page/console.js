// The console: follows the summary of the cluster that the node publishes each second, and shows it.

import { byId, counted, element, show } from "./dom.js";
import { drawCluster } from "./picture.js";
import { get } from "./status.js";
import { waitsForToken } from "./token.js";

/** The node publishes for 30 s after each request. */
const REQUEST_EACH_MS = 10_000;

/** A summary waits up to 2 s for a node that does not answer. */
const OUTDATED_AFTER_MS = 5000;

const STAGES = {
  publish_to_stored: "publish → stored",
  stored_to_sent: "stored → sent",
  sent_to_acknowledged: "sent → acknowledged",
};

const TROUBLES = {
  half_closed: "has half-closed",
  unanswered: "does not answer",
  zero_window: "does not read",
  leaked: "leaked descriptor",
  dead: "connection has ended",
};

let client, followed, cluster, summary, outdated;

export function startConsole() {
  setInterval(request, REQUEST_EACH_MS);
  document.addEventListener("visibilitychange", request);
  byId("flame-form").addEventListener("submit", showFlame);
}

export function useConsoleClient(next) {
  [client, followed] = [next, undefined];
  request();
}

/** Members and leaders come by HTTP, so that they are right while no message is delivered. */
export function showMembers(status) {
  cluster = status;
  drawCluster(cluster, summary?.nodes ?? {});
}

async function request() {
  if (document.hidden || waitsForToken("status")) return;
  try {
    const { topic } = JSON.parse(await get("/console"));
    // A node that has started again has another topic.
    if (followed?.topic === topic) return;
    followed?.subscription.close();
    const own = (followed = { topic, subscription: client.subscribe(topic) });
    try {
      for await (const event of own.subscription) {
        if (event.type === "message") update(JSON.parse(new TextDecoder().decode(event.body)));
      }
    } finally {
      if (followed === own) followed = undefined;
    }
  } catch {
    // The lines about status and connection name the cause.
  }
}

function update(next) {
  clearTimeout(outdated);
  summary = next;
  byId("console").classList.toggle("stale", !next);
  if (cluster) drawCluster(cluster, next?.nodes ?? {});
  if (!next) return show("console-note", "no live data: messages are not delivered");
  outdated = setTimeout(update, OUTDATED_AFTER_MS);
  const sum = (key) => Object.values(next.nodes).reduce((all, node) => all + node[key], 0);
  const [stored, delivered] = [sum("stored"), sum("delivered")].map((it) => it.toLocaleString("en"));
  const rates = `${delivered} deliveries/s, ${stored} copies stored/s`;
  show("console-note", `${counted(sum("connections"), "connection")}, ${rates}`);
  showLatencies(next);
  showTroubled(next.troubled, sum("troubled"));
  const warnings = next.warnings.map(([line, node]) => {
    const [, time, text] = line.match(/^(\S*)\s*(.*)/s);
    const when = element("time", "note", new Date(time).toLocaleTimeString("en-GB"));
    return element("li", "", when, " ", nameOf(node), " ", element("span", "warn", text));
  });
  show("warnings", ...(warnings.length ? warnings : [element("li", "note", "No node has logged one.")]));
}

function showLatencies({ percentiles_us, slowest }) {
  const rows = Object.values(STAGES).map((stage, at) =>
    element(
      "tr",
      "",
      element("td", "", stage),
      ...percentiles_us[at].map((us) => element("td", "", time(us))),
    ),
  );
  show("latencies", ...rows);
  const describe = ({ stage, us, topic, partition, position }) =>
    element(
      "li",
      "",
      `${time(us)} ${STAGES[stage]}, `,
      element("code", "topic", topic),
      element("code", "note command", `multibeam why --message ${partition} ${position}`),
    );
  show("slowest", ...slowest.map(describe));
}

function showTroubled(troubled, count) {
  show("troubled-note", count > troubled.length ? `${troubled.length} of ${count}` : "");
  const items = troubled.map(({ node, trouble, client }) => {
    const name = client ? `${client.sub ?? client.id} (${client.address})` : "no session";
    const fact = element("span", "warn", TROUBLES[trouble] ?? trouble);
    return element("li", "", element("code", "", name), " ", fact, " at ", nameOf(node));
  });
  show("troubled", ...(items.length ? items : [element("li", "note", "All clients keep up.")]));
}

const nameOf = (id) =>
  element("code", "note", cluster?.members.find((member) => member.node === id)?.clients ?? id);

function time(us) {
  if (us === null) return "–";
  if (us < 1000) return `${us} µs`;
  return us < 1e6 ? `${Number((us / 1000).toPrecision(3))} ms` : `${(us / 1e6).toFixed(1)} s`;
}

async function showFlame(event) {
  event.preventDefault();
  show("flame-note", "Reading symbols…");
  try {
    const graph = JSON.parse(await get(`/flame?all=${event.submitter.value}`, 15_000));
    if (graph.error) throw new Error(graph.error);
    const image = byId("flame-graph");
    URL.revokeObjectURL(image.src);
    const src = URL.createObjectURL(new Blob([graph.svg], { type: "image/svg+xml" }));
    Object.assign(image, { src, alt: graph.title, hidden: false });
    show("flame-note", graph.note ?? "");
  } catch (error) {
    show("flame-note", error.message);
  }
}
