// Errors, grouped by the call that reports them. Invalid options throw a TypeError or RangeError instead.

import { ErrorCode, label } from "./wire/codes.js";
import type { Outcome, Receipt, Refusal } from "./wire/node-frames.js";

interface Details {
  retryable?: boolean;
  number?: number;
  cause?: unknown;
}

export class MultibeamError<Code extends string = string> extends Error {
  /** Whether the same call may succeed later. */
  readonly retryable: boolean;
  /** The error code or close code of the protocol, if a frame had one. */
  readonly number: number | undefined;

  constructor(
    readonly code: Code,
    message: string,
    details: Details = {},
  ) {
    super(message, details);
    this.retryable = details.retryable ?? false;
    this.number = details.number;
  }
}

/** Why a publish failed. If the `outcome` is unknown, publishing again may store the message twice. */
export class PublishError extends MultibeamError<
  | "invalid"
  | "queue_full"
  | "refused"
  | "keys"
  | "unconfirmed"
  | "timed_out"
  | "expired"
  | "aborted"
  | "closed"
> {
  override readonly name = "PublishError";
  /** `not_stored` if the message is certainly not stored; with keys, for none of them. */
  readonly outcome: Outcome;
  /** With the code `keys`: the result of each key, in their order. */
  readonly results: (Receipt | PublishError)[] | undefined;

  constructor(
    code: PublishError["code"],
    message: string,
    details: Details & { outcome?: Outcome; results?: (Receipt | PublishError)[] } = {},
  ) {
    super(code, message, details);
    this.outcome = details.outcome ?? "not_stored";
    this.results = details.results;
  }
}

/** Why a subscription could not be created or has ended, or why a page of history could not be read. */
export class SubscribeError extends MultibeamError<
  "invalid" | "limit" | "refused" | "backlog" | "unreachable" | "closed"
> {
  override readonly name = "SubscribeError";
}

/**
 * Why an attempt to connect failed, a connection ended, or the token function failed (`token`). The client tries
 * again, unless it needs another token and has no function for that.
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

  constructor(code: ConnectionError["code"], message: string, details?: Details) {
    super(code, message, { retryable: code !== "protocol" && code !== "closed", ...details });
  }
}

/** The cause is a limit, a deadline, or the producer sequence number; another publish takes a new one. */
const RETRYABLE: number[] = [
  ErrorCode.DEDUP_EXPIRED,
  ErrorCode.TOPICS_MAX,
  ErrorCode.SUBSCRIPTIONS_MAX,
  ErrorCode.DEADLINE,
  ErrorCode.NUMBER_REUSED,
  ErrorCode.NUMBER_PASSED,
  ErrorCode.OFFLINE,
  ErrorCode.GROUPS_MAX,
  ErrorCode.GROUPS_UNAVAILABLE,
  ErrorCode.VALUES_FULL,
  ErrorCode.PUBLISH_RATE,
  ErrorCode.USERS_BYTES_MAX,
  ErrorCode.TOKEN_LIMIT,
];

/** The arguments of an error for a request that the node has refused. */
export function refused(subject: string, { code, outcome, detail }: Refusal) {
  const message = `${subject} was refused with ${label(code)}${detail ? `: ${detail}` : ""}`;
  return ["refused", message, { number: code, outcome, retryable: RETRYABLE.includes(code) }] as const;
}
