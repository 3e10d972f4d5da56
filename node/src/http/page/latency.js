// Percentiles of the latency, and the slowest messages.
//
// The time until a client acknowledges a message is not shown as a latency. SDKs delay acknowledgements on purpose, so that time says
// nothing about when a message arrives.

import { code, element, empty, note, show, table } from "./dom.js";
import { ago, microseconds } from "./format.js";

/** In the order of the summary, which has the acknowledgements as its third stage. */
const STAGES = { publish_to_stored: "From publish to stored", stored_to_sent: "From stored to sent" };

const ACKNOWLEDGEMENT_DELAY =
  "SDKs collect acknowledgements for up to 500 ms to save traffic. This does not delay any message.";

export function showLatencies({ percentiles_us: percentiles, slowest }) {
  const stages = Object.values(STAGES).map((name, at) => ({ name, values: percentiles[at] }));
  const column = (heading, at) => [heading, ({ values }) => microseconds(values[at]), "number"];
  show("latencies", table(stages, [["Stage", ({ name }) => name], ...["Median", "p90", "p99"].map(column)]));

  const [median] = percentiles[2];
  const measured =
    median === null ? "" : ` Clients currently acknowledge after ${microseconds(median)} (median).`;
  show(
    "acknowledgements",
    element("strong", "", "Acknowledgements are not latency. "),
    ACKNOWLEDGEMENT_DELAY,
    measured,
  );

  const items = slowest.filter(({ stage }) => stage in STAGES).map(describeSlow);
  show("slowest", items.length ? element("ul", "", ...items) : empty("No messages in the last minute"));
}

function describeSlow({ stage, duration_us, ago_ms, topic, partition, position }) {
  return element(
    "li",
    "",
    element(
      "p",
      "",
      element("strong", "", microseconds(duration_us)),
      ` ${STAGES[stage].toLowerCase()} in `,
      code(topic),
    ),
    note(
      `${ago(ago_ms)}. Trace it with `,
      element("code", "command", `multibeam why --message ${partition} ${position}`),
    ),
  );
}
