// Entry point `multibeam/stores`: subscriptions with callbacks, which the components of a page share.

import type { Client, SubscribeOptions } from "./client.js";
import type { Token } from "./config.js";
import type { Status, SubscriptionEvent } from "./events.js";
import {
  followMembers,
  followMessages,
  followValues,
  type Members,
  type Messages,
  NO_MEMBERS,
  NO_MESSAGES,
  NO_VALUES,
  type Values,
} from "./stores/snapshots.js";
import { findSource, openSource, type Run } from "./stores/source.js";

export type { Members, Messages, Snapshot, Values } from "./stores/snapshots.js";

const MESSAGES_KEPT = 10_000;

/**
 * A value that changes over time. It fits `useSyncExternalStore` of React and the store contract of Svelte.
 *
 * Creating a store has no effect. Its subscription is open while it has a listener, and all stores of a client with the
 * same arguments share that subscription.
 */
export interface Store<Value> {
  /** Returns the current value. It is the same object until something changes. */
  get(): Value;
  /** Calls the listener now and after each change, until you call the returned function. */
  subscribe(listener: (value: Value) => void): () => void;
}

/** The options of all stores and hooks. */
export interface StoreOptions {
  /** A token for this subscription alone. A shared subscription uses the function of its first listener. */
  token?: Token;
}

/** The options of `messagesStore` and `useMessages`. */
export interface MessagesOptions extends StoreOptions {
  /** Where to start; see `SubscribeOptions.start`. The default is `"first"`, the oldest retained message. */
  start?: SubscribeOptions["start"];
  /** A cursor to start after, in place of `start`. */
  after?: string | null;
  /** How many of the newest messages are kept. Default 10,000. */
  limit?: number;
}

/** The options of `listen` and `useSubscription`. */
export interface ListenOptions extends StoreOptions {
  /** Gets the error if the node refuses or ends the subscription. By default, the error is written to the console. */
  onError?: (error: Error) => void;
  /** Leaves out the messages of this client; see `ReadOptions.noEcho`. */
  noEcho?: boolean;
}

/**
 * Calls `onEvent` for each event of a topic or filter from now on, until you call the returned function. All listeners
 * of a topic share one subscription, so only those that are there when it starts get the event `subscribed`. Import it
 * from `multibeam/stores`.
 */
export function listen(
  client: Client,
  topic: string,
  onEvent: (event: SubscriptionEvent) => void,
  options: ListenOptions = {},
): () => void {
  const { token, noEcho = false, onError = console.error } = options;
  const source = openSource<SubscriptionEvent | Error>(
    client,
    keyOf(["events", topic, noEcho], token),
    async (emit, signal) => {
      try {
        for await (const event of client.subscribe(topic, { token, noEcho, signal })) emit(event);
      } catch (error) {
        if (!signal.aborted) emit(error as Error);
      }
    },
  );
  return source.add((value) => (value instanceof Error ? onError(value) : value && onEvent(value)));
}

/** The messages of a topic or filter, from the oldest retained one on. Import it from `multibeam/stores`. */
export function messagesStore(client: Client, topic: string, options: MessagesOptions = {}): Store<Messages> {
  const { start = "first", after, limit = MESSAGES_KEPT, token } = options;
  const key = keyOf(["messages", topic, after ?? start, limit], token);
  return sharedStore(client, key, NO_MESSAGES, followMessages(client, topic, { start, after, token }, limit));
}

/** The last values of a topic or filter. They are read again after a gap. Import it from `multibeam/stores`. */
export function valuesStore(client: Client, topic: string, options: StoreOptions = {}): Store<Values> {
  return sharedStore(
    client,
    keyOf(["values", topic], options.token),
    NO_VALUES,
    followValues(client, topic, options.token),
  );
}

/** The users who are subscribed to a topic; see `Client.presence`. Import it from `multibeam/stores`. */
export function presenceStore(client: Client, topic: string, options: StoreOptions = {}): Store<Members> {
  return sharedStore(
    client,
    keyOf(["members", topic], options.token),
    NO_MEMBERS,
    followMembers(client, topic, options.token),
  );
}

/** The state of the client's connection. Import it from `multibeam/stores`. */
export function statusStore(client: Client): Store<Status> {
  return {
    get: () => client.status,
    subscribe(listener) {
      const notify = () => listener(client.status);
      client.addEventListener("status", notify);
      notify();
      return () => client.removeEventListener("status", notify);
    },
  };
}

/** Stores with the same key share a subscription. Token functions can't be compared, and all count as equal. */
function keyOf(parts: unknown[], token: Token | undefined): string {
  return JSON.stringify([...parts, typeof token === "string" ? token : !!token]);
}

function sharedStore<Value>(client: Client, key: string, initial: Value, run: Run<Value>): Store<Value> {
  const get = () => findSource<Value>(client, key)?.latest ?? initial;
  return {
    get,
    subscribe(listener) {
      const remove = openSource(client, key, run).add((value) => listener(value ?? initial));
      listener(get());
      return remove;
    },
  };
}
