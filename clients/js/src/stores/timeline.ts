// The messages of a store, without I/O. A subscription appends to them, and pages of history are put before them.
//
//   … not loaded │ messages │ not yet received …
//              older      cursor of the subscription
//
// Each page ends at `older`, which begins where the subscription does. So no message is missing or repeated.

import type { HistoryPage, StoredMessage, SubscribedEvent } from "../events.js";
import { Cursor } from "../session/cursor.js";
import { partitionNumber, type Position } from "../wire/position.js";
import { isDeletion, isPurge, withSafeJson } from "./bodies.js";

export class Timeline {
  /** The oldest comes first. */
  messages: StoredMessage[] = [];
  hasGap = false;
  hasOlder = false;
  readonly #isFilter: boolean;
  #older: Cursor | undefined;
  /** The topics that were purged since a page was requested. Unset if no page is expected, or if it would not fit. */
  #purgedSinceRequest: Set<string> | undefined;

  /** Beyond `capacity`, the oldest messages are dropped. */
  constructor(
    isFilter: boolean,
    public capacity: number,
  ) {
    this.#isFilter = isFilter;
  }

  /** Notes where the subscription begins. Partitions that were unreachable at first begin in a later call. */
  begin(parts: SubscribedEvent["parts"]): void {
    for (const { partition, from } of parts) {
      const number = partitionNumber(partition);
      this.#older ??= this.#isFilter ? new Cursor([]) : Cursor.ofTopic(from);
      if (!this.#older.positionIn(number)) this.#older.advance(number, from);
    }
  }

  append(message: StoredMessage): void {
    if (isPurge(message)) return this.#purge(message.topic);
    if (!isDeletion(message)) this.messages.push(withSafeJson(message));
    this.#trim();
  }

  /** Drops the messages of a single topic up to a position, so that pages have to provide them again. */
  restart(position: Position): void {
    this.messages = [];
    this.#older = Cursor.ofTopic(position);
    this.hasOlder = true;
    this.#purgedSinceRequest = undefined;
  }

  /** Returns the cursor before which the next page has to be read. */
  requestPage(): string {
    this.#purgedSinceRequest = new Set();
    return String(this.#older);
  }

  /** Adds the requested page, unless the messages no longer begin where it ends. */
  prepend({ events, cursor, more }: HistoryPage): void {
    const purged = this.#purgedSinceRequest;
    this.#purgedSinceRequest = undefined;
    if (!purged) return;
    // After a split, the page of a new partition may repeat messages that were received from its parent.
    const present = new Set(this.messages.map(identityOf));
    const isNew = (message: StoredMessage) => !purged.has(message.topic) && !present.has(identityOf(message));
    const messages = events.filter((event) => event.type === "message");
    const added = messages.filter((message) => isNew(message) && !isDeletion(message));
    this.messages = [...added.map(withSafeJson), ...this.messages];
    // A gap before the marker of a purge is not reported, because those messages were removed on purpose.
    const start = this.#isFilter
      ? 0
      : events.findIndex((event) => event.type === "message" && isPurge(event)) + 1;
    this.hasGap ||= events.slice(start).some((event) => event.type === "gap");
    this.hasOlder = more;
    this.#older = Cursor.parse(cursor);
    this.#trim();
  }

  #purge(topic: string): void {
    this.messages = this.messages.filter((message) => message.topic !== topic);
    this.#purgedSinceRequest?.add(topic);
    if (this.#isFilter) return;
    this.hasGap = false;
    this.hasOlder = false;
    this.#purgedSinceRequest = undefined;
  }

  #trim(): void {
    while (this.messages.length > this.capacity) {
      const { partition, position } = this.messages.shift()!;
      this.#older!.advance(partitionNumber(partition), position);
      this.hasOlder = true;
      this.#purgedSinceRequest = undefined;
    }
  }
}

function identityOf({ topic, position }: StoredMessage): string {
  return `${position} ${topic}`;
}
