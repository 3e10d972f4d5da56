// One subscription over all connections: checks each frame against the last received position, and turns it
// into events. A new connection resumes after that position, so queued events are not requested again.
// A member of a consumer group has no cursors for the application, and each SUBSCRIBED resets its positions.

import type { SubscribeError } from "../errors.js";
import type { GapEvent } from "../events.js";
import { ReceivedMessage } from "../message.js";
import { withMethods } from "../methods.js";
import { type PartCursor, type Replay, ReplayKind, type Start } from "../wire/client-frames.js";
import { PARTITIONS_MAX } from "../wire/limits.js";
import type { Delivery, Gap, Part } from "../wire/node-frames.js";
import { ORIGIN, nameWithoutLane, Position } from "../wire/position.js";
import { hasWildcard, matches, topicFault } from "../wire/topic.js";
import { type Context, OutputKind } from "./context.js";
import { Cursor } from "./cursor.js";
import type { Release } from "./deliveries.js";
import { type Entry, Inbox } from "./inbox.js";

/** Number of the subscription to the system topics. */
export const SYSTEM = 0xffff_ffff;

export type From = "new" | "last" | "first" | Cursor | Replay;

export class Stream {
  /** Unset while nothing is subscribed to the system topics; their events are dropped then. */
  inbox: Inbox | undefined;
  received: Cursor | undefined;
  /** No further events arrive. Never set for the system topics. */
  isEnded = false;
  /** Why the subscription has ended, if that was a failure. */
  error: SubscribeError | undefined;
  /** Number of the SUBSCRIBE frame on the current connection. */
  requestSeq: number | undefined;
  /** Whether the node of the current connection serves all its partitions. Unset before the first SUBSCRIBED. */
  isServed: boolean | undefined;
  /** It is not requested until it has a token. */
  isHeld = false;
  /** It was refused for its rights since it last began, and is requested again with a new token. */
  hasRetried = false;
  /** Channels on the current connection. */
  channels = new Set<number>();
  /** Its group keeps no order. */
  isUnordered = false;
  /** It makes the user present in its topic. */
  hasPresence = true;
  readonly isFilter: boolean;
  readonly #context: Context;
  #from: From;
  #hasBegun = false;
  /** Partitions that the node can't reach, as the application knows. */
  #unreachable: number[] = [];
  /**
   * Partitions that have been out of reach since the subscription began. One that is added later is not among
   * them: it continues topics of another partition, so none of its messages is too old.
   */
  #notBegun: number[] = [];
  /** Where the replay ends in each partition: the head at which it began. */
  #replayEnds: Cursor | undefined;
  /** Last positions in partitions that the filter has lost. A node with older metadata may send them again. */
  readonly #former = new Map<number, Position>();
  /** The node sends messages up to here because SUBSCRIBE had no position. They don't count as duplicates. */
  readonly #tooOld = new Map<number, Position>();

  constructor(
    context: Context,
    readonly id: number,
    readonly topic: string,
    from: From,
    readonly group?: string,
  ) {
    this.#context = context;
    this.#from = from;
    this.isFilter = hasWildcard(topic);
    if (from instanceof Cursor) this.received = from.clone();
  }

  /** Where to begin on a new connection. */
  get start(): Start {
    if (this.group) return { group: this.group, unordered: this.isUnordered };
    const from = this.#from;
    if (!Array.isArray(from)) return this.received?.toStart() ?? (from as Start);
    const cursors = (this.received?.parts() ?? []).map(([partition, position]): PartCursor => {
      const end = this.#replayEnds?.positionIn(partition);
      const isReplaying = end && (!this.#hasBegun || end.isAfter(position));
      return [this.isFilter ? partition : 0, position, isReplaying ? end.offset : undefined];
    });
    const isOver = this.#notBegun.length === 0 && cursors.every(([, , replayTo]) => replayTo === undefined);
    return isOver && this.received ? this.received.toStart() : { replay: from, cursors };
  }

  /** Replaces the start, before it is sent, with a replay that ends at a cursor or else at the heads. */
  replayBefore(replay: Replay, ends: Cursor | undefined): void {
    this.#from = replay;
    this.#replayEnds = ends?.clone();
    this.received =
      ends &&
      new Cursor(ends.parts().map(([partition, end]) => [partition, new Position(end.generation, 0n)]));
  }

  /** The topic of a delivery; `undefined` if it does not belong to this subscription. */
  topicOf({ topic }: Delivery): string | undefined {
    if (this.id !== SYSTEM && !this.isFilter)
      return (topic ?? this.topic) === this.topic ? this.topic : undefined;
    if (topic && !topicFault(topic) && (this.id === SYSTEM || matches(this.topic, topic))) return topic;
  }

  /** A node without the feature *ranges* also replays a partition that began after the cursor of a page. */
  limitPage(part: Part): Part {
    const isOlder = ([, { generation }]: [number, Position]) => generation < part.from.generation;
    return this.#isNewPage && this.received?.parts().every(isOlder)
      ? { ...part, head: part.from, gap: false }
      : part;
  }

  get #isNewPage(): boolean {
    return !this.#hasBegun && Array.isArray(this.#from) && this.#from[0] === ReplayKind.RECENT;
  }

  /** With `isComplete`, partitions without a part do not belong to the subscription any more. */
  handleSubscribed(parts: Part[], isComplete: boolean): void {
    this.hasRetried = false;
    this.isServed = !parts.some((part) => part.waits);
    if (this.group) {
      this.received = new Cursor([]);
      this.#unreachable = [];
    }
    // After a restore, a split may use the number of a former partition for a new one.
    for (const { partition, from } of parts) {
      if (from.generation > (this.#former.get(partition) ?? from).generation) this.#former.delete(partition);
    }
    // A partition that a split adds during a replay continues that, up to the head that the node reports for it.
    const isReplaying = (this.start as { replay?: Replay }).replay;
    const [wasUnreachable, notBegun] = [this.#unreachable, this.#notBegun];
    this.#unreachable = parts.filter((part) => part.waits).map((part) => part.partition);
    this.#notBegun = this.#unreachable.filter((partition) => !this.received || notBegun.includes(partition));
    const begun = parts.filter((part) => !part.waits).map((part) => this.#skipOld(part, notBegun));
    const isKnown = (partition: number) =>
      this.received?.positionIn(partition) || this.#former.has(partition);
    const added = begun.filter(
      ({ partition }) => !this.#hasBegun || wasUnreachable.includes(partition) || !isKnown(partition),
    );
    if (Array.isArray(this.#from)) {
      const begins = ({ partition }: Part) =>
        !this.#hasBegun || notBegun.includes(partition) || (isReplaying && !isKnown(partition));
      this.#addReplayEnds(begun.filter(begins));
    }
    this.#addPositions(begun);
    // The cursor of a topic has no partition, and so stays valid in another one.
    if (this.isFilter && isComplete && !this.group)
      this.#retain(new Set(parts.map((part) => part.partition)));

    const lost = this.#unreachable.filter((partition) => !wasUnreachable.includes(partition));
    const { topic } = this;
    if (lost.length > 0)
      this.#push({
        event: { type: "unreachable", topic, partitions: [...new Set(lost.map(nameWithoutLane))] },
      });
    if (added.length === 0 && !this.group) return this.notify();
    this.#hasBegun = true;
    const reported = added.map(({ partition, from, head, count, gap }) => {
      return { partition: nameWithoutLane(partition), from, head, replayCount: count, gap };
    });
    // A generation is the time at which it began.
    const historySince = new Date(Math.max(0, ...added.map(({ head }) => Number(head.generation))));
    const toJSON = () => ({ type: "subscribed", topic, history_since: historySince.toISOString() }) as const;
    const event = withMethods({ type: "subscribed", topic, parts: reported, historySince } as const, {
      toJSON,
    });
    this.#push({ event, update: this.received?.clone() });
  }

  handleDelivery(delivery: Delivery, topic: string, partition: number, release: Release): void {
    const { position } = delivery;
    if (this.#isRepeated(partition, position)) return release();
    const cursor = this.received?.positionIn(partition);
    const previous = new Position(position.generation, delivery.prev);
    if (cursor && previous.isAfter(cursor)) {
      this.#pushGap(partition, cursor, previous, delivery.skipped ? "conflated" : "silent");
    }
    this.#context.stats[this.inbox ? "messages" : "systemDropped"]++;
    this.received?.advance(partition, position);
    const event = new ReceivedMessage(delivery, topic, nameWithoutLane(partition));
    this.#push({ event, update: [partition, position], release });
  }

  handleGap({ from, to, reason, through }: Gap, partition: number, release: Release): void {
    const end = through ? new Position(to.generation, through) : to;
    if (this.#isRepeated(partition, end)) return release();
    const cursor = this.received?.positionIn(partition);
    if (cursor?.isAfter(from) && (this.group ? to : end).isAfter(cursor)) from = cursor;
    if (from.isAfter(to)) to = from;
    // Another connection has reported the new generation, and the node has not said why the rest is missing.
    if (reason === "generation" && from.generation === to.generation) reason = "uncertain";
    this.#pushGap(partition, from, to, reason, release, end);
  }

  /** The node has ended the subscription, or another connection has to request it again. */
  handleInterrupted(): void {
    this.requestSeq = undefined;
    this.channels.clear();
    this.isServed &&= false;
    this.notify();
  }

  /** Moves the cursors past positions without a matching message. The application gets no event. */
  handleProgress(partition: number, to: Position): void {
    const cursor = this.received?.positionIn(partition);
    if (cursor && !to.isAfter(cursor)) return;
    this.received?.advance(partition, to);
    if (!this.group) this.inbox?.pushProgress(partition, to);
    // This may complete a page of history.
    this.notify();
  }

  /** Tells the driver that the application has something to read. */
  notify(): void {
    const { outputs } = this.#context;
    const last = outputs[outputs.length - 1];
    if (last?.kind === OutputKind.READABLE && last.subscription === this.id) return;
    outputs.push({ kind: OutputKind.READABLE, subscription: this.id });
  }

  /**
   * A node sends everything from a partition that the cursor lacks, after a gap for its earlier generations.
   * The application has missed nothing in those, and may have asked only for new messages.
   */
  #skipOld(part: Part, notBegun: number[]): Part {
    if (typeof this.#from !== "string" || part.from.isAfter(ORIGIN) || !notBegun.includes(part.partition))
      return part;
    const isNew = this.#from === "new";
    const from = isNew ? part.head : new Position(part.head.generation, 0n);
    this.#tooOld.set(part.partition, from);
    return { ...part, from, count: isNew ? 0 : part.count, gap: false };
  }

  #addReplayEnds(begun: Part[]): void {
    for (const { partition, head } of begun) {
      this.#replayEnds ??= this.isFilter ? new Cursor([]) : Cursor.ofTopic(head);
      const requested = this.#replayEnds.positionIn(partition);
      if (!requested || requested.isAfter(head)) this.#replayEnds.advance(partition, head);
    }
  }

  #addPositions(begun: Part[]): void {
    for (const { partition, from } of begun) {
      this.received ??= this.isFilter ? new Cursor([]) : Cursor.ofTopic(from);
      // A requested position stays even if the node begins later: the next message then reveals the gap.
      const requested = this.received.positionIn(partition);
      // A page of history may begin in a later generation than its cursor.
      if (requested && !(this.#isNewPage && from.isAfter(requested))) continue;
      const former = this.#former.get(partition);
      if (former) this.#tooOld.set(partition, former);
      this.received.advance(partition, former ?? from);
    }
  }

  #retain(partitions: Set<number>): void {
    if (!this.received) return;
    const keep = (partition: number) => partitions.has(partition);
    for (const [partition, position] of this.received.parts()) {
      if (!keep(partition)) this.#former.set(partition, position);
    }
    while (this.#former.size > PARTITIONS_MAX) this.#former.delete(Math.min(...this.#former.keys()));
    for (const partition of this.#tooOld.keys()) {
      if (!keep(partition) && !this.#former.has(partition)) this.#tooOld.delete(partition);
    }
    this.received.retain(keep);
    this.inbox?.retain(this.received);
  }

  /** Whether the position was received before. Counts it if the node could have known. */
  #isRepeated(partition: number, position: Position): boolean {
    const cursor = this.received?.positionIn(partition);
    if (!cursor || position.isAfter(cursor) || this.group) return false;
    const tooOld = this.#tooOld.get(partition);
    if (!tooOld || position.isAfter(tooOld)) this.#context.stats.duplicatesDropped++;
    return true;
  }

  #pushGap(
    partition: number,
    from: Position,
    to: Position,
    reason: GapEvent["reason"],
    release?: Release,
    end = to,
  ): void {
    this.#context.stats[reason === "silent" ? "silentGaps" : "gapsReported"]++;
    this.received?.advance(partition, to);
    const event = {
      type: "gap",
      topic: this.topic,
      partition: nameWithoutLane(partition),
      from,
      to: end,
      reason,
    } as const;
    this.#push({ event, update: [partition, to], release });
  }

  #push(entry: Entry): void {
    if (!this.inbox) return entry.release?.();
    if (this.group) entry.update = undefined;
    this.inbox.push(entry);
    this.notify();
  }
}
