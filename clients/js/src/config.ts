// Settings of a client.

import { truncate, utf8 } from "./wire/bytes.js";
import { AGENT_BYTES_MAX, DEDUP_WINDOW, PAYLOAD_BYTES_MAX, TOKEN_BYTES_MAX } from "./wire/limits.js";

/** The unit of the window that HELLO asks for is 1 KiB. */
export const WINDOW_UNIT_LOG2 = 10;

export const TOKEN_RULE = `token must be a string of at most ${TOKEN_BYTES_MAX} bytes`;

/** Returns a new token. The signal ends a call that takes too long, or outlasts the client. */
export type TokenFunction = (signal: AbortSignal) => string | Promise<string>;

export type Token = string | TokenFunction;

export interface Settings {
  /**
   * For a cluster that asks for a token. With a function the client renews the token before it expires, and gets a
   * new one if a node refuses it. With a string, or without a token, a refusal closes the client.
   */
  token: Token | undefined;
  /** Time limit for one call of the token function. Default 10 s. */
  tokenTimeoutMs: number;
  /** Name and version of the application for the log of the node; truncated to 64 bytes. */
  agent: string;
  /** Whether to ask for the notices that `subscribeSystem` delivers. Default true. */
  systemMessages: boolean;
  /** Unprocessed bytes that the node may send, for all subscriptions together. Default 256 KiB. */
  windowBytes: number;
  /** Shortest pause before another attempt to connect. Default 100 ms. */
  backoffMsMin: number;
  /** Longest pause before another attempt to connect. Default 15 s. */
  backoffMsMax: number;
  /** Time limit for opening a connection. Default 5 s. */
  connectTimeoutMs: number;
  /** Time limit for the answer to HELLO. Default 5 s. */
  handshakeTimeoutMs: number;
  /** The client looks for another node if its own answers no request, or no PING, for this time. Default 3 s. */
  answerTimeoutMs: number;
  /** Time limit for a publish, counted from the call and over reconnects. Default 30 s; may be `Infinity`. */
  publishDeadlineMs: number;
  /** Publishes that have not ended, sent or not. Default 4,096. */
  publishQueueMessagesMax: number;
  /** Their bodies, headers, topics and keys. Default 4 MiB; at least the size of the longest message. */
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
