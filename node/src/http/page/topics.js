// The view of the largest topics, and that of the latest messages of one. The list does not refresh by itself, because each request
// searches all topics of all nodes.

import { get, load } from "./api.js";
import { code, empty, note, table, tag } from "./dom.js";
import { ago, bytes, duration, number } from "./format.js";
import { latestMessages } from "./messages.js";
import { silentNote } from "./nodes.js";
import { bindForm, link } from "./views.js";

const COLUMNS = [
  ["Topic", (row) => [link("topic", { topic: row.topic }, code(row.topic)), row.filter && tag("filter")]],
  [
    "Class",
    (row) => (row.class === ">" ? "default" : row.class === null ? "–" : code(row.class)),
    "optional",
  ],
  ["Subscribers", (row) => number(row.subscribers), "number"],
  ["Retained messages", (row) => number(row.filter ? null : row.messages), "number"],
  ["Memory", (row) => bytes(row.filter ? null : row.bytes), "number optional"],
  ["Last message", (row) => ago(row.newest_age_ms), "number optional"],
];

/** Explains the subscription that clients have without asking for it, if it is among `names`. */
export const noticesNote = (names) =>
  names.includes("$notice.>") &&
  note(
    "Clients subscribe to ",
    code("$notice.>"),
    " when they connect, to receive notices from the operator.",
  );

export function startTopics() {
  bindForm("topics", (query) => load("topic-list", () => list(query)));
  bindForm("topic", ({ topic }) => topic && load("topic-messages", () => latestMessages(topic)));
}

async function list(query) {
  const [answer, shortened] = await Promise.all([get("/topics", query), get("/classes/shortened")]);
  return [...shortened.map(shortenedNote), ...describe(answer, query)];
}

/** Says which limits a class has for lack of disk space. */
const shortenedNote = (limits) =>
  note(
    "For lack of disk space, each topic of the class ",
    code(limits.class),
    ` keeps at most ${bytes(limits.retain_bytes)}`,
    limits.retain_seconds === null ? "" : ` for ${duration(limits.retain_seconds * 1000)}`,
    ", beside what the class always keeps. Enlarge the volumes to keep more.",
  );

function describe(answer, { prefix, order }) {
  const none = empty(
    prefix ? `No topic begins with “${prefix}”` : "No topics yet",
    "A topic is listed while it has subscribers or retained messages. You do not have to create it first.",
  );
  return [
    answer.topics.length ? table(answer.topics, COLUMNS) : none,
    answer.truncated &&
      note(
        `These are the ${answer.topics.length} largest topics. Enter the beginning of a name to find others.`,
      ),
    !prefix &&
      note(
        "Internal topics, whose names begin with ",
        code("$"),
        ", are left out. ",
        link("topics", { prefix: "$", order }, "Show internal topics"),
      ),
    noticesNote(answer.topics.map((row) => row.topic)),
    silentNote(answer),
  ];
}
