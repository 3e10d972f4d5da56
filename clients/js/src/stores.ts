// Entry point `multibeam/stores`: subscriptions with callbacks, which the components of a page share.

import type { Client, SubscribeOptions } from "./client.js";
import type { Token } from "./config.js";
import type { Status, StoredMessage, SubscriptionState } from "./events.js";
import { Cursor } from "./session/cursor.js";
import { followEvents, type ListenEvent, type News } from "./stores/listening.js";
import { followMessages, type Messages, NO_MESSAGES } from "./stores/messages.js";
import {
  followMembers,
  followValues,
  type Members,
  NO_MEMBERS,
  NO_VALUES,
  type Values,
} from "./stores/snapshots.js";
import { findSource, openSource, type Run } from "./stores/source.js";
import { partitionNumber } from "./wire/position.js";

export type { ListenEvent, PurgedEvent } from "./stores/listening.js";
export type { Messages } from "./stores/messages.js";
export type { Members, Snapshot, Values } from "./stores/snapshots.js";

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

/** The options of the stores and hooks that subscribe to the topic itself. */
export interface TopicOptions extends StoreOptions {
  /** If false, the subscription does not make its user present in the topic. Default true. */
  presence?: boolean;
}

/** The options of `messagesStore` and `useMessages`. */
export interface MessagesOptions extends TopicOptions {
  /**
   * Loads only this many of the latest messages, and drops the oldest one when a new one arrives. `loadOlder` gets as
   * many again. Without a limit, all retained messages are loaded, and the latest 10,000 are kept.
   */
  limit?: number;
  /**
   * Where to start; see `SubscribeOptions.start`. The default is `"first"`. With any other start, all messages from
   * there on are loaded, and `limit` says only how many are kept.
   */
  start?: SubscribeOptions["start"];
  /** A cursor to start after, in place of `start`. */
  after?: string | null;
}

/** The options of `listen` and `useSubscription`. */
export interface ListenOptions extends TopicOptions {
  /** Gets the error if the node refuses or ends the subscription. By default, the error is written to the console. */
  onError?: (error: Error) => void;
  /** Is called whenever the state of the subscription changes, which begins as `loading`. */
  onState?: (state: SubscriptionState) => void;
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
  onEvent: (event: ListenEvent) => void,
  options: ListenOptions = {},
): () => void {
  const { token, noEcho = false, presence = true, onError = console.error, onState } = options;
  const key = keyOf(["events", topic, noEcho, presence], token);
  const source = openSource(client, key, followEvents(client, topic, { token, noEcho, presence }));
  let known: SubscriptionState = "loading";
  const handle = (news: News = { state: "loading" }) => {
    if (news.state !== known) onState?.((known = news.state));
    if (news.event) onEvent(news.event);
    if (news.error) onError(news.error);
  };
  if (source.latest) handle({ state: source.latest.state });
  return source.add(handle);
}

/** The messages of a topic or filter, by default all retained ones. Import it from `multibeam/stores`. */
export function messagesStore(client: Client, topic: string, options: MessagesOptions = {}): Store<Messages> {
  const { start = "first", after, limit, presence = true, token } = options;
  const key = keyOf(["messages", topic, after ?? start, String(limit), presence], token);
  const run = followMessages(client, topic, { start, after, limit, presence, token });
  return sharedStore(client, key, NO_MESSAGES, run);
}

/**
 * Returns those of the messages that come after a cursor, such as the unread ones. Without a valid cursor, it returns
 * all of them. The cursor of a filter does not cover partitions that a later split creates, so prefer single topics.
 * Import it from `multibeam/stores` or `multibeam/react`.
 */
export function messagesAfter(
  messages: readonly StoredMessage[],
  cursor: string | null | undefined,
): StoredMessage[] {
  const parsed = Cursor.parse(cursor ?? "");
  return messages.filter(({ partition, position }) => {
    const bound = parsed?.positionIn(partitionNumber(partition));
    return !bound || position.isAfter(bound);
  });
}

/** The last values of a topic or filter. They are read again after a gap. Import it from `multibeam/stores`. */
export function valuesStore(client: Client, topic: string, options: TopicOptions = {}): Store<Values> {
  const { presence = true, token } = options;
  const key = keyOf(["values", topic, presence], token);
  return sharedStore(client, key, NO_VALUES, followValues(client, topic, { presence, token }));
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
