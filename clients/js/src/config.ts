// Settings of a client.

import { truncate, utf8 } from "./wire/bytes.js";
import { AGENT_BYTES_MAX, DEDUP_WINDOW, PAYLOAD_BYTES_MAX, TOKEN_BYTES_MAX } from "./wire/limits.js";

/** The unit of the window that HELLO asks for is 1 KiB. */
export const WINDOW_UNIT_LOG2 = 10;

export const TOKEN_RULE = `token must be a string of at most ${TOKEN_BYTES_MAX} bytes`;

/**
 * Returns a new token, usually by fetching it from your back end. The signal is aborted if the call takes longer than
 * `tokenTimeoutMs`, or if the client is closed.
 */
export type TokenFunction = (signal: AbortSignal) => string | Promise<string>;

/** A JSON Web Token, or a function that returns a new one. */
export type Token = string | TokenFunction;

/** The settings of a client. All times are in milliseconds. */
export interface Settings {
  /**
   * The token that authenticates the client. With a function, the client renews the token before it expires, and gets
   * a new one if a node refuses it. With a string or without a token, the client closes if a node refuses it.
   */
  token: Token | undefined;
  /** The time limit for one call of the token function. Default 10,000. */
  tokenTimeoutMs: number;
  /** The name and version of your application, for the node's log. It is cut to 64 bytes. Default `multibeam-js`. */
  agent: string;
  /** Whether the client receives the notices that `subscribeSystem` delivers. Default true. */
  systemMessages: boolean;
  /**
   * How many bytes of messages the node may send before the application has processed them. All subscriptions share
   * this window. Default 256 KiB.
   */
  windowBytes: number;
  /** The shortest pause between attempts to connect. Default 100. */
  backoffMsMin: number;
  /** The longest pause between attempts to connect. Default 15,000. */
  backoffMsMax: number;
  /** The time limit for opening a connection. Default 5,000. */
  connectTimeoutMs: number;
  /** The time limit for the node's first answer on a new connection. Default 5,000. */
  handshakeTimeoutMs: number;
  /** If the node does not answer requests or pings for this time, the client tries another node. Default 3,000. */
  answerTimeoutMs: number;
  /** The time limit for a publish, including any reconnects. It may be `Infinity`. Default 30,000. */
  publishDeadlineMs: number;
  /** The maximum number of unfinished publishes. Further ones fail with the kind `queue_full`. Default 4,096. */
  publishQueueMessagesMax: number;
  /** The maximum total size of unfinished publishes. It must hold the largest possible message. Default 4 MiB. */
  publishQueueBytesMax: number;
}

export interface Config extends Settings {
  /** At least one. They have the form of the addresses that nodes name: `host:port`. */
  servers: string[];
}

/** Adds the defaults, which are those of the Rust SDK. Throws a RangeError for a value outside its range. */
export function configure(servers: string[], settings: Partial<Settings>): Config {
  const number = (name: keyof Settings, fallback: number, min = 1, max = Infinity) => {
    const value = settings[name] ?? fallback;
    if (typeof value === "number" && min <= value && value <= max) return Math.floor(value);
    throw new RangeError(`option ${name} is ${value}; use a number from ${min} to ${max}`);
  };
  const backoffMsMin = number("backoffMsMin", 100, 1, 2 ** 32);
  const { token } = settings;
  checkToken(token);
  return {
    servers,
    token,
    tokenTimeoutMs: number("tokenTimeoutMs", 10_000),
    agent: truncate(settings.agent ?? "multibeam-js", AGENT_BYTES_MAX),
    systemMessages: settings.systemMessages ?? true,
    windowBytes: number("windowBytes", 256 << 10, 1 << WINDOW_UNIT_LOG2, 0xffff << WINDOW_UNIT_LOG2),
    backoffMsMin,
    backoffMsMax: number("backoffMsMax", Math.max(15_000, backoffMsMin), backoffMsMin),
    connectTimeoutMs: number("connectTimeoutMs", 5000),
    handshakeTimeoutMs: number("handshakeTimeoutMs", 5000),
    answerTimeoutMs: number("answerTimeoutMs", 3000),
    publishDeadlineMs: number("publishDeadlineMs", 30_000),
    publishQueueMessagesMax: number("publishQueueMessagesMax", 16 * DEDUP_WINDOW),
    publishQueueBytesMax: number("publishQueueBytesMax", 4 << 20, PAYLOAD_BYTES_MAX),
  };
}

/** Throws a RangeError unless the value is valid for an option `token`. */
export function checkToken(token: unknown): void {
  if (token !== undefined && typeof token !== "function" && !isToken(token)) throw new RangeError(TOKEN_RULE);
}

export function isToken(token: unknown): token is string {
  return typeof token === "string" && utf8(token).length <= TOKEN_BYTES_MAX;
}
