// Errors, grouped by the call that reports them. Invalid options throw a TypeError or RangeError instead.

import type { Receipt } from "./events.js";
import { CloseCode, ErrorCode, label } from "./wire/codes.js";
import type { Outcome, Refusal } from "./wire/node-frames.js";

interface Details {
  retryable?: boolean;
  number?: number;
  cause?: unknown;
}

/** The base class of all errors of the SDK. Invalid options throw a `TypeError` or `RangeError` instead. */
export class MultibeamError<Kind extends string = string> extends Error {
  /**
   * The name of the protocol's error code or close code, such as `FORBIDDEN`. It is the same as the field `code` in the
   * HTTP API. It is `undefined` if the client found the error by itself, without an answer from a node.
   */
  readonly code: string | undefined;
  /** The number of that code in the protocol. */
  readonly number: number | undefined;
  /** Whether the same call may succeed later. */
  readonly retryable: boolean;

  constructor(
    /** What kind of failure this is. Each subclass lists its kinds. */
    readonly kind: Kind,
    message: string,
    details: Details = {},
    code = label(details.number),
  ) {
    super(message, details);
    this.code = code;
    this.number = details.number;
    this.retryable = details.retryable ?? false;
  }
}

/**
 * A publish failed. Check `outcome` before you publish the message again. The `kind` is one of:
 *
 * - `invalid`: the topic, keys, headers or body are invalid.
 * - `queue_full`: too many publishes are unfinished; await `waitForCapacity` first.
 * - `refused`: the node refused the message, and `code` says why.
 * - `keys`: `publishEach` failed for some keys, and `results` says for which.
 * - `unconfirmed`: the message was sent, but no answer arrived in time.
 * - `timed_out`, `expired`, `aborted`, `closed`: the message was not sent before its deadline, the end of its time to
 *   live, its abort signal, or a call of `close`.
 * - `user_changed`: another user logged in, or the user logged out, before the publish had ended.
 */
export class PublishError extends MultibeamError<
  | "invalid"
  | "queue_full"
  | "refused"
  | "keys"
  | "unconfirmed"
  | "timed_out"
  | "expired"
  | "aborted"
  | "user_changed"
  | "closed"
> {
  override readonly name = "PublishError";
  /**
   * `not_stored` if the message is certainly not stored in any topic. `unknown` if it may be stored, so that
   * publishing it again could store it twice.
   */
  readonly outcome: Outcome;
  /** For the kind `keys`: a receipt or an error for each key, in the order of the keys. */
  readonly results: (Receipt | PublishError)[] | undefined;

  constructor(
    kind: PublishError["kind"],
    message: string,
    details: Details & { outcome?: Outcome; results?: (Receipt | PublishError)[] } = {},
  ) {
    super(kind, message, details);
    this.outcome = details.outcome ?? "not_stored";
    this.results = details.results;
  }
}

/**
 * A subscription could not be created or has ended, or a page of history could not be read. The `kind` is one of:
 *
 * - `invalid`: the topic, filter, cursor or an option is invalid.
 * - `limit`: the client has too many subscriptions.
 * - `refused`: the node refused or ended the subscription, and `code` says why.
 * - `backlog`: too many events were left unread or unacknowledged.
 * - `unreachable`: the node can't reach a partition that the history needs.
 * - `closed`: the client is closed.
 */
export class SubscribeError extends MultibeamError<
  "invalid" | "limit" | "refused" | "backlog" | "unreachable" | "closed"
> {
  override readonly name = "SubscribeError";
}

/**
 * An attempt to connect failed, or a connection ended. The client reconnects by itself, unless its token was refused
 * and it has no function to get another one. The `kind` is one of:
 *
 * - `unreachable`, `connect_timeout`, `handshake_timeout`: the client could not connect.
 * - `lost`, `silent`, `unanswered`: the connection broke, or the node stopped answering.
 * - `bye`, `rejected`: the node closed the connection or did not admit the client, and `code` says why.
 * - `redirected`, `replaced`: the client switched to a new connection at the request of the node or the application.
 * - `no_lease`, `misses_system`: the client did not switch to another node, because that node is cut off from its
 *   cluster or would have skipped system messages.
 * - `protocol`: the server violated the protocol.
 * - `token`: the token function failed.
 * - `closed`: the client is closed.
 */
export class ConnectionError extends MultibeamError<
  | "unreachable"
  | "connect_timeout"
  | "handshake_timeout"
  | "lost"
  | "silent"
  | "bye"
  | "rejected"
  | "redirected"
  | "replaced"
  | "unanswered"
  | "no_lease"
  | "misses_system"
  | "protocol"
  | "token"
  | "closed"
> {
  override readonly name = "ConnectionError";

  constructor(kind: ConnectionError["kind"], message: string, details: Details = {}) {
    const retryable = kind !== "protocol" && kind !== "closed";
    super(kind, message, { retryable, ...details }, CloseCode[details.number!]);
  }
}

/** The cause is a limit, a deadline, or the producer sequence number; another publish takes a new one. */
const RETRYABLE: number[] = [
  ErrorCode.DEDUP_EXPIRED,
  ErrorCode.TOPICS_MAX,
  ErrorCode.SUBSCRIPTIONS_MAX,
  ErrorCode.DEADLINE,
  ErrorCode.NUMBER_PASSED,
  ErrorCode.OFFLINE,
  ErrorCode.GROUPS_MAX,
  ErrorCode.GROUPS_UNAVAILABLE,
  ErrorCode.VALUES_FULL,
  ErrorCode.DISK_FULL,
  ErrorCode.DISK_STALLED,
  ErrorCode.DEDUP_FULL,
  ErrorCode.VALUE_CHANGED,
  ErrorCode.PREDECESSOR_FAILED,
  ErrorCode.PUBLISH_RATE,
  ErrorCode.USERS_BYTES_MAX,
  ErrorCode.TOKEN_LIMIT,
];

/** The arguments of an error for a request that the node has refused. */
export function refused(subject: string, { code, outcome, detail }: Refusal) {
  const message = `${subject} was refused with ${label(code) ?? `code ${code}`}${detail ? `: ${detail}` : ""}`;
  return ["refused", message, { number: code, outcome, retryable: RETRYABLE.includes(code) }] as const;
}
