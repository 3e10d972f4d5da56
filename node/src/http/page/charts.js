// Charts of the last minutes. The nodes record the values, so the charts are complete as soon as the page is opened.

import { get, poll } from "./api.js";
import { byId, element, note, show } from "./dom.js";
import { bytes, clockTime, compact, counted, microseconds, number, percent } from "./format.js";
import { showUsages, silentNote } from "./nodes.js";
import uPlot from "./uplot.min.js";

const POLL_PAUSE_MS = 2500;

/** The nodes keep this much. */
const SPAN_SECONDS = 900;

/** A request repeats this much of the previous one, in case a node was late with a sample. */
const OVERLAP_SECONDS = 20;

/** The charts of a node that has just started cover at least this much. */
const RANGE_SECONDS_MIN = 60;

const PLOT_HEIGHT = 128;

/**
 * `lines` has the label and the value of each line. The first line is also the large number of the chart. The y axis reaches at least
 * `floor`, so that the noise of an idle node does not fill the chart.
 */
const CHARTS = [
  { title: "Connections", format: number, floor: 4, lines: [["open", (point) => point.connections]] },
  {
    title: "Published",
    format: number,
    floor: 4,
    lines: [["messages/s", (point) => point.published_per_second]],
  },
  {
    title: "Delivered",
    format: number,
    floor: 4,
    lines: [["messages/s", (point) => point.delivered_per_second]],
  },
  {
    title: "Latency (p99)",
    format: microseconds,
    floor: 1000,
    lines: [
      ["to store", (point) => point.latency_us.publish_to_stored.p99],
      ["to send", (point) => point.latency_us.stored_to_sent.p99],
    ],
  },
  {
    title: "Memory per node",
    format: bytes,
    floor: 2 ** 21,
    lines: perNode("resident", (point) => point.memory_bytes),
  },
  {
    title: "CPU per node (100 % is one core)",
    format: percent,
    floor: 10,
    lines: perNode("used", (point) => point.cpu_percent),
  },
];

/** With a single node, the first line has the label `alone`, and the second line is empty. */
function perNode(alone, usage) {
  return [
    [(point) => (point?.nodes > 1 ? "highest" : alone), (point) => usage(point).max],
    ["average", (point) => (point.nodes > 1 ? usage(point).sum / point.nodes : null)],
  ];
}

/** The points by their time in seconds. */
const points = new Map();

/** What the charts show: evenly spaced times, each with its point or undefined. */
let shown = [];

let [intervalSeconds, loadedAtMs] = [5, -Infinity];
let charts;

export function startCharts() {
  charts = CHARTS.map((definition, at) => new Chart(definition, `chart-${at}`));
  byId("range").addEventListener("change", draw);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  poll(POLL_PAUSE_MS, update);
}

async function update() {
  const nowMs = Date.now();
  const seconds = Math.min(SPAN_SECONDS, Math.ceil(Math.abs(nowMs - loadedAtMs) / 1000) + OVERLAP_SECONDS);
  const answer = await get("/timeseries", { seconds }).catch(() => undefined);
  show(
    "charts-problem",
    answer ? silentNote(answer) : points.size > 0 && note("These charts are out of date."),
  );
  if (!answer) return;
  [intervalSeconds, loadedAtMs] = [answer.interval_seconds, nowMs];
  for (const point of answer.points) {
    // The samples of a node are lost when it fails, so an earlier answer may have been more complete.
    if (point.nodes >= (points.get(point.unix_seconds)?.nodes ?? 0)) points.set(point.unix_seconds, point);
  }
  const newest = answer.points.at(-1)?.unix_seconds;
  for (const time of points.keys()) if (Math.abs(newest - time) > SPAN_SECONDS) points.delete(time);
  showUsages(answer.nodes);
  draw();
}

function draw() {
  if (!points.size)
    return show("charts-note", "The first values appear about 10 seconds after the node has started.");
  const [oldest, newest] = [Math.min(...points.keys()), Math.max(...points.keys())];
  const chosen = Number(byId("range").querySelector(":checked").value);
  const range = Math.min(chosen, Math.max(newest - oldest, RANGE_SECONDS_MIN));
  const times = Array.from(
    { length: range / intervalSeconds + 1 },
    (_, at) => newest - range + at * intervalSeconds,
  );
  shown = times.map((time) => ({ time, point: points.get(time) }));
  for (const chart of charts) chart.draw();
}

/** Says which moment the numbers above the charts belong to. */
function showMoment({ time, point }, isNewest) {
  const nodes = point?.nodes > 1 ? counted(point.nodes, "node") : "This node";
  show(
    "charts-note",
    isNewest ? `${nodes}, updated every ${intervalSeconds} s` : `At ${clockTime(new Date(1000 * time))}`,
  );
}

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

/** One card: a title, the values at the cursor or else the newest ones, and a plot. */
class Chart {
  #definition;
  #id;
  #plot;

  constructor(definition, id) {
    [this.#definition, this.#id] = [definition, id];
    const values = Object.assign(element("p", "values"), { id });
    const area = Object.assign(element("div", "plot"), { role: "img" });
    byId("charts").append(
      element("figure", "card", element("figcaption", "", definition.title), values, area),
    );
    this.#plot = new uPlot(this.#options(), [[], ...definition.lines.map(() => [])], area);
    /** @type {ResizeObserverCallback} */
    const resize = ([{ contentRect }]) =>
      contentRect.width && this.#plot.setSize({ width: contentRect.width, height: PLOT_HEIGHT });
    new ResizeObserver(resize).observe(area);
    this.#showValues();
  }

  draw() {
    const { title, format, lines } = this.#definition;
    const columns = lines.map(([, value]) => shown.map(({ point }) => (point ? value(point) : null)));
    this.#plot.setData([shown.map(({ time }) => time), ...columns]);
    const known = columns[0].filter((value) => value !== null);
    const range = known.length
      ? `between ${format(Math.min(...known))} and ${format(Math.max(...known))}`
      : "no values";
    this.#plot.root.parentElement.ariaLabel = `${title}: ${range}`;
    this.#showValues();
  }

  #showValues() {
    const { format, lines } = this.#definition;
    const cursor = this.#plot?.cursor.idx;
    const moment = shown[cursor ?? shown.length - 1];
    const items = lines.map(([label, valueOf], at) => {
      const value = moment?.point ? valueOf(moment.point) : null;
      const text = typeof label === "string" ? label : label(moment?.point);
      const legend = element("span", "note", value === null && moment?.point ? "no messages" : text);
      return (
        (at === 0 || value !== null) &&
        element("span", `line-${at + 1}`, element("strong", "", format(value)), legend)
      );
    });
    show(this.#id, ...items);
    if (moment) showMoment(moment, cursor == null);
  }

  /** @returns {uPlot.Options} */
  #options() {
    const { format, floor, lines } = this.#definition;
    const axis = {
      font: `11px ${color("sans")}`,
      stroke: () => color("muted"),
      ticks: { show: false },
      gap: 6,
    };
    const line = (_, at) => ({
      stroke: () => color(`line-${at + 1}`),
      fill: at === 0 ? () => color("area") : undefined,
      width: 1.5,
      points: { show: false, size: 5, fill: () => color(`line-${at + 1}`), filter: isolatedValues },
    });
    const top = (max) => roundUp(Math.max(max ?? 0, floor), format === bytes ? 1024 : 1000);
    return {
      width: 300,
      height: PLOT_HEIGHT,
      padding: [8, 18, 6, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "charts" } },
      scales: { y: { range: (_plot, _min, max) => [0, top(max)] } },
      series: [{}, ...lines.map(line)],
      axes: [
        { ...axis, size: 20, grid: { show: false }, incrs: [60, 120, 300], space: 56, values: "{HH}:{mm}" },
        {
          ...axis,
          size: 54,
          grid: { stroke: () => color("line"), width: 1 },
          splits: (_plot, _axis, _min, max) => [0, max / 2, max],
          values: (_, ticks) =>
            ticks.map((tick) => (tick === 0 || format === number ? compact(tick) : format(tick))),
        },
      ],
      hooks: { setCursor: [() => this.#showValues()] },
    };
  }
}

/** The indexes of the values that have no neighbor. A line would not show them, so they are drawn as dots. */
function isolatedValues(plot, series) {
  const values = plot.data[series];
  return [...values.keys()].filter(
    (at) => values[at] != null && values[at - 1] == null && values[at + 1] == null,
  );
}

/** The next round number above a value, in units that grow by `step`. Its half is round too. */
function roundUp(value, step) {
  const unit = step ** Math.floor(Math.log(value) / Math.log(step));
  const magnitude = 10 ** Math.floor(Math.log10(value / unit));
  const factor = [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * magnitude * unit >= value) ?? 10;
  return unit * (factor * magnitude < 1000 ? factor * magnitude : step);
}
