// One page of the history of a topic or filter: reads a subscription up to an end position in each partition,
// merges the partitions by time, and keeps the newest messages (backwards) or the oldest ones (forwards).

import { SubscribeError } from "../errors.js";
import type { GapEvent, HistoryPage, HistoryRange, StoredMessage, SubscribedEvent } from "../events.js";
import { ReplayKind } from "../wire/client-frames.js";
import { RECENT_MAX } from "../wire/limits.js";
import { ORIGIN, partitionNumber, Position } from "../wire/position.js";
import { Cursor } from "./cursor.js";
import type { Stream } from "./stream.js";
import { invalidSubscription, parseCursor, type Subscriptions } from "./subscriptions.js";

const LIMIT_DEFAULT = 100;

/** A page ends with the message at which its bodies exceed this size. */
const PAGE_BYTES_MAX = 1 << 20;

/** The progress in one partition. */
interface Scan {
  /** The last position to read. Forwards, it moves back before each event that does not fit into the page. */
  end: Position;
  /** Time of the last message, which also sorts the gaps after it. */
  timeMs: number;
  /** The gap between `end` and the cursor, if a new generation has lost those messages. */
  lost: GapEvent | undefined;
}

interface Item {
  event: StoredMessage | GapEvent;
  scan: Scan;
  timeMs: number;
}

export class History {
  readonly stream: Stream;
  /** A change of the classes has given the filter other partitions, so the page has to be read again. */
  isOutdated = false;
  readonly #limit: number;
  readonly #isBackwards: boolean;
  readonly #before: Cursor | undefined;
  /** Older messages are left out. They can come if the node was lagging when the subscription began. */
  readonly #sinceMs: number;
  /** By partition. Empty until the subscription has begun. */
  readonly #scans = new Map<number, Scan>();
  /** Sorted by time, partition and position. */
  readonly #items: Item[] = [];
  #messageCount = 0;
  #bodyBytes = 0;
  #hasMore = false;
  #historySince = new Date(0);

  /** Subscribes; the caller ends the subscription. Throws a {@link SubscribeError}. */
  constructor(subscriptions: Subscriptions, topic: string, range: HistoryRange) {
    const { limit = LIMIT_DEFAULT, before, after, since, oldest } = range;
    if (!Number.isInteger(limit) || limit < 1 || limit > RECENT_MAX) {
      throw invalidSubscription(topic, `use a limit from 1 to ${RECENT_MAX}`);
    }
    if ([before, after, since, oldest || undefined].filter((it) => it !== undefined).length > 1) {
      throw invalidSubscription(topic, "use only one of before, after, since and oldest");
    }
    this.#limit = limit;
    if (before !== undefined) this.#before = parseCursor(topic, before);
    // A subscription would also accept the name of a start.
    if (after !== undefined) parseCursor(topic, after);
    const from = oldest ? "first" : (after ?? (since === undefined ? since : new Date(since)));
    this.#isBackwards = !from;
    this.#sinceMs = from instanceof Date ? +from : 0;
    this.stream = subscriptions.add(topic, from);
    this.stream.hasPresence = false;
    // The additional message shows whether there is an older page.
    if (!from) this.stream.replayBefore([ReplayKind.RECENT, Math.min(limit + 1, RECENT_MAX)], this.#before);
  }

  /** Reads the queued events, and returns the page if it is complete. Throws a {@link SubscribeError}. */
  poll(): HistoryPage | undefined {
    const { stream } = this;
    for (let entry; (entry = stream.inbox?.next());) {
      const { event } = entry;
      if (event.type === "message" || event.type === "gap") this.#add(event);
      else if (event.type === "subscribed" && this.#scans.size === 0) this.#begin(event);
      else {
        this.isOutdated = event.type === "subscribed";
        throw this.#unreachableError();
      }
    }
    if (stream.error) throw stream.error;
    let isComplete = this.#scans.size > 0;
    for (const [partition, { end }] of this.#scans) {
      const position = stream.received!.positionIn(partition);
      // The filter has lost the partition in a change of the classes.
      if (!position) throw this.#unreachableError();
      if (end.isAfter(position)) isComplete = false;
    }
    if (isComplete) return this.#page();
  }

  #begin({ parts, historySince }: SubscribedEvent): void {
    this.#historySince = historySince;
    for (const { partition, from, head, gap } of parts) {
      let end = from.isAfter(head) ? from : head;
      let lost: GapEvent | undefined;
      const bound = this.#before?.positionIn(partitionNumber(partition));
      if (bound && bound.generation >= from.generation) {
        // The head of a lagging node may be before the bound. The node sends the rest when it has caught up.
        if (bound.generation === end.generation || end.isAfter(bound)) end = bound;
      } else if (this.#before) {
        // The node reports as the head how much of the range a child or a later generation has.
        if (!end.isAfter(from)) end = new Position(end.generation, 0n);
        const earlier = this.#before.parts().filter(([, { generation }]) => generation < end.generation);
        const latest = (a: Position, [, b]: [number, Position]) => (b.isAfter(a) ? b : a);
        if (gap && earlier.length > 0) {
          const kept = new Position((bound ?? earlier.reduce(latest, ORIGIN)).generation, end.offset);
          lost = {
            type: "gap",
            topic: this.stream.topic,
            partition,
            from: kept,
            to: end,
            reason: "generation",
          };
        }
      }
      this.#scans.set(this.#keyOf(partition), { end, timeMs: 0, lost });
    }
  }

  #add(event: Item["event"]): void {
    const scan = this.#scans.get(this.#keyOf(event.partition));
    if (!scan?.end.isAfter(positionBefore(event))) return;
    if (event.type === "message") {
      if (+event.time < this.#sinceMs) return;
      // A new generation may begin with an earlier time, but the order of a partition must stay.
      scan.timeMs = Math.max(scan.timeMs, +event.time);
      this.#messageCount++;
      this.#bodyBytes += event.body.length;
    } else if (event.to.isAfter(scan.end)) {
      event.to = scan.end;
    }
    const { timeMs } = scan;
    const isLater = (other: Item) =>
      (other.timeMs - timeMs || partitionNumber(other.event.partition) - partitionNumber(event.partition)) >
      0;
    let at = this.#items.length;
    while (at > 0 && isLater(this.#items[at - 1]!)) at--;
    this.#items.splice(at, 0, { event, scan, timeMs });
    this.#trim();
  }

  /** Drops the events that belong to the next page. */
  #trim(): void {
    const [items, step] = [this.#items, this.#isBackwards ? 1 : -1];
    while (this.#messageCount > 1) {
      let at = this.#isBackwards ? 0 : items.length - 1;
      while (items[at]!.event.type !== "message") at += step;
      const restBytes = this.#bodyBytes - (items[at]!.event as StoredMessage).body.length;
      if (this.#messageCount <= this.#limit && restBytes <= PAGE_BYTES_MAX) return;
      this.#messageCount--;
      this.#bodyBytes = restBytes;
      this.#hasMore = true;
      if (this.#isBackwards) items.splice(0, at + 1);
      else for (const { event, scan } of items.splice(at).reverse()) scan.end = positionBefore(event);
    }
  }

  #page(): HistoryPage {
    // A node replays no more messages than this, so it can't show that there is an older one.
    const more = this.#hasMore || (this.#isBackwards && this.#messageCount === RECENT_MAX);
    const begun = new Set<Scan>();
    const events = [];
    const ranges = new Map<Scan, GapEvent>();
    for (const { event, scan } of this.#items) {
      if (this.#isBackwards && !begun.has(scan)) {
        // A gap before the oldest message of its partition is reported by the next page, if there is one.
        if (event.type === "gap" && more) continue;
        if (event.type === "message") {
          begun.add(scan);
          scan.end = positionBefore(event);
        }
      }
      if (event.type === "gap" && event.reason === "uncertain" && this.stream.isFilter) {
        // The first such gap of a partition stands for the later ones.
        const first = ranges.get(scan);
        if (first?.to.generation === event.to.generation) {
          if (event.to.isAfter(first.to)) first.to = event.to;
          continue;
        }
        ranges.set(scan, event);
      }
      events.push(event);
    }
    for (const { lost } of this.#scans.values()) if (lost) events.push(lost);
    const ends = [...this.#scans].map(([partition, { end }]): [number, Position] => [partition, end]);
    const cursor = this.stream.isFilter ? new Cursor(ends) : ends[0]![1];
    return { events, cursor: String(cursor), more, historySince: this.#historySince };
  }

  /** A topic has one scan, even if it moves to another partition. */
  #keyOf(partition: string): number {
    return this.stream.isFilter ? partitionNumber(partition) : 0;
  }

  #unreachableError(): SubscribeError {
    const message = `history of "${this.stream.topic}" is unavailable, because the node can't reach one of its partitions; try again later`;
    return new SubscribeError("unreachable", message, { retryable: true });
  }
}

function positionBefore(event: Item["event"]): Position {
  if (event.type === "gap") return event.from;
  return new Position(event.position.generation, event.position.offset - 1n);
}
