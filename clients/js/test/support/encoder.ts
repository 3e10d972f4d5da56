// Encoder of headers in both forms. The client itself sends only the fixed one.

import { concat, encodeFields } from "../../dist/wire/bytes.js";
import { encodeFrame, FIXED_ONLY, type Header, nextSeq } from "../../dist/wire/framing.js";

export class Encoder {
  isCompact = false;
  previous = { seq: 0, ack: 0, window: 0 };

  encode(header: Header, payload: Uint8Array): Uint8Array {
    const { previous } = this;
    this.previous = header;
    if (!this.isCompact || FIXED_ONLY.includes(header.type)) return encodeFrame(header, payload);
    const seq = (header.seq - nextSeq(previous.seq, header.type)) >>> 0 || undefined;
    const ack = (header.ack - previous.ack) >>> 0 || undefined;
    const window = header.window === previous.window ? undefined : header.window;
    const flags = (seq ? 0x10 : 0) | (ack ? 0x20 : 0) | (window === undefined ? 0 : 0x40);
    return concat([encodeFields([header.type | flags, seq, ack, window, payload.length]), payload]);
  }
}
