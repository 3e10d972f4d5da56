// Frame headers: splits a byte stream into frames, and puts a header before a payload.

import { concat, encodeFields, Reader } from "./bytes.js";
import { CloseCode, Violation } from "./codes.js";
import { PAYLOAD_BYTES_MAX } from "./limits.js";

/** A bundler inlines an enum. */
export enum FrameType {
  DATA,
  HEARTBEAT,
  ACK,
  WINDOW_UPDATE,
  HELLO,
  WELCOME,
  SUBSCRIBE,
  SUBSCRIBED,
  UNSUBSCRIBE,
  GAP,
  ERROR,
  GOAWAY,
  REJECT,
  BYE,
  RESULTS,
  RECEIPTS,
  TOKEN,
  AUTHORIZED,
  PING,
  PROGRESS,
  CURSORS,
  PARTS,
  SUBSCRIPTION_TOKEN,
  SUBSCRIPTION_AUTHORIZED,
  UNSUBSCRIBED,
  BODY,
}

const SEQUENCED: FrameType[] = [
  FrameType.DATA,
  FrameType.SUBSCRIBE,
  FrameType.UNSUBSCRIBE,
  FrameType.GAP,
  FrameType.PROGRESS,
  FrameType.SUBSCRIPTION_TOKEN,
];
export const FIXED_ONLY: FrameType[] = [
  FrameType.HELLO,
  FrameType.WELCOME,
  FrameType.REJECT,
  FrameType.BYE,
  FrameType.TOKEN,
  FrameType.AUTHORIZED,
  FrameType.PING,
  FrameType.PROGRESS,
  FrameType.CURSORS,
  FrameType.PARTS,
  FrameType.SUBSCRIPTION_TOKEN,
  FrameType.SUBSCRIPTION_AUTHORIZED,
  FrameType.UNSUBSCRIBED,
  FrameType.BODY,
];
const CLIENT_ONLY: FrameType[] = [
  FrameType.HELLO,
  FrameType.SUBSCRIBE,
  FrameType.UNSUBSCRIBE,
  FrameType.TOKEN,
  FrameType.PING,
  FrameType.CURSORS,
  FrameType.SUBSCRIPTION_TOKEN,
];

const HEADER_BYTES = 16;
/** "MB" and the version. */
const PREFIX = [0x4d, 0x42, 1];
const HAS_SEQ = 0x10;
const HAS_ACK = 0x20;
const HAS_WINDOW = 0x40;

export interface Header {
  type: FrameType;
  seq: number;
  ack: number;
  window: number;
}

/** The sequence number that a frame must have after a frame with `last`. */
export function nextSeq(last: number, type: FrameType): number {
  return SEQUENCED.includes(type) ? (last + 1) >>> 0 : last;
}

/** What a DATA frame uses of the window of its receiver. */
export function creditOf(payload: Uint8Array): number {
  return HEADER_BYTES + payload.length;
}

/** While nothing is in flight, any window but 0 allows one frame of any size. */
export function fitsWindow(windowBytes: number, inFlightBytes: number, credit: number): boolean {
  return inFlightBytes === 0 ? windowBytes > 0 : inFlightBytes + credit <= windowBytes;
}

const fixedBytes = concat([PREFIX, new Uint8Array(HEADER_BYTES - PREFIX.length)]);
const fixed = new DataView(fixedBytes.buffer);

/** A frame with the fixed header, which is always allowed. The compact one would save a client little. */
export function encodeFrame(header: Header, payload: Uint8Array): Uint8Array {
  fixed.setUint8(PREFIX.length, header.type);
  fixed.setUint32(4, header.seq);
  fixed.setUint32(8, header.ack);
  fixed.setUint16(12, header.window);
  fixed.setUint16(14, payload.length);
  return encodeFields([fixedBytes, payload]);
}

/** A header, its own length, and the length of its payload. */
type Head = [header: Header, headerBytes: number, payloadBytes: number];

/** Splits one direction of a connection into frames. Between reads it keeps at most one incomplete frame. */
export class Decoder {
  isCompact = false;
  previous = { seq: 0, ack: 0, window: 0 };
  #input: Uint8Array = new Uint8Array(0);

  /** `forbidden`: the types that the sender may not send. */
  constructor(readonly forbidden: FrameType[] = CLIENT_ONLY) {}

  push(bytes: Uint8Array): void {
    // `Reader` needs a plain array, whose views are also cheaper than those of a `Buffer`.
    const plain = new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.length);
    this.#input = this.#input.length > 0 ? concat([this.#input, plain]) : plain;
  }

  /** The next complete frame. Throws a {@link Violation} if its header is malformed. */
  next(): { header: Header; payload: Uint8Array } | undefined {
    const input = this.#input;
    if (input.length === 0) return;
    const head = this.isCompact && input[0] !== PREFIX[0] ? this.#compact(input) : this.#fixed(input);
    if (!head) return;
    const [header, headerBytes, payloadBytes] = head;
    const end = headerBytes + payloadBytes;
    if (input.length < end) return;
    this.#input = input.subarray(end);
    this.previous = header;
    return { header, payload: input.subarray(headerBytes, end) };
  }

  #fixed(input: Uint8Array): Head | undefined {
    const differs = (at: number) => at < input.length && input[at] !== PREFIX[at];
    if (differs(0) || differs(1)) throw new Violation(CloseCode.BAD_MAGIC, 'frame does not begin with "MB"');
    if (differs(2)) throw new Violation(CloseCode.BAD_VERSION, `version ${input[2]} is not supported`);
    if (input.length <= PREFIX.length) return;
    const type = this.#type(input[PREFIX.length]!);
    if (input.length < HEADER_BYTES) return;
    const view = new DataView(input.buffer, input.byteOffset);
    const header = { type, seq: view.getUint32(4), ack: view.getUint32(8), window: view.getUint16(12) };
    return [header, HEADER_BYTES, view.getUint16(14)];
  }

  #compact(input: Uint8Array): Head | undefined {
    const reader: Reader = new Reader(input, "compact header", CloseCode.BAD_COMPACT_HEADER);
    const first = input[reader.at++]!;
    reader.check(first < 0x80, "bit 7 is set");
    const type = this.#type(first & 0x0f);
    if (FIXED_ONLY.includes(type)) reader.check(false, `frame type ${type} needs the fixed header`);
    const { seq, ack, window } = this.previous;
    const header = { type, seq: nextSeq(seq, type), ack, window };
    try {
      if (first & HAS_SEQ) header.seq = (header.seq + reader.number(undefined, 1)) >>> 0;
      if (first & HAS_ACK) header.ack = (header.ack + reader.number(undefined, 1)) >>> 0;
      if (first & HAS_WINDOW) {
        header.window = reader.number(0xffff);
        reader.check(header.window !== this.previous.window, "implied window");
      }
      const length = reader.number();
      if (length > PAYLOAD_BYTES_MAX)
        throw new Violation(CloseCode.FRAME_TOO_LONG, `frame type ${type} is too long`);
      return [header, reader.at, length];
    } catch (error) {
      const isIncomplete = reader.at > input.length;
      if (!isIncomplete) throw error;
    }
  }

  #type(type: number): FrameType {
    if (type > FrameType.BODY) throw new Violation(CloseCode.UNKNOWN_TYPE, `frame type ${type} is unknown`);
    if (this.forbidden.includes(type)) {
      throw new Violation(CloseCode.WRONG_DIRECTION, `frame type ${type} is not allowed in this direction`);
    }
    return type;
  }
}
