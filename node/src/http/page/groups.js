// The view of the consumer groups, the one with the largest lag first.

import { get, load, poll } from "./api.js";
import { code, element, empty, note, state, table } from "./dom.js";
import { counted, number } from "./format.js";
import { silentNote } from "./nodes.js";
import { userLink } from "./user.js";
import { currentView, onView } from "./views.js";

const REFRESH_PAUSE_MS = 5000;

/** A row names at most this many members. */
const NAMED_MAX = 3;

const COLUMNS = [
  ["Group", ({ group }) => element("strong", "", group)],
  ["Topic", ({ topic }) => code(topic)],
  [
    "State",
    ({ members }) =>
      members.length ? state("good", counted(members.length, "member")) : state("warn", "no members"),
  ],
  ["Members", ({ members }) => describeMembers(members), "optional"],
  [
    "Lag",
    ({ lag, lag_is_upper_bound }) => (lag && lag_is_upper_bound ? "at most " : "") + number(lag),
    "number",
  ],
];

export function startGroups() {
  const refresh = () => load("group-list", async () => describe(await get("/groups")));
  onView("groups", refresh);
  poll(REFRESH_PAUSE_MS, () => currentView().name === "groups" && refresh());
}

function describe(answer) {
  const groups = answer.groups.toSorted((a, b) => b.lag - a.lag);
  const none = empty(
    "No consumer groups yet",
    "The members of a group share the messages of a topic. To start one, run `multibeam sub jobs --group workers`.",
  );
  return [
    groups.length ? table(groups, COLUMNS) : none,
    answer.truncated &&
      note("There are more groups. To see one of them, use ", code("multibeam groups"), "."),
    silentNote(answer),
  ];
}

function describeMembers(members) {
  const named = members.slice(0, NAMED_MAX).flatMap((member, at) => [at > 0 && ", ", userLink(member)]);
  return members.length
    ? [...named, members.length > NAMED_MAX && ` and ${members.length - NAMED_MAX} more`]
    : "–";
}
