// Payloads that a client sends, and their encoding.

import { encodeFields, type Field } from "./bytes.js";
import { Position } from "./position.js";

const STARTS = { new: 0, last: 1, first: 3 };
const SYSTEM_STARTS = { none: 0, new: 1 };
const AFTER = 2;
const AFTER_EACH = 4;

/** Where a subscription begins. Positions by partition are sorted. */
export type Start = keyof typeof STARTS | Position | [partition: number, position: Position][];

export interface Hello {
  type: "HELLO";
  features: bigint;
  unitLog2: number;
  producer: Uint8Array;
  agent: string;
  system: keyof typeof SYSTEM_STARTS | Position;
  /** Set exactly with the feature `token`. */
  token?: string;
}

export interface PublishFrame {
  type: "DATA";
  number: bigint;
  topic: string;
  /** The generation in which the publish was first sent, if this is a retry. */
  retryOf?: bigint;
  ttlMs?: number;
  keys?: string[];
  body: Uint8Array;
}

export type ClientFrame =
  | Hello
  | PublishFrame
  | { type: "SUBSCRIBE"; subscription: number; topic: string; start: Start }
  | { type: "UNSUBSCRIBE"; subscription: number }
  | { type: "TOKEN"; token: string }
  | { type: "BYE"; code: number; detail: string }
  | { type: "HEARTBEAT" | "ACK" | "WINDOW_UPDATE" };

/** The caller has checked the limits of all fields. */
export function encodePayload(frame: ClientFrame): Uint8Array {
  return encodeFields(fieldsOf(frame));
}

function fieldsOf(frame: ClientFrame): Field[] {
  switch (frame.type) {
    case "HELLO": {
      const { system } = frame;
      const start = system instanceof Position ? [AFTER, system] : [SYSTEM_STARTS[system]];
      return [frame.features, frame.unitLog2, frame.producer, frame.agent, ...start, frame.token];
    }
    case "DATA": {
      const { retryOf, ttlMs, keys } = frame;
      const flags = (retryOf === undefined ? 0 : 1) | (ttlMs === undefined ? 0 : 2) | (keys ? 4 : 0);
      return [flags, frame.number, frame.topic, retryOf, ttlMs, keys?.map((key) => [key]), frame.body];
    }
    case "SUBSCRIBE": {
      const { subscription, topic, start } = frame;
      if (typeof start === "string") return [subscription, topic, STARTS[start]];
      return [subscription, topic, start instanceof Position ? AFTER : AFTER_EACH, start];
    }
    case "UNSUBSCRIBE":
      return [frame.subscription];
    case "TOKEN":
      return [frame.token];
    case "BYE":
      return [frame.code, frame.detail];
    default:
      return [];
  }
}
