// Payloads that a node sends, and their decoding.

import { Reader } from "./bytes.js";
import { Feature } from "./codes.js";
import { FrameType } from "./framing.js";
import { type Pairs, readHeaders } from "./headers.js";
import * as limits from "./limits.js";
import type { Position } from "./position.js";

/** The index is the number of the reason, minus 1. */
export const GAP_REASONS = ["overflow", "generation", "uncertain", "conflated", "expired"] as const;

/** `not_stored`: the request certainly had no effect. `unknown`: it may have had one. */
export type Outcome = "not_stored" | "unknown";

/** Where a message is stored. */
export interface Stored {
  partition: number;
  position: Position;
  /** Number of in-sync replicas that have the message. */
  replicas: number;
}

export interface Refusal {
  code: number;
  outcome: Outcome;
  detail?: string;
}

export interface Welcome {
  type: FrameType.WELCOME;
  features: bigint;
  unitLog2: number;
  heartbeatMs: number;
  generation: bigint;
  session: bigint;
  requestsMax: number;
  hasLease: boolean;
  addresses: string[];
  /** The user as whom the client publishes; empty if there is none. */
  user: string;
}

export interface Delivery {
  type: FrameType.DATA;
  channel: number;
  /** The message replaces earlier ones (conflation). */
  skipped: boolean;
  position: Position;
  /** Offset of the previous message of the topic or filter. */
  prev: bigint;
  /** When the leader of the partition accepted the message, in milliseconds since 1970. */
  timeMs: number;
  topic: string | undefined;
  sender: string | undefined;
  headers: Pairs;
  lastValue: boolean;
  body: Uint8Array;
}

export interface Part {
  channel: number;
  partition: number;
  gap: boolean;
  /** The node can't reach the partition. */
  waits: boolean;
  from: Position;
  head: Position;
  count: number;
}

export interface Subscribed {
  type: FrameType.SUBSCRIBED;
  subscription: number;
  parts: Part[];
}

export interface Gap {
  type: FrameType.GAP;
  channel: number;
  from: Position;
  to: Position;
  reason: (typeof GAP_REASONS)[number];
  /** The messages that are not delivered up to this offset may be lost too. */
  through?: bigint;
}

/** A filter or a replay has no further message up to a position. */
export interface Progress {
  type: FrameType.PROGRESS;
  channel: number;
  to: Position;
}

export interface GoAway {
  type: FrameType.GOAWAY;
  reason: number;
  deadlineMs: number;
  retryAfterMs: number;
  addresses: string[];
}

export interface Reject {
  type: FrameType.REJECT;
  code: number;
  retryAfterMs: number;
  addresses: string[];
  detail: string;
}

/** Receipts of `count` frames from `seq` on, with consecutive offsets. */
export interface ReceiptRange extends Stored {
  seq: number;
  count: number;
}

export type NodeFrame =
  | Welcome
  | Delivery
  | Subscribed
  | Gap
  | Progress
  | { type: FrameType.PARTS; parts: Part[] }
  | GoAway
  | Reject
  | ({ type: FrameType.ERROR; refSeq: number } & Refusal)
  | { type: FrameType.RESULTS; refSeq: number; results: (Stored | Refusal)[] }
  | { type: FrameType.RECEIPTS; receipts: ReceiptRange[] }
  | { type: FrameType.AUTHORIZED; validMs: number; topics: string[] }
  | { type: FrameType.SUBSCRIPTION_AUTHORIZED; subscription: number; validMs: number }
  | { type: FrameType.UNSUBSCRIBED; subscription: number; code: number; detail: string }
  | { type: FrameType.BODY; piece: Uint8Array }
  | { type: FrameType.BYE; code: number; detail: string }
  | { type: FrameType.HEARTBEAT | FrameType.ACK | FrameType.WINDOW_UPDATE };

/** Throws a `Violation` if the payload is malformed. */
export function decodePayload(type: FrameType, payload: Uint8Array): NodeFrame {
  const reader: Reader = new Reader(payload, type);
  const frame = type === FrameType.DATA ? readDelivery(reader) : readFrame(type, reader);
  reader.check(reader.at === payload.length, "the fields end");
  return frame;
}

// The properties of an object literal are evaluated in their order, which is the order on the wire.
function readFrame(type: FrameType, reader: Reader): NodeFrame {
  const code = () => reader.number(0xffff);
  const detail = () => reader.string(limits.DETAIL_BYTES_MAX);
  switch (type) {
    case FrameType.BODY:
      return { type, piece: reader.body(0) };
    case FrameType.WELCOME:
      return readWelcome(reader);
    case FrameType.SUBSCRIBED:
      return { type, subscription: reader.number(), parts: readParts(reader) };
    case FrameType.GAP: {
      const [channel, from, to] = [reader.number(), reader.position(), reader.position()];
      reader.check(to.isAfter(from), "empty range");
      const reason = GAP_REASONS[reader.number(GAP_REASONS.length + 1, 1) - 1];
      if (reason) return { type, channel, from, to, reason };
      const through = reader.u64();
      reader.check(through > to.offset, "empty range");
      return { type, channel, from, to, reason: "uncertain", through };
    }
    case FrameType.PROGRESS:
      return { type, channel: reader.number(), to: reader.position() };
    case FrameType.PARTS:
      return { type, parts: readParts(reader) };
    case FrameType.ERROR: {
      const refused = { type, refSeq: reader.number(), code: code() };
      return { ...refused, outcome: reader.number(1) ? "unknown" : "not_stored", detail: detail() };
    }
    case FrameType.GOAWAY: {
      const [reason, deadlineMs, retryAfterMs] = [code(), reader.number(), reader.number()];
      return { type, reason, deadlineMs, retryAfterMs, addresses: readAddresses(reader) };
    }
    case FrameType.REJECT: {
      const rejected = { type, code: code(), retryAfterMs: reader.number() };
      return { ...rejected, addresses: readAddresses(reader), detail: detail() };
    }
    case FrameType.AUTHORIZED: {
      const topic = () => reader.string(limits.TOKEN_TOPIC_BYTES_MAX);
      return { type, validMs: reader.number(), topics: reader.list(limits.TOKEN_TOPICS_MAX, 0, topic) };
    }
    case FrameType.SUBSCRIPTION_AUTHORIZED:
      return { type, subscription: reader.number(), validMs: reader.number() };
    case FrameType.UNSUBSCRIBED:
      return { type, subscription: reader.number(), code: code(), detail: detail() };
    case FrameType.BYE:
      return { type, code: code(), detail: detail() };
    case FrameType.RESULTS: {
      const result = (): Stored | Refusal => {
        const outcome = reader.number(2);
        if (outcome === 0) return readReceipt(reader);
        return { code: code(), outcome: outcome === 1 ? "not_stored" : "unknown" };
      };
      return { type, refSeq: reader.number(), results: reader.list(limits.KEYS_MAX, 1, result) };
    }
    case FrameType.RECEIPTS: {
      const range = () => ({
        seq: reader.number(),
        count: reader.number(undefined, 1),
        ...readReceipt(reader),
      });
      return { type, receipts: reader.list(limits.RECEIPTS_MAX, 1, range) };
    }
    default:
      // The decoder has rejected the types that only clients send.
      return { type } as NodeFrame;
  }
}

function readDelivery(reader: Reader): Delivery {
  const channel = reader.number();
  const flags = reader.number(31);
  const position = reader.position();
  const distance = reader.u64();
  reader.check(distance > 0n && distance <= position.offset, "invalid distance");
  const timeMs = reader.number(Infinity);
  const topic = flags & 2 ? reader.string(limits.TOPIC_BYTES_MAX) : undefined;
  const sender = flags & 4 ? reader.string(limits.SENDER_BYTES_MAX, 1) : undefined;
  const [headers, headersBytes] = flags & 8 ? readHeaders(reader) : [[], 0];
  const body = reader.body(headersBytes);
  return {
    type: FrameType.DATA,
    channel,
    skipped: !!(flags & 1),
    position,
    prev: position.offset - distance,
    timeMs,
    topic,
    sender,
    headers,
    lastValue: !!(flags & 16),
    body,
  };
}

function readWelcome(reader: Reader): Welcome {
  const features = reader.u64();
  return {
    type: FrameType.WELCOME,
    features,
    unitLog2: reader.number(15, 4),
    heartbeatMs: reader.number(),
    generation: reader.u64(),
    session: reader.u64(),
    requestsMax: reader.number(),
    hasLease: reader.number(1) === 1,
    addresses: features & Feature.nodes ? readAddresses(reader) : [],
    user: features & Feature.token ? reader.string(limits.SENDER_BYTES_MAX) : "",
  };
}

function readParts(reader: Reader): Part[] {
  let previous = -1;
  return reader.list(limits.PARTS_MAX, 0, () => {
    const [channel, partition, flags] = [reader.number(), reader.number(), reader.number(3)];
    reader.check(partition > previous, "unsorted partitions");
    previous = partition;
    const [from, head, count] = [reader.position(), reader.position(), Number(reader.u64())];
    return { channel, partition, gap: !!(flags & 1), waits: !!(flags & 2), from, head, count };
  });
}

function readAddresses(reader: Reader): string[] {
  return reader.list(limits.ADDRESSES_MAX, 0, () => reader.string(limits.ADDRESS_BYTES_MAX));
}

function readReceipt(reader: Reader): Stored {
  return { partition: reader.number(), position: reader.position(), replicas: reader.number() };
}
