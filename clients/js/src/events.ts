// Events of a subscription, pages of history, presence, and the status of a client.

import type { ConnectionError } from "./errors.js";
import type { Gap } from "./wire/node-frames.js";
import type { Position } from "./wire/position.js";

/** Events of the same partition, and so of the same topic, arrive in the order of their positions. */
export type SubscriptionEvent = Message | GapEvent | SubscribedEvent | UnreachableEvent;

export interface StoredMessage {
  type: "message";
  topic: string;
  partition: number;
  position: Position;
  /** When the cluster accepted the message. It never decreases within a generation of a partition. */
  time: Date;
  /** The verified subject of the publisher's token. Unset without a token, or if the class hides senders. */
  sender: string | undefined;
  headers: Record<string, string>;
  /** The message has set the last value of its topic, or has deleted it if the body is empty. */
  lastValue: boolean;
  body: Uint8Array;
  /** The body, decoded as UTF-8. */
  text(): string;
}

export interface Message extends StoredMessage {
  /** How often the application got this message, this time included. Above 1 only after `nack`. */
  attempt: number;
  /** With `manualAcks`: the message is processed. Messages can be acknowledged in any order. */
  ack(): void;
  /** With `manualAcks`: the subscription delivers the message again, before any newer one. */
  nack(): void;
}

/** The messages after `from`, up to and including `to`, will not be delivered. */
export interface GapEvent {
  type: "gap";
  partition: number;
  from: Position;
  to: Position;
  /** `silent`: the client found a gap that the node did not report. That is a bug of the cluster. */
  reason: Gap["reason"] | "silent";
}

/**
 * The subscription has begun. Not repeated after a reconnect; another one follows for partitions that were
 * unreachable, and for those that are new to a filter.
 *
 * A member of a group gets one whenever its partitions change, and after a reconnect. It lists all reachable
 * partitions that the member has now, possibly none. Positions may go back after it.
 */
export interface SubscribedEvent {
  type: "subscribed";
  parts: {
    partition: number;
    /** The first message comes after this position. */
    from: Position;
    /** Messages up to here are replayed, later ones are live. */
    head: Position;
    /** Number of messages to replay. Some may be reported as a gap instead. It is 0 for a filter, for values and from a time. */
    replayCount: number;
    /** Whether a gap follows, because the cluster no longer has all messages after the cursor. A filter may get one without this notice. */
    gap: boolean;
  }[];
}

/** The node can't reach these partitions. They deliver nothing until a `subscribed` event names them. */
export interface UnreachableEvent {
  type: "unreachable";
  partitions: number[];
}

/** The page to read. Without `before`, `after`, `since` or `oldest`, which exclude each other, it is the newest. */
export interface HistoryRange {
  /** The most messages in the page, from 1 to 1,000. Default 100. A page also ends once its bodies exceed 1 MiB. */
  limit?: number;
  /** Backwards: the newest messages up to this cursor. */
  before?: string;
  /** Forwards: the messages after this cursor. */
  after?: string;
  /** Forwards: the messages from this time on. */
  since?: Date;
  /** Forwards: the oldest retained messages. */
  oldest?: boolean;
}

export interface HistoryPage {
  /** Oldest first, in both directions. */
  events: (StoredMessage | GapEvent)[];
  /** Gives the next page: as `before` if this one was read backwards, otherwise as `after`. */
  cursor: string;
  /** Whether the next page may have messages. */
  more: boolean;
}

/** A user who subscribes to a topic, with any number of connections. */
export interface Member {
  /** The subject of its token. A client without a token has none, and is a member of its own. */
  sub: string | undefined;
  /** The id of a client without a token. */
  client: string | undefined;
  /** The claim `info` of its token, or null. If its connections have different ones, this is the newest. */
  info: any;
}

/**
 * `ready` is the first event: the list is complete, and those who are in it have no event `joined`. `updated`: the
 * `info` of a user has changed. `left`: the last subscription of a user has ended, or its node is gone.
 */
export type PresenceEvent = { type: "ready" } | { type: "joined" | "updated" | "left"; member: Member };

export interface Status {
  /**
   * `stale`: the node is cut off from the majority of its cluster. Publishes wait and new messages may not
   * arrive, but nothing is lost. `waiting`: the client pauses before its next attempt to connect.
   */
  readonly state: "connecting" | "connected" | "stale" | "waiting" | "closed";
  /** Server of the current connection or attempt. */
  readonly server?: string;
  /** Consecutive attempts that failed before the handshake was complete, since the last retry-after time. */
  readonly failuresInRow: number;
  /** Why the last attempt failed or the last connection ended. Kept after a reconnect. */
  readonly lastError?: ConnectionError;
}

/** Counters of a client since it was created. */
export class Stats {
  /** Completed handshakes. */
  connects = 0;
  /** Moves to another node while the client was still connected to the old one. */
  redirects = 0;
  publishesStored = 0;
  publishesResent = 0;
  /** Messages queued for subscriptions. */
  messages = 0;
  gapsReported = 0;
  /** Above 0 is a bug of the cluster. */
  silentGaps = 0;
  /** Messages and gaps that a subscription had received before. */
  duplicatesDropped = 0;
  /** System messages that arrived without a subscription to them. */
  systemDropped = 0;
}
