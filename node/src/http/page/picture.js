// Draws the nodes on a circle, and the traffic between them as lines. The nodes have the numbers of the table beside the picture.

import { show } from "./dom.js";
import { bytes } from "./format.js";

/** In the units of the view box. */
const [WIDTH, HEIGHT, RING_RADIUS, NODE_RADIUS_MAX] = [320, 240, 98, 18];

/** Bytes per second below which a flow is only the traffic of the console and of health checks. */
const FLOW_MIN = 5000;

function shape(tag, attributes, ...children) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children);
  return created;
}

export function drawCluster(nodes) {
  const radius = Math.min(NODE_RADIUS_MAX, (2.6 * RING_RADIUS) / nodes.length);
  const placed = nodes.map((node, at) => {
    const angle = (2 * Math.PI * at) / nodes.length;
    const [x, y] = [WIDTH / 2 + RING_RADIUS * Math.sin(angle), HEIGHT / 2 - RING_RADIUS * Math.cos(angle)];
    return { ...node, x, y };
  });
  const flows = placed.flatMap((from) =>
    (from.flows ?? [])
      .map(([id, rate]) => [placed.find(({ node }) => node === id), rate])
      .filter(([to, rate]) => to && rate >= FLOW_MIN)
      .map(([to, rate]) => drawFlow(from, to, rate)),
  );
  const ring = shape("circle", { class: "ring", cx: WIDTH / 2, cy: HEIGHT / 2, r: RING_RADIUS });
  show("picture", ring, ...flows, ...placed.map((node) => drawNode(node, radius)));
}

/** The two directions between two nodes bend to different sides. Ten times the traffic makes a line one unit wider. */
function drawFlow(from, to, rate) {
  const bend = [(from.x + to.x) / 2 - (to.y - from.y) / 14, (from.y + to.y) / 2 + (to.x - from.x) / 14];
  const path = { class: "flow", d: `M${from.x},${from.y} Q${bend} ${to.x},${to.y}` };
  const title = shape("title", {}, `${from.name} sends ${bytes(rate)}/s to ${to.name}`);
  return shape("path", { ...path, "stroke-width": Math.log10(rate) - 2.5 }, title);
}

function drawNode({ x, y, tone, name, number }, radius) {
  return shape(
    "g",
    { class: `node ${tone}`, transform: `translate(${x} ${y})` },
    shape("title", {}, name),
    shape("circle", { r: radius }),
    shape("text", { "font-size": 0.8 * radius }, number),
  );
}
