// Draws the cluster: nodes on an ellipse, each with its share of the leaders, and the flows between them.

import { byId } from "./dom.js";
import { allNodes } from "./status.js";

const [WIDTH, HEIGHT] = [760, 440];

/** With more nodes there is no space for labels. Tooltips and the table have them. */
const LABELLED_MAX = 8;

/** Bytes per second below which a flow is only the traffic of the console and of health checks. */
const FLOW_MIN = 5000;

const compact = new Intl.NumberFormat("en", { notation: "compact" }).format;
const bytes = (rate) => (rate < 1e6 ? `${Math.round(rate / 1e3)} kB/s` : `${(rate / 1e6).toFixed(1)} MB/s`);

function shape(tag, attributes, ...children) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children);
  return created;
}

/** `loads`: the summary of each node that has answered, by its id. */
export function drawCluster(cluster, loads) {
  const [members, { leader, partitions }] = [allNodes(cluster), cluster];
  const count = members.length;
  const radius = count > LABELLED_MAX ? Math.min(26, 600 / count) : count > 4 ? 32 : 44;
  const places = new Map(
    members.map(({ node }, at) => {
      const [angle, reach] = [(2 * Math.PI * at) / count, count > 1 ? 1 : 0];
      const [across, down] = count > LABELLED_MAX ? [340, 190] : [260, count === 3 ? 140 : 125];
      const [x, y] = count === 2 ? [-Math.cos(angle), 0] : [Math.sin(angle), -Math.cos(angle)];
      return [node, [WIDTH / 2 + reach * across * x, HEIGHT / 2 + (count === 3 ? 30 : 0) + reach * down * y]];
    }),
  );
  const flows = [...places].flatMap(([node, from]) =>
    (loads[node]?.flows ?? [])
      .filter(([to, rate]) => rate >= FLOW_MIN && places.has(to))
      .map(([to, rate]) => flow(from, places.get(to), rate, radius, count <= 3)),
  );
  const nodes = members.map((member) => {
    const look = { radius, isLabelled: count <= LABELLED_MAX, isController: member.node === leader };
    return node(member, loads[member.node], places.get(member.node), partitions.total, look);
  });
  byId("picture").replaceChildren(...flows, ...nodes);
}

/** The two directions between two nodes bend to different sides. */
function flow([x1, y1], [x2, y2], rate, radius, isLabelled) {
  const length = Math.hypot(x2 - x1, y2 - y1);
  const [dx, dy] = [(x2 - x1) / length, (y2 - y1) / length];
  const point = (along, aside) => [x1 + dx * along - dy * aside, y1 + dy * along + dx * aside];
  const [start, bend, end] = [point(radius + 8, 7), point(length / 2, 26), point(length - radius - 16, 7)];
  const head = [
    point(length - radius - 6, 5),
    point(length - radius - 18, 14),
    point(length - radius - 20, 2),
  ];
  const [x, y] = point(length / 2, 34 + 22 * Math.abs(dy));
  return shape(
    "g",
    { class: "flow" },
    shape("title", {}, bytes(rate)),
    shape("path", { d: `M${start} Q${bend} ${end}`, "stroke-width": Math.log10(rate) - 2.5 }),
    shape("polygon", { points: head.join(" ") }),
    isLabelled ? shape("text", { x, y: y + 4 }, bytes(rate)) : "",
  );
}

function node(member, load, [x, y], partitions, { radius, isLabelled, isController }) {
  const isSurge = load && load.admissions_waiting + load.rejected > 0;
  const state = member.contact === "alive" ? member.state : member.contact;
  const tone = member.contact !== "alive" ? "bad" : state !== "up" || isSurge ? "warn" : "good";
  const lines = [
    ["name", member.clients + (isController ? " ★" : "")],
    ["", `leads ${member.leader_of}` + (load ? ` · delivers ${compact(load.delivered)}/s` : "")],
  ];
  if (state !== "up") lines.push([tone, state]);
  else if (isSurge) {
    lines.push([
      tone,
      `surge: ${compact(load.admissions_waiting)} wait, ${compact(load.rejected)}/s refused`,
    ]);
  } else if (load?.p99_us[0]) lines.push(["", `p99 until stored ${(load.p99_us[0] / 1000).toFixed(1)} ms`]);
  const top = y < HEIGHT / 2 - 1 ? -radius - 16 * lines.length : radius + 20;
  const texts = lines.map(([kind, text], at) => shape("text", { class: kind, y: top + 16 * at }, text));
  const share = `${member.leader_of} ${partitions}`;
  return shape(
    "g",
    { class: `node ${tone}`, transform: `translate(${x} ${y})` },
    shape("title", {}, lines.map(([, text]) => text).join("\n")),
    shape("circle", { r: radius, "stroke-width": radius / 7 }),
    shape("circle", {
      class: "led",
      r: radius,
      pathLength: partitions,
      "stroke-dasharray": share,
      "stroke-width": radius / 7,
      transform: "rotate(-90)",
    }),
    shape(
      "text",
      { class: "count", y: radius / 7, "font-size": radius / 2.2 },
      load ? compact(load.connections) : "",
    ),
    ...(isLabelled ? texts : []),
  );
}
