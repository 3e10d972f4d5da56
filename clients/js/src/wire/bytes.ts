// Fields of frames: varints, strings, positions and lists.

import { CloseCode, Violation } from "./codes.js";
import { BODY_BYTES_MAX } from "./limits.js";
import { Position } from "./position.js";

const encoder = new TextEncoder();
// A leading U+FEFF is a valid part of a topic name, so the decoder must keep it.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const NO_BYTES = new Uint8Array(0);

export function utf8(text: string): Uint8Array {
  return encoder.encode(text);
}

/** The length of a text in UTF-8. */
export function utf8Length(text: string): number {
  return /^[\0-\x7f]*$/.test(text) ? text.length : utf8(text).length;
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

/** A number holds the value of so many bytes of a varint exactly. */
const EXACT_VARINT_BYTES = 7;

/** Reads the fields of a payload. Each method throws a {@link Violation} if its field is malformed. */
export class Reader {
  at = 0;

  /** `bytes` must not be a `Buffer`, whose `slice` makes no copy. `subject` is a name or the type of a frame. */
  constructor(
    readonly bytes: Uint8Array,
    readonly subject: string | number,
    readonly closeCode: number = CloseCode.BAD_PAYLOAD,
  ) {}

  check(holds: unknown, fault: string): asserts holds {
    if (holds) return;
    const subject = typeof this.subject === "number" ? `frame type ${this.subject}` : this.subject;
    throw new Violation(this.closeCode, `${subject}: ${fault} before byte ${this.at}`);
  }

  u64(): bigint {
    const first = this.at;
    const value = this.number(Infinity);
    if (this.at - first <= EXACT_VARINT_BYTES) return BigInt(value);
    return this.bytes
      .subarray(first, this.at)
      .reduceRight((sum, byte) => (sum << 7n) | BigInt(byte & 0x7f), 0n);
  }

  /** A value beyond 2^53 is rounded. */
  number(max = 0xffff_ffff, min = 0): number {
    let value = 0;
    for (let weight = 1, byte = 0x80; byte >= 0x80; weight *= 0x80) {
      byte = this.bytes[this.at++]!;
      this.check(byte !== undefined, "the payload ends");
      this.check((byte > 0 || weight === 1) && (weight < 2 ** 63 || byte === 1), "invalid varint");
      value += (byte & 0x7f) * weight;
    }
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
    const first = this.at;
    this.at = this.bytes.length;
    return this.bytes.slice(first);
  }
}

/** A number is written as a varint, an array as a list, and bytes as they are. `undefined` is left out. */
export type Field = number | bigint | string | Position | Uint8Array | undefined | Field[][];

/** Allocating a buffer takes longer than encoding a small frame, so consecutive results share one of this size. */
const SLAB_BYTES = 8192;

class Writer {
  #buffer = NO_BYTES;
  /** The present result is between these offsets. */
  #first = 0;
  #end = 0;

  /** Returns the bytes since the last call. They are never overwritten. */
  take(): Uint8Array {
    const bytes = this.#buffer.subarray(this.#first, this.#end);
    this.#first = this.#end;
    if (this.#buffer.length > SLAB_BYTES) [this.#buffer, this.#first, this.#end] = [NO_BYTES, 0, 0];
    return bytes;
  }

  /** Makes space for so many further bytes, and returns the buffer. */
  #reserve(bytes: number): Uint8Array {
    if (this.#end + bytes > this.#buffer.length) {
      const begun = this.#buffer.subarray(this.#first, this.#end);
      this.#buffer = new Uint8Array(Math.max(2 * begun.length + bytes, SLAB_BYTES));
      this.#buffer.set(begun);
      [this.#first, this.#end] = [0, begun.length];
    }
    return this.#buffer;
  }

  fields(fields: Field[]): this {
    for (const field of fields) {
      if (typeof field === "number" || typeof field === "bigint") this.#varint(field);
      else if (typeof field === "string") this.#string(field);
      else if (field instanceof Position) this.fields([field.generation, field.offset]);
      else if (Array.isArray(field)) this.fields([field.length, ...field.flat()]);
      else if (field) {
        this.#reserve(field.length).set(field, this.#end);
        this.#end += field.length;
      }
    }
    return this;
  }

  #varint(value: number | bigint): void {
    const buffer = this.#reserve(10);
    for (; value > Number.MAX_SAFE_INTEGER; value = BigInt(value) >> 7n) {
      buffer[this.#end++] = Number(BigInt(value) & 0x7fn) | 0x80;
    }
    let rest = Number(value);
    for (; rest >= 0x80; rest = Math.floor(rest / 0x80)) buffer[this.#end++] = (rest % 0x80) | 0x80;
    buffer[this.#end++] = rest;
  }

  #string(text: string): void {
    const length = utf8Length(text);
    this.#varint(length);
    const buffer = this.#reserve(length);
    // A call of the encoder takes longer than this loop for a short text.
    if (length > text.length) buffer.set(utf8(text), this.#end);
    else for (let at = 0; at < length; at++) buffer[this.#end + at] = text.charCodeAt(at);
    this.#end += length;
  }
}

const writer = new Writer();

/** The result shares its buffer with others, so it must not reach the application. */
export function encodeFields(fields: Field[]): Uint8Array {
  return writer.fields(fields).take();
}
