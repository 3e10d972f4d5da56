// The snapshots of the stores, and the loops that keep them up to date.

import type { Client, SubscribeOptions } from "../client.js";
import type { Token } from "../config.js";
import type { Member, Message } from "../events.js";
import type { Run } from "./source.js";

/** The pause before the last values are read again after a gap. */
const RELOAD_MS = 1000;

/** What all snapshots have. */
export interface Snapshot {
  /** `loading` until the subscription has started, and `failed` after the node has refused or ended it. */
  readonly state: "loading" | "live" | "failed";
  /** Why it has failed. This is usually a `SubscribeError`. */
  readonly error?: Error;
}

/** The newest messages of a topic or filter. */
export interface Messages extends Snapshot {
  /** The oldest comes first. */
  readonly messages: readonly Message[];
  /** Whether messages are missing, because the node has reported a gap or because there were more than `limit`. */
  readonly isIncomplete: boolean;
}

/** The last values of a topic or filter. */
export interface Values extends Snapshot {
  /** The last value of each topic that has one. */
  readonly values: ReadonlyMap<string, Message>;
}

/** The users who are subscribed to a topic. */
export interface Members extends Snapshot {
  readonly members: readonly Member[];
}

export const NO_MESSAGES: Messages = { state: "loading", messages: [], isIncomplete: false };
export const NO_VALUES: Values = { state: "loading", values: new Map() };
export const NO_MEMBERS: Members = { state: "loading", members: [] };

/** Keeps the data of a snapshot up to date. It calls `changed` after each change, with a function that copies the data. */
type Follow<Data> = (changed: (copy: () => Data) => void, signal: AbortSignal) => Promise<void>;

/** Emits one snapshot for all changes that arrive together, so that a replay is copied and rendered once. */
function batched<Value extends Snapshot>(
  initial: Value,
  follow: Follow<Omit<Value, keyof Snapshot>>,
): Run<Value> {
  return async (emit, signal) => {
    let copy = (): Omit<Value, keyof Snapshot> => initial;
    let timer: ReturnType<typeof setTimeout> | undefined;
    const emitLive = () => {
      timer = undefined;
      emit({ ...copy(), state: "live" } as Value);
    };
    try {
      await follow((next) => {
        copy = next;
        timer ??= setTimeout(emitLive);
      }, signal);
    } catch (error) {
      clearTimeout(timer);
      if (!signal.aborted) emit({ ...copy(), state: "failed", error } as Value);
    }
  };
}

export function followMessages(
  client: Client,
  topic: string,
  options: SubscribeOptions,
  limit: number,
): Run<Messages> {
  return batched(NO_MESSAGES, async (changed, signal) => {
    const messages: Message[] = [];
    let isIncomplete = false;
    for await (const event of client.subscribe(topic, { ...options, signal })) {
      if (event.type === "message") messages.push(event);
      isIncomplete ||= event.type === "gap" || messages.length > limit;
      if (messages.length > limit) messages.shift();
      changed(() => ({ messages: [...messages], isIncomplete }));
    }
  });
}

export function followValues(client: Client, topic: string, token: Token | undefined): Run<Values> {
  return batched(NO_VALUES, async (changed, signal) => {
    while (client.status.state !== "closed") {
      const values = new Map<string, Message>();
      for await (const event of client.subscribe(topic, { start: "values", token, signal })) {
        // The gap may hide a new value or a deletion.
        if (event.type === "gap" && event.reason !== "conflated") break;
        if (event.type === "message" && event.lastValue) {
          if (event.body.length > 0) values.set(event.topic, event);
          else values.delete(event.topic);
        }
        changed(() => ({ values: new Map(values) }));
      }
      await new Promise((resolve) => setTimeout(resolve, RELOAD_MS));
    }
  });
}

export function followMembers(client: Client, topic: string, token: Token | undefined): Run<Members> {
  return batched(NO_MEMBERS, async (changed, signal) => {
    const presence = client.presence(topic, { token, signal });
    for await (const _ of presence) changed(() => ({ members: presence.members }));
  });
}
