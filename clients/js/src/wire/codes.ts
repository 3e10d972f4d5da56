// Numbered reasons of the protocol.

/** The numbers of the error codes with which a node refuses a request. Compare them with `error.number`. */
export const ErrorCode = {
  TOPIC_INVALID: 1,
  BODY_TOO_LONG: 2,
  DEDUP_EXPIRED: 3,
  TOPICS_MAX: 4,
  SUBSCRIPTIONS_MAX: 5,
  SUBSCRIPTION_TAKEN: 6,
  SUBSCRIPTION_UNKNOWN: 7,
  CURSOR_AHEAD: 8,
  DEADLINE: 9,
  FILTER_INVALID: 10,
  KEYS_INVALID: 13,
  CURSOR_MISMATCH: 14,
  NUMBER_REUSED: 15,
  NUMBER_PASSED: 16,
  TOPIC_RESERVED: 17,
  OFFLINE: 18,
  FORBIDDEN: 19,
  GROUP_INVALID: 20,
  GROUPS_MAX: 21,
  GROUPS_UNAVAILABLE: 22,
  HEADERS_INVALID: 23,
  VALUES_FULL: 24,
  USERS_BYTES_MAX: 25,
  TOKEN_LIMIT: 26,
  PUBLISH_RATE: 27,
  TOKEN_INVALID: 28,
  TOKEN_EXPIRED: 29,
  TOKEN_REVOKED: 30,
  PRESENCE_UNAVAILABLE: 31,
  DISK_FULL: 32,
  DEDUP_FULL: 33,
  VALUE_CHANGED: 34,
  PREDECESSOR_FAILED: 35,
  DISK_STALLED: 36,
} as const;

/** Whether an error code says that the token lacks a right, which a newer token may have. */
export function isMissingRight(code: number): boolean {
  return code === ErrorCode.FORBIDDEN || code === ErrorCode.TOKEN_REVOKED;
}

/** Why a connection was closed. */
export enum CloseCode {
  NORMAL = 0,
  BAD_MAGIC = 100,
  UNKNOWN_TYPE = 101,
  BAD_PAYLOAD = 102,
  FRAME_TOO_LONG = 103,
  BAD_COMPACT_HEADER = 104,
  BAD_PROXY_HEADER = 105,
  BAD_TLS = 106,
  BAD_UPGRADE = 107,
  BAD_WEBSOCKET = 108,
  BAD_MQTT = 109,
  BAD_VERSION = 200,
  BAD_WINDOW_UNIT = 201,
  WRONG_CLUSTER = 202,
  FEATURE_MISSING = 203,
  TLS_REQUIRED = 204,
  TLS_UNAVAILABLE = 205,
  ORIGIN_REFUSED = 206,
  HELLO_EXPECTED = 300,
  HELLO_TIMEOUT = 301,
  HELLO_TWICE = 302,
  SEQ_BROKEN = 303,
  ACK_INVALID = 304,
  WINDOW_EXCEEDED = 305,
  HEARTBEAT_TIMEOUT = 306,
  ACK_TIMEOUT = 307,
  WRONG_DIRECTION = 308,
  STALE_INCARNATION = 309,
  TOO_SLOW = 310,
  CONNECTIONS_MAX = 400,
  HANDSHAKES_MAX = 402,
  SURGE = 403,
  USERS_BYTES_MAX = 404,
  TOKEN_LIMIT = 405,
  SHUTDOWN = 500,
  TOPICS_MOVED = 501,
  RIGHTS_REDUCED = 502,
  EXCLUDED = 503,
  NOT_READY = 504,
  TAKEN_OVER = 505,
  REQUEST_FAILED = 506,
  TOKEN_MISSING = 600,
  TOKEN_INVALID = 601,
  TOKEN_EXPIRED = 602,
  TOKEN_REVOKED = 603,
}

/** Whether a close code says that the token is missing, invalid, expired or revoked. */
export function isTokenRefusal(code = 0): boolean {
  return code >= 600 && code < 700;
}

export enum GoAwayReason {
  DRAIN = 1,
  ISOLATED,
  BALANCE,
  WITHDRAWN,
}

/** The index is the number of the reason, minus 1. */
export const GOAWAY_REASONS = ["drain", "isolated", "balance", "withdrawn"];

export const Feature = {
  receipts: 1n,
  compact: 2n,
  nodes: 4n,
  token: 8n,
  returning: 16n,
  ranges: 32n,
} as const;

/** The name of an error code; `undefined` if this client is older than the code. */
export function label(code: number | undefined): string | undefined {
  return Object.entries(ErrorCode).find(([, number]) => number === code)?.[0];
}

/** The node broke a rule of the protocol. The connection catches this and sends BYE with `closeCode`. */
export class Violation extends Error {
  constructor(
    readonly closeCode: number,
    detail: string,
  ) {
    super(detail);
  }
}
