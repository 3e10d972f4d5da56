// The forms to publish and to subscribe, and the list of messages and gaps.

import { byId, code, element, empty, note, onSubmit, show, table } from "./dom.js";
import { clockTime, counted } from "./format.js";
import { askForToken } from "./token.js";

/** Rows of the list. Older ones are removed. */
const ROWS_MAX = 200;

/** Messages in the view of one topic, and the time to load them. */
const [LATEST_MAX, LATEST_TIMEOUT_MS] = [50, 10_000];

/** Bytes of a message that its row shows. */
const BODY_BYTES_MAX = 1000;

/** The address that `multibeam pub` uses without an option. */
const DEFAULT_SERVER = "127.0.0.1:7400";

const GAP_REASONS = {
  overflow: "they were evicted before this page got them",
  generation: "the partition lost its history",
  uncertain: "the topic was evicted with its history, so there may have been none",
  conflated: "a later message replaced them",
  expired: "their time to live expired",
};

let client;

/** By filter: the subscription, its counts and its row. */
const followed = new Map();

/** Events that wait for the next frame, oldest first. A hidden tab gets no frames. */
const pending = [];

/** `url` is the client address of the node. There is no `exampleFilter` if the node would refuse it. */
export function startMessages(url, exampleFilter) {
  onSubmit("follow-form", ({ filter, start }) => {
    if (follow(filter.value.trim(), start.value)) filter.value = "";
  });
  onSubmit("publish-form", ({ topic, text }) => publish(topic.value.trim(), text.value));
  byId("clear").addEventListener("click", () => show("events"));
  show("messages-note", `The newest ${ROWS_MAX}`);
  const server = url.host === DEFAULT_SERVER ? "" : ` --server ${url.host}`;
  show("publish-command", `multibeam pub alarm.fire "third floor"${server}`);
  if (exampleFilter) follow(exampleFilter, "new");
}

/** The subscriptions of the previous client continue after their cursors. */
export function useClient(next) {
  client = next;
  show("follow-result");
  for (const entry of followed.values()) {
    entry.subscription.close();
    entry.subscription = client.subscribe(entry.filter, {
      after: entry.subscription.cursor,
      start: entry.start,
    });
    read(entry);
  }
  if (client.status.state !== "closed") showNotices();
}

/** Returns the elements that show the newest retained messages of a topic or filter. */
export async function latestMessages(topic) {
  const options = { limit: LATEST_MAX, signal: AbortSignal.timeout(LATEST_TIMEOUT_MS) };
  const { events, more } = await client.history(topic, options).catch((error) => {
    const isDenied = error.kind === "closed" || error.code === "FORBIDDEN";
    if (!isDenied) throw error;
    const text = `The console needs a token with the right to subscribe to ${topic}.`;
    askForToken("connection", text);
    throw new Error(text);
  });
  if (!events.length) return empty("No retained messages", "The topic has had none, or they have expired.");
  const columns = [
    ["Date", (event) => event.time?.toLocaleDateString(), "optional"],
    ["Time", (event) => event.time && clockTime(event.time)],
    ...(/[*>]/.test(topic) ? [["Topic", (event) => event.topic && code(event.topic)]] : []),
    ["Position", (event) => code(describe(event)[0]), "optional"],
    ["Sender", (event) => event.sender ?? "–", "optional"],
    ["Message", (event) => describe(event)[1], "wide"],
  ];
  return [table(events.reverse(), columns), more && note("The topic also has older messages.")];
}

async function publish(topic, text) {
  const report = (tone, result) => {
    byId("publish-result").className = `note ${tone}`;
    show("publish-result", result);
  };
  report("", "Publishing…");
  try {
    const receipt = await client.publish(topic, text);
    const where = receipt ? ` at ${receipt.position} on ${counted(receipt.replicas, "node")}` : "";
    report("good", `Stored${where}`);
  } catch (error) {
    report("bad", `${error.outcome === "unknown" ? "Outcome unknown" : "Not stored"}: ${explain(error)}`);
  }
}

/** Returns whether the subscription was created. */
function follow(filter, start) {
  show("follow-result");
  try {
    if (followed.has(filter)) throw new Error(`This page is already subscribed to ${filter}`);
    const subscription = client.subscribe(filter, { start });
    const entry = { filter, start, subscription, messages: 0, gaps: 0 };
    list(entry);
    read(entry);
    return true;
  } catch (error) {
    show("follow-result", explain(error));
    return false;
  }
}

function list(entry) {
  const stop = element("button", "quiet small", "Unsubscribe");
  stop.ariaLabel = `Unsubscribe from ${entry.filter}`;
  stop.addEventListener("click", () => {
    unfollow(entry);
    byId("follow-form").elements.filter.focus();
  });
  entry.state = element("span", "note", "subscribing");
  entry.item = element("li", "", element("code", "", entry.filter), entry.state, stop);
  followed.set(entry.filter, entry);
  byId("followed").append(entry.item);
}

function unfollow({ filter, subscription, item }) {
  subscription.close();
  followed.delete(filter);
  item.remove();
}

/** Lists the events of the subscription until it ends. */
async function read(entry) {
  try {
    for await (const event of entry.subscription) {
      if (event.type === "message") entry.messages++;
      if (event.type === "gap") entry.gaps++;
      if (event.type !== "subscribed") add(event, entry.filter);
      // The count remains when the row of a gap has left the list.
      const { messages, gaps } = entry;
      entry.state.textContent = counted(messages, "message") + (gaps ? `, ${counted(gaps, "gap")}` : "");
    }
  } catch (error) {
    show("follow-result", error.message);
    unfollow(entry);
  }
}

function explain(error) {
  return error.kind === "closed" ? "The node needs a token first" : error.message;
}

async function showNotices() {
  for await (const event of client.subscribeSystem())
    if (event.type !== "subscribed") add(event, "$notice.>");
}

function add(event, filter) {
  if (!pending.length) requestAnimationFrame(showPending);
  if (pending.push({ event, filter, time: new Date() }) > ROWS_MAX) pending.shift();
}

function showPending() {
  const list = byId("events");
  list.prepend(...pending.splice(0).reverse().map(row));
  while (list.childElementCount > ROWS_MAX) list.lastElementChild.remove();
}

function row({ event, filter, time }) {
  const [position, text] = describe(event);
  return element(
    "li",
    event.type,
    element("time", "note", clockTime(time)),
    element("code", "topic", event.topic ?? filter),
    element("code", "note position", position),
    element("p", "body", text),
  );
}

/** Position and text of a row. */
function describe(event) {
  if (event.type === "message") {
    const isDeletion = event.lastValue && event.body.length === 0;
    return [String(event.position), isDeletion ? "(the last value was deleted)" : bodyText(event.body)];
  }
  if (event.type === "unreachable") {
    const partitions = counted(event.partitions.length, "partition");
    return ["", `The node can't reach ${partitions}; their messages are delayed.`];
  }
  const reason = GAP_REASONS[event.reason] ?? "the node did not report that, which is a bug";
  return [String(event.to), `Gap: messages after ${event.from} are missing; ${reason}.`];
}

function bodyText(body) {
  const size = counted(body.length, "byte");
  const isCut = body.length > BODY_BYTES_MAX;
  try {
    // With `stream`, a character that is cut in two is no error.
    const decoder = new TextDecoder("utf-8", { fatal: true });
    const text = decoder.decode(body.subarray(0, BODY_BYTES_MAX), { stream: isCut });
    return isCut ? `${text}… (${size})` : text;
  } catch {
    return `(${size}, not UTF-8)`;
  }
}
