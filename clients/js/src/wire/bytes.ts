// Fields of frames: varints, strings, positions and lists.

import { CloseCode, Violation } from "./codes.js";
import { BODY_BYTES_MAX } from "./limits.js";
import { Position } from "./position.js";

const encoder = new TextEncoder();
// A leading U+FEFF is a valid part of a topic name, so the decoder must keep it.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function utf8(text: string): Uint8Array {
  return encoder.encode(text);
}

/** The longest prefix of `text` that has at most `bytesMax` bytes. */
export function truncate(text: string, bytesMax: number): string {
  return text.slice(0, encoder.encodeInto(text, new Uint8Array(bytesMax)).read);
}

export function concat(chunks: ArrayLike<number>[]): Uint8Array {
  const bytes = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let at = 0;
  for (const chunk of chunks) {
    bytes.set(chunk, at);
    at += chunk.length;
  }
  return bytes;
}

/** Reads the fields of a payload. Each method throws a {@link Violation} if its field is malformed. */
export class Reader {
  at = 0;

  constructor(
    readonly bytes: Uint8Array,
    readonly subject: string,
    readonly closeCode: number = CloseCode.BAD_PAYLOAD,
  ) {}

  check(holds: unknown, fault: string): asserts holds {
    if (!holds) throw new Violation(this.closeCode, `${this.subject}: ${fault} before byte ${this.at}`);
  }

  u64(): bigint {
    let value = 0n;
    for (let shift = 0n; ; shift += 7n) {
      const byte = this.bytes[this.at++];
      this.check(byte !== undefined, "the payload ends");
      this.check((byte > 0 || shift === 0n) && (shift < 63n || byte === 1), "invalid varint");
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
  }

  number(max = 0xffff_ffff, min = 0): number {
    const value = Number(this.u64());
    this.check(min <= value && value <= max, "value out of range");
    return value;
  }

  position(): Position {
    return new Position(this.u64(), this.u64());
  }

  take(length: number): Uint8Array {
    this.at += length;
    this.check(this.at <= this.bytes.length, "the payload ends");
    return this.bytes.subarray(this.at - length, this.at);
  }

  string(bytesMax: number, bytesMin = 0): string {
    const bytes = this.take(this.number(bytesMax, bytesMin));
    try {
      return decoder.decode(bytes);
    } catch {
      this.check(false, "invalid UTF-8");
    }
  }

  list<Item>(countMax: number, countMin: number, item: () => Item): Item[] {
    return Array.from({ length: this.number(countMax, countMin) }, item);
  }

  /** A copy of the remaining bytes, so that a queued message does not keep a whole read buffer alive. */
  body(headersBytes: number): Uint8Array {
    this.check(this.bytes.length - this.at + headersBytes <= BODY_BYTES_MAX, "the body is too long");
    return new Uint8Array(this.take(this.bytes.length - this.at));
  }
}

/** A number is written as a varint, an array as a list, and bytes as they are. `undefined` is left out. */
export type Field = number | bigint | string | Position | Uint8Array | undefined | Field[][];

export function encodeFields(fields: Field[]): Uint8Array {
  return concat(fields.map(encodeField));
}

function encodeField(field: Field): ArrayLike<number> {
  if (field === undefined) return [];
  if (field instanceof Uint8Array) return field;
  if (field instanceof Position) return encodeFields([field.generation, field.offset]);
  if (Array.isArray(field)) return encodeFields([field.length, ...field.flat()]);
  if (typeof field === "string") {
    const bytes = utf8(field);
    return encodeFields([bytes.length, bytes]);
  }
  const bytes = [];
  let value = BigInt(field);
  for (; value >= 0x80n; value >>= 7n) bytes.push(Number(value & 0x7fn) | 0x80);
  bytes.push(Number(value));
  return bytes;
}
