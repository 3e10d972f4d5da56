// Events of a subscription, pages of history, presence, and the status of a client.

import type { ConnectionError } from "./errors.js";
import type { MessageJSON } from "./json.js";
import type { Gap } from "./wire/node-frames.js";
import type { Position } from "./wire/position.js";

/**
 * An event of a subscription. The field `type` tells which kind it is. The events of one topic arrive in the order of
 * their positions. `JSON.stringify` gives the same JSON for an event as the HTTP API and `multibeam sub --json`.
 * `postMessage` and `structuredClone` copy its fields without its methods.
 */
export type SubscriptionEvent = Message | GapEvent | SubscribedEvent | UnreachableEvent;

/** A message, as `history` returns it. */
export interface StoredMessage {
  type: "message";
  /** The topic that the message was published to. */
  topic: string;
  /** The partition that stores the topic, such as `"5/3"`. */
  partition: string;
  /** The position of the message in its partition. */
  position: Position;
  /** When the cluster accepted the message. */
  time: Date;
  /**
   * The subject of the publisher's token, which the server has verified. It is `undefined` if the publisher had no
   * token, or if the class of the topic hides senders.
   */
  sender: string | undefined;
  /** The headers that the publisher has set. */
  headers: Record<string, string>;
  /** Whether the message set the last value of its topic. If the body is empty, it deleted the last value. */
  lastValue: boolean;
  /** The bytes that were published. */
  body: Uint8Array;
  /** Returns the body, decoded as UTF-8. */
  text(): string;
  /** Returns the body, parsed as JSON. Throws a `SyntaxError` if the body is not JSON. */
  json(): any;
  /** Returns the message in the form of the HTTP API. `JSON.stringify` calls this. */
  toJSON(): MessageJSON;
}

/** A message, as a subscription delivers it. */
export interface Message extends StoredMessage {
  /** 1 for the first delivery of the message. It increases each time that `nack` causes another delivery. */
  attempt: number;
  /** Marks the message as processed. It has an effect only with `manualAcks`. The order of the calls does not matter. */
  ack(): void;
  /** Makes the subscription deliver the message again, before any newer one. It has an effect only with `manualAcks`. */
  nack(): void;
}

/** Reports that the messages after `from`, up to and including `to`, will not be delivered. */
export interface GapEvent {
  type: "gap";
  /** The topic or filter of the subscription. */
  topic: string;
  /** The partition in which messages are missing. */
  partition: string;
  /** The last position before the gap. */
  from: Position;
  /** The last position inside the gap. For a filter, retained messages inside an `uncertain` gap still follow. */
  to: Position;
  /**
   * Why the messages are missing:
   *
   * - `overflow`: they are no longer retained.
   * - `generation`: the server lost them, for example in a restart.
   * - `uncertain`: the topic was evicted, and may have had messages in this range.
   * - `conflated`: a newer message replaced them.
   * - `expired`: their time to live has ended.
   * - `silent`: the client found a gap that the node did not report. This is a bug in the server.
   */
  reason: Gap["reason"] | "silent";
}

/**
 * Reports that the subscription has started. The event is not repeated after a reconnect. Another one follows when
 * unreachable partitions come back, and when a filter starts to cover new partitions.
 *
 * A member of a consumer group gets this event whenever its lanes change, and after a reconnect. It then has a part
 * for each reachable lane of the member, which may be none. Unacknowledged messages may be repeated after it.
 */
export interface SubscribedEvent {
  type: "subscribed";
  /** The topic or filter of the subscription. */
  topic: string;
  /** Where the subscription starts in each partition. A topic has one partition, and a filter may have many. */
  parts: {
    /** The partition, such as `"5/3"`. */
    partition: string;
    /** The first message comes after this position. */
    from: Position;
    /** The newest position when the subscription started. Messages up to here are replayed, and later ones are live. */
    head: Position;
    /**
     * An estimate of the number of messages that will be replayed. It is 0 if the node does not know, as for a filter.
     */
    replayCount: number;
    /** Whether some of the requested messages are gone, so that a gap follows. A gap may also come without this. */
    gap: boolean;
  }[];
  /**
   * The time since which the cluster knows the history. Earlier messages, if there were any, are lost, for example
   * because they were in memory when the only node was restarted.
   */
  historySince: Date;
  /** Returns the event in the form of the HTTP API, which has no `parts`. `JSON.stringify` calls this. */
  toJSON(): { type: "subscribed"; topic: string; history_since: string };
}

/** Reports that the node can't reach some partitions. They deliver nothing until a `subscribed` event lists them. */
export interface UnreachableEvent {
  type: "unreachable";
  /** The topic or filter of the subscription. */
  topic: string;
  /** The partitions that can't be reached. */
  partitions: string[];
}

/** Says where a published message was stored. */
export interface Receipt {
  /** The topic that the message was published to. */
  topic: string;
  /** The partition that stores the topic, such as `"5/3"`. */
  partition: string;
  /** The position of the message in its partition. */
  position: Position;
  /** The number of in-sync replicas that have the message. */
  replicas: number;
}

/**
 * Selects a page of history. Use at most one of `before`, `after`, `since` and `oldest`. Without any of them, the page
 * has the newest messages.
 */
export interface HistoryRange {
  /** The maximum number of messages, from 1 to 1,000. Default 100. A page also ends once its bodies exceed 1 MiB. */
  limit?: number;
  /** Reads backwards: returns the newest messages up to this cursor. */
  before?: string;
  /** Reads forwards: returns the messages after this cursor. */
  after?: string;
  /** Reads forwards: returns the messages from this time on. */
  since?: Date;
  /** Reads forwards: returns the oldest retained messages. */
  oldest?: boolean;
}

/** One page of the retained messages of a topic or filter. */
export interface HistoryPage {
  /** The messages and gaps. The oldest comes first, also if the page was read backwards. */
  events: (StoredMessage | GapEvent)[];
  /** The cursor for the next page. Pass it as `before` if this page was read backwards, and as `after` otherwise. */
  cursor: string;
  /** Whether the next page may have messages. */
  more: boolean;
  /** The time since which the cluster knows the history, as in {@link SubscribedEvent}. */
  historySince: Date;
}

/** A user who is subscribed to a topic. A user with several connections is one member. */
export interface Member {
  /** The subject of the user's token. It is `undefined` for a client without a token. */
  sub: string | undefined;
  /** The id of a client without a token. Each such client is a separate member. */
  client: string | undefined;
  /** The claim `info` of the user's token, or `null`. If the user's tokens differ, this is the most recent value. */
  info: any;
}

/**
 * A change of the list of members. The `type` is one of:
 *
 * - `ready`: the list is complete. This is the first event, and the members in that list get no `joined` event.
 * - `joined`: a user has subscribed.
 * - `updated`: the `info` of a user has changed.
 * - `left`: the last subscription of a user has ended, or the user's node has failed.
 */
export type PresenceEvent = { type: "ready" } | { type: "joined" | "updated" | "left"; member: Member };

/** The state of a client's connection. */
export interface Status {
  /**
   * - `connecting`: an attempt to connect is in progress.
   * - `connected`: the client is connected.
   * - `stale`: the client is connected, but its node is cut off from the cluster. Publishes wait and new messages may
   *   be delayed, but nothing is lost.
   * - `waiting`: the client pauses before its next attempt to connect.
   * - `closed`: the client is closed, and will not connect again.
   */
  readonly state: "connecting" | "connected" | "stale" | "waiting" | "closed";
  /** The server of the current connection or attempt. */
  readonly server?: string;
  /** How many attempts to connect have failed in a row. It is reset when a node tells the client to retry later. */
  readonly failuresInRow: number;
  /** Why the last attempt failed or the last connection ended. It stays set after a reconnect. */
  readonly lastError?: ConnectionError;
}

/**
 * Whether a subscription is being served. The states have the same names in all SDKs.
 *
 * - `loading`: the subscription has not started yet.
 * - `live`: the node serves it.
 * - `interrupted`: new messages may not arrive at the moment. The client has no working connection, waits for a new
 *   token, or its node can't reach a partition. The subscription resumes by itself where it stopped.
 * - `failed`: the node has refused or ended it.
 * - `closed`: it has ended without an error, for example because its client was closed.
 */
export type SubscriptionState = "loading" | "live" | "interrupted" | "failed" | "closed";

/** Counters of a client since it was created. */
export class Stats {
  /** Connections that were established. */
  connects = 0;
  /** Moves to another node while the client was still connected to the old one. */
  redirects = 0;
  /** Publishes that the cluster has stored. */
  publishesStored = 0;
  /** Publishes that were sent again on a new connection. */
  publishesResent = 0;
  /** Messages queued for subscriptions. */
  messages = 0;
  /** Gaps that a node has reported. */
  gapsReported = 0;
  /** Gaps that no node has reported. Any value above 0 shows a bug in the server. */
  silentGaps = 0;
  /** Messages and gaps that were dropped because the subscription had already received them. */
  duplicatesDropped = 0;
  /** System messages that arrived without a subscription to them. */
  systemDropped = 0;
}
