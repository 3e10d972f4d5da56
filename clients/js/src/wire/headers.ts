// Headers of a message: their encoding, and the rules for those of a publish.

import { encodeFields, NO_BYTES, Reader } from "./bytes.js";
import { HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX } from "./limits.js";

export type Pairs = (readonly [name: string, value: string])[];

/** Printable ASCII. Names that begin with `$` are reserved for the server. */
const NAME = /^(?!\$)[!-~]+$/;

/** The pairs without the length that precedes them in a frame. */
export function encodeHeaders(headers: Pairs = []): Uint8Array {
  return headers.length > 0 ? encodeFields(headers.flat()) : NO_BYTES;
}

/** Checks only the structure, because a node may send headers that a client may not. */
export function readHeaders(reader: Reader): [headers: Pairs, bytes: number] {
  const block = new Reader(reader.take(reader.number(HEADERS_BYTES_MAX, 1)), "headers");
  const text = () => block.string(HEADERS_BYTES_MAX);
  const headers: Pairs = [];
  while (block.at < block.bytes.length) headers.push([text(), text()]);
  return [headers, block.at];
}

/** The rule that the headers of a publish break, if any. */
export function headersFault(headers: Pairs = []): string | undefined {
  if (headers.length === 0) return;
  if (headers.flat().some((text) => typeof text !== "string")) return "headers must be strings";
  if (headers.some(([name]) => !NAME.test(name) || name.length > HEADER_NAME_BYTES_MAX)) {
    return `a header name must have 1 to ${HEADER_NAME_BYTES_MAX} printable ASCII characters, and not begin with '$'`;
  }
  if (new Map(headers).size < headers.length) return "two headers have the same name";
  if (headers.length > HEADERS_MAX || encodeHeaders(headers).length > HEADERS_BYTES_MAX) {
    return `use at most ${HEADERS_MAX} headers of ${HEADERS_BYTES_MAX} bytes together`;
  }
}
