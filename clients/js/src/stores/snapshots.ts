// What all snapshots of the stores share, and the loops that keep those of last values and of members up to date.

import type { Client, SubscribeOptions } from "../client.js";
import type { Token } from "../config.js";
import type { Member, StoredMessage, SubscribedEvent, SubscriptionState } from "../events.js";
import { Cursor } from "../session/cursor.js";
import { partitionNumber } from "../wire/position.js";
import { isDeletion, withSafeJson } from "./bodies.js";
import type { Run } from "./source.js";

/** The pause before a store asks again for last values or for a page of history. */
const RETRY_MS = 1000;

/** What all snapshots have. A snapshot keeps its data in every state. */
export interface Snapshot {
  /** It is `live` while the data is complete and a node keeps it up to date. */
  readonly state: SubscriptionState;
  /** Why the state is `failed`. This is a `SubscribeError`, or a `ConnectionError` if the client's token was refused. */
  readonly error?: Error;
}

/** The last values of a topic or filter. */
export interface Values extends Snapshot {
  /** The last value of each topic that has one. */
  readonly values: ReadonlyMap<string, StoredMessage>;
}

/** The users who are subscribed to a topic. */
export interface Members extends Snapshot {
  readonly members: readonly Member[];
}

export const NO_VALUES: Values = { state: "loading", values: new Map() };
export const NO_MEMBERS: Members = { state: "loading", members: [] };

/** How a loop reports to its store. */
export interface Reporter<Data> {
  /** Returns a copy of the data. The loop sets it once. */
  copy: () => Data;
  /** Whether the first data has been read. */
  isLoaded: boolean;
  /** To be called after each change. */
  changed(): void;
  /** Gets the state of the subscription. */
  onState(state: SubscriptionState): void;
}

export type DataOf<Value> = Omit<Value, keyof Snapshot>;

/** Emits one snapshot for all changes that arrive together, so that a replay is copied and rendered once. */
export function batched<Value extends Snapshot>(
  client: Client,
  initial: Value,
  follow: (reporter: Reporter<DataOf<Value>>, signal: AbortSignal) => Promise<void>,
): Run<Value> {
  return async (emit, signal) => {
    let timer: ReturnType<typeof setTimeout> | undefined;
    let isServed = false;
    let state: SubscriptionState = "loading";
    const emitChanges = () => {
      timer = undefined;
      if (isServed && reporter.isLoaded) state = "live";
      else if (state === "live") state = "interrupted";
      emit({ ...reporter.copy(), state } as Value);
    };
    let hasEnded = false;
    const reporter: Reporter<DataOf<Value>> = {
      copy: () => initial,
      isLoaded: false,
      changed() {
        if (!hasEnded) timer ??= setTimeout(emitChanges);
      },
      onState(next) {
        isServed = next === "live";
        reporter.changed();
      },
    };
    const ending = await endingOf(client, follow(reporter, signal));
    hasEnded = true;
    clearTimeout(timer);
    if (!signal.aborted) emit({ ...reporter.copy(), ...ending } as Value);
  };
}

/** Waits for the end of a loop. A client that has closed itself, because its token was refused, is a failure. */
export async function endingOf(client: Client, loop: Promise<void>): Promise<Snapshot> {
  try {
    await loop;
  } catch (error) {
    if (client.status.state !== "closed") return { state: "failed", error: error as Error };
  }
  return client.refusal ? { state: "failed", error: client.refusal } : { state: "closed" };
}

export function pauseBeforeRetry(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, RETRY_MS));
}

export function followValues(client: Client, topic: string, options: SubscribeOptions): Run<Values> {
  return batched(client, NO_VALUES, async (reporter, signal) => {
    let shown = NO_VALUES.values;
    reporter.copy = () => ({ values: new Map(shown) });
    for (;;) {
      const values = new Map<string, StoredMessage>();
      let parts: SubscribedEvent["parts"] | undefined;
      // After a gap, the former values stay on the page until the new ones are complete.
      const onProgress = () => {
        if (!parts || !hasReachedHeads(subscription.cursor!, parts)) return;
        parts = undefined;
        shown = values;
        reporter.isLoaded = true;
        reporter.changed();
      };
      const { onState } = reporter;
      const subscription = client.subscribe(topic, {
        ...options,
        start: "values",
        signal,
        onState,
        onProgress,
      });
      for await (const event of subscription) {
        // The gap may hide a new value or a deletion.
        if (event.type === "gap" && event.reason !== "conflated") break;
        if (event.type === "subscribed") {
          // A partition that starts late has values that are still to come.
          parts = [...(parts ?? []), ...event.parts];
          reporter.isLoaded = false;
        }
        if (event.type === "message" && isDeletion(event)) values.delete(event.topic);
        else if (event.type === "message" && event.lastValue) values.set(event.topic, withSafeJson(event));
        onProgress();
        reporter.changed();
      }
      parts = undefined;
      reporter.isLoaded = false;
      if (client.status.state === "closed") return;
      await pauseBeforeRetry();
    }
  });
}

export function followMembers(client: Client, topic: string, token: Token | undefined): Run<Members> {
  return batched(client, NO_MEMBERS, async (reporter, signal) => {
    const presence = client.presence(topic, { token, signal, onState: reporter.onState });
    reporter.copy = () => ({ members: presence.members });
    reporter.isLoaded = true;
    for await (const _ of presence) reporter.changed();
  });
}

/** Whether a replay is complete. A partition that the cursor has lost in a split continues in others. */
function hasReachedHeads(cursor: string, parts: SubscribedEvent["parts"]): boolean {
  const parsed = Cursor.parse(cursor);
  return parts.every(({ partition, head }) => {
    const position = parsed?.positionIn(partitionNumber(partition));
    return !position || !head.isAfter(position);
  });
}
