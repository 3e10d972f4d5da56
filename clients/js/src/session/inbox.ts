// Events of one subscription from their arrival to their acknowledgement, and the two cursors that follow them.
//
//   … acked │ with the application, or acknowledged after one that is │ returned │ queued …
//
// A process that resumes after the `acked` cursor misses nothing.

import type { SubscriptionEvent } from "../events.js";
import type { Position } from "../wire/position.js";
import { Cursor } from "./cursor.js";
import type { Release } from "./deliveries.js";
import { Queue } from "./queue.js";

enum State {
  AUTOMATIC,
  MANUAL,
  NACKED,
  ACKED,
}

export interface Entry {
  readonly event: SubscriptionEvent;
  /** How the event moves a cursor: to another cursor, or forward in one partition. */
  update?: Cursor | [partition: number, to: Position];
  /** Positions without a message that follow the event. The cursors move there together with it. */
  progress?: Map<number, Position>;
  readonly release?: Release;
  /** Unset while the entry is queued. `automatic`: acknowledged when the application asks for the next. */
  state?: State;
}

export class Inbox {
  manualAcks = false;
  /** After the last event that the application got. */
  returned: Cursor | undefined;
  /** Before the first event without an acknowledgement. */
  acked: Cursor | undefined;
  readonly #queued = new Queue<Entry>();
  readonly #unacked = new Queue<Entry>();
  #last: Entry | undefined;
  #nackedCount = 0;

  constructor(cursor: Cursor | undefined) {
    this.returned = cursor?.clone();
    this.acked = cursor?.clone();
  }

  /** Number of events after the `acked` cursor. */
  get backlog(): number {
    return this.#queued.length + this.#unacked.length;
  }

  /** Whether a message waits for the application. */
  get hasUnread(): boolean {
    return this.#queued.toArray().some(({ event }) => event.type === "message");
  }

  push(entry: Entry): void {
    this.#queued.push(entry);
  }

  /** Moves each cursor forward in a partition, as soon as it has passed all earlier events. */
  pushProgress(partition: number, to: Position): void {
    const last = this.#queued.at(this.#queued.length - 1) ?? this.#unacked.at(this.#unacked.length - 1);
    if (this.#queued.length === 0) this.returned?.advance(partition, to);
    if (last) (last.progress ??= new Map()).set(partition, to);
    else this.acked?.advance(partition, to);
  }

  /** Acknowledges the last event, unless it needs a manual ack, and returns the next one. */
  next(): Entry | undefined {
    this.ackLast();
    this.#last = this.#nackedCount > 0 ? this.#redeliver() : this.#takeQueued();
    return this.#last;
  }

  /** Acknowledges the last event, unless it needs a manual ack. */
  ackLast(): void {
    if (this.#last?.state === State.AUTOMATIC) this.#finish(this.#last);
  }

  /** Has no effect unless the entry waits for a manual ack. */
  ack(entry: Entry): void {
    if (entry.state === State.MANUAL) this.#finish(entry);
  }

  /** Has no effect unless the entry waits for a manual ack. */
  nack(entry: Entry): void {
    if (entry.state !== State.MANUAL) return;
    entry.state = State.NACKED;
    this.#nackedCount++;
  }

  /** Drops all events and releases their frames. The cursors stay. */
  clear(): void {
    for (let entry; (entry = this.#unacked.shift() ?? this.#queued.shift());) {
      entry.state = State.ACKED;
      entry.release?.(true);
    }
    this.#nackedCount = 0;
  }

  /** Removes partitions that a filter no longer covers from the cursors. */
  retain(received: Cursor): void {
    retain(this.acked, this.#unacked, received);
    retain(this.returned, this.#queued, received);
  }

  #takeQueued(): Entry | undefined {
    const entry = this.#queued.shift();
    if (!entry) return;
    entry.state = this.manualAcks && entry.event.type === "message" ? State.MANUAL : State.AUTOMATIC;
    this.returned = moved(this.returned, entry);
    this.#unacked.push(entry);
    return entry;
  }

  #redeliver(): Entry {
    const entry = this.#unacked.toArray().find(({ state }) => state === State.NACKED)!;
    entry.state = State.MANUAL;
    if (entry.event.type === "message") entry.event.attempt++;
    this.#nackedCount--;
    return entry;
  }

  #finish(entry: Entry): void {
    entry.state = State.ACKED;
    entry.release?.();
    while (this.#unacked.at(0)?.state === State.ACKED) this.acked = moved(this.acked, this.#unacked.shift()!);
  }
}

function moved(cursor: Cursor | undefined, { update, progress }: Entry): Cursor | undefined {
  if (update instanceof Cursor) cursor = update.clone();
  else if (update) cursor?.advance(update[0], update[1]);
  progress?.forEach((to, partition) => cursor?.advance(partition, to));
  return cursor;
}

/**
 * A cursor keeps its former partitions, and moves in them, until it has all those of `received`. A node finds the
 * position in a partition that a split has added from the one in its parent.
 */
function retain(cursor: Cursor | undefined, following: Queue<Entry>, received: Cursor): void {
  const keep = (partition: number) => !!received.positionIn(partition);
  const drop = (from?: Cursor) =>
    received.parts().every(([partition]) => from?.positionIn(partition)) && from?.retain(keep);
  let hasKept = drop(cursor);
  for (const entry of following.toArray()) {
    if (entry.update instanceof Cursor) hasKept = drop(entry.update);
    else if (entry.update && hasKept && !keep(entry.update[0])) entry.update = undefined;
    entry.progress?.forEach(
      (_, partition) => hasKept && !keep(partition) && entry.progress?.delete(partition),
    );
  }
}
