// Payloads that a client sends, and their encoding.

import { encodeFields, type Field } from "./bytes.js";
import { FrameType } from "./framing.js";
import { encodeHeaders, type Pairs } from "./headers.js";
import { Position } from "./position.js";

/** The index is the number on the wire. */
const STARTS = ["new", "last", undefined, "first"] as const;
const SYSTEM_STARTS = { none: 0, new: 1 };
const AFTER = 2;
const AFTER_EACH = 4;
const GROUP = 5;
const REPLAY = 6;
const UNORDERED_GROUP = 7;
/** A flag that is added to any of these. */
const NO_PRESENCE = 16;

/** A bundler inlines an enum. */
export enum ReplayKind {
  VALUES,
  SINCE,
  RECENT,
}

/** The stored messages that a subscription begins with. The argument is a time since 1970 in ms, or a count. */
export type Replay = [kind: ReplayKind, argument?: number | bigint];

/** `replayTo`: the last offset of a replay that is not complete. */
export type PartCursor = [partition: number, position: Position, replayTo?: bigint];

/** Where a subscription begins. Positions by partition are sorted. */
export type Start =
  | NonNullable<(typeof STARTS)[number]>
  | Position
  | PartCursor[]
  | { replay: Replay; cursors: PartCursor[] }
  | { group: string; unordered?: boolean };

export interface Hello {
  type: FrameType.HELLO;
  features: bigint;
  unitLog2: number;
  producer: Uint8Array;
  agent: string;
  system: keyof typeof SYSTEM_STARTS | Position;
  /** Set exactly with the feature `token`. */
  token?: string;
}

export interface PublishFrame {
  type: FrameType.DATA;
  number: bigint;
  topic: string;
  /** The generation in which the publish was first sent, if this is a retry. */
  retryOf?: bigint;
  ttlMs?: number;
  keys?: string[];
  idempotencyKey?: string;
  headers?: Pairs;
  lastValue?: boolean;
  body: Uint8Array;
}

export type ClientFrame =
  | Hello
  | PublishFrame
  | { type: FrameType.SUBSCRIBE; subscription: number; topic: string; start: Start; presence: boolean }
  | { type: FrameType.UNSUBSCRIBE; subscription: number }
  | { type: FrameType.CURSORS; cursors: PartCursor[] }
  | { type: FrameType.TOKEN; token: string }
  | { type: FrameType.SUBSCRIPTION_TOKEN; subscription: number; token: string }
  | { type: FrameType.BODY; piece: Uint8Array }
  | { type: FrameType.BYE; code: number; detail: string }
  | { type: FrameType.HEARTBEAT | FrameType.ACK | FrameType.WINDOW_UPDATE | FrameType.PING };

/** The caller has checked the limits of all fields. */
export function encodePayload(frame: ClientFrame): Uint8Array {
  return encodeFields(fieldsOf(frame));
}

function fieldsOf(frame: ClientFrame): Field[] {
  switch (frame.type) {
    case FrameType.HELLO: {
      const { system } = frame;
      const start = system instanceof Position ? [AFTER, system] : [SYSTEM_STARTS[system]];
      return [frame.features, frame.unitLog2, frame.producer, frame.agent, ...start, frame.token];
    }
    case FrameType.DATA: {
      const { retryOf, ttlMs, keys, idempotencyKey, lastValue } = frame;
      const block = encodeHeaders(frame.headers);
      const headers = block.length > 0 ? [block.length, block] : [];
      const flags =
        (retryOf === undefined ? 0 : 1) |
        (ttlMs === undefined ? 0 : 2) |
        (keys ? 4 : 0) |
        (block.length > 0 ? 8 : 0) |
        (lastValue ? 16 : 0) |
        (idempotencyKey === undefined ? 0 : 32);
      return [
        flags,
        frame.number,
        frame.topic,
        retryOf,
        ttlMs,
        keys?.map((key) => [key]),
        idempotencyKey,
        ...headers,
        frame.body,
      ];
    }
    case FrameType.SUBSCRIBE: {
      const [kind, ...rest] = startFields(frame.start);
      return [frame.subscription, frame.topic, frame.presence ? kind : kind | NO_PRESENCE, ...rest];
    }
    case FrameType.UNSUBSCRIBE:
      return [frame.subscription];
    case FrameType.CURSORS:
      return [cursorFields(frame.cursors)];
    case FrameType.BODY:
      return [frame.piece];
    case FrameType.TOKEN:
      return [frame.token];
    case FrameType.SUBSCRIPTION_TOKEN:
      return [frame.subscription, frame.token];
    case FrameType.BYE:
      return [frame.code, frame.detail];
    default:
      return [];
  }
}

function startFields(start: Start): [kind: number, ...Field[]] {
  if (typeof start === "string") return [STARTS.indexOf(start)];
  if ("group" in start) return [start.unordered ? UNORDERED_GROUP : GROUP, start.group];
  if ("replay" in start) return [REPLAY, ...start.replay, cursorFields(start.cursors)];
  if (start instanceof Position) return [AFTER, start];
  return [AFTER_EACH, cursorFields(start)];
}

function cursorFields(cursors: PartCursor[]): Field[][] {
  return cursors.map(([partition, position, replayTo = -1n]) => [partition, position, replayTo + 1n]);
}
