// The codec against the examples and tables of docs/reference/protocol.md, and the golden frames of crates/wire.

import assert from "node:assert/strict";
import { test } from "node:test";
import { encodePayload } from "../dist/wire/client-frames.js";
import { CloseCode, ErrorCode, GOAWAY_REASONS, GoAwayReason, label, Violation } from "../dist/wire/codes.js";
import { Decoder, FrameType } from "../dist/wire/framing.js";
import * as limits from "../dist/wire/limits.js";
import { decodePayload, GAP_REASONS } from "../dist/wire/node-frames.js";
import { matches, topicFault, topicSegment } from "../dist/wire/topic.js";
import { Encoder } from "./support/encoder.js";
import { read } from "./support/files.js";
import { Line } from "./support/line.js";
import { decodeClientFrame, describe, parseNodeFrame } from "./support/node-end.js";

const protocol = read("docs/reference/protocol.md");
const documents = protocol + read("docs/reference/errors.md");

/** One direction of a connection, described as in the goldens: `to-client compact after 6 7 8`. */
class Direction {
  readonly decoder: Decoder;
  readonly #encoder = new Encoder();
  readonly #isToClient: boolean;

  constructor(stream: string) {
    this.#isToClient = stream.startsWith("to-client");
    this.decoder = this.#isToClient ? new Decoder() : new Decoder([]);
    this.decoder.isCompact = stream.includes("compact");
    const [seq = 0, ack = 0, window = 0] = stream.match(/\d+/g)?.map(Number) ?? [];
    this.decoder.previous = this.#encoder.previous = { seq, ack, window };
  }

  /** Decodes the bytes one by one, compares the frame with its description, and encodes it again. */
  check(bytes: Buffer, description: string): void {
    for (const byte of bytes) {
      assert.equal(this.decoder.next(), undefined, description);
      this.decoder.push(Uint8Array.of(byte));
    }
    const { header, payload } = this.decoder.next() ?? assert.fail(`incomplete: ${description}`);
    const line = Line.parse(
      description.replace(/seq (\d+) ack (\d+) window (\d+)/, "seq=$1 ack=$2 window=$3"),
    );
    // A body that is not text is written in hexadecimal digits.
    const hex = /body=([0-9A-F]+)$/.exec(description)?.[1];
    if (hex) line.fields.at(-1)![1] = Buffer.from(hex, "hex").toString();
    let again = payload;
    if (this.#isToClient) {
      const [seq, ack, window] = ["seq", "ack", "window"].map((name) => line.number(name));
      assert.deepEqual(header, {
        type: FrameType[line.words[0] as keyof typeof FrameType],
        seq,
        ack,
        window,
      });
      assert.deepEqual(decodePayload(header.type, payload), parseNodeFrame(line));
    } else {
      const frame = decodeClientFrame(header.type, payload);
      // The descriptions name this flag only if it is set.
      const { words, fields } = describe(header, frame);
      const named = fields.filter((field) => field.join("=") !== "last_value=no");
      assert.deepEqual(new Line(words, named), line);
      again = encodePayload(frame);
    }
    this.#encoder.isCompact = bytes[0] !== 0x4d;
    assert.deepEqual(Buffer.from(this.#encoder.encode(header, again)), bytes, description);
  }
}

function goldens() {
  const lines = read("crates/wire/tests/goldens/frames.txt").split("\n");
  const rows = lines.map((line) => line.split(" | ")).filter(([, stream]) => stream?.startsWith("to-"));
  return rows.map(([name, stream, hex, expected]) => {
    return { name, stream: stream!, bytes: Buffer.from(hex!, "hex"), expected: expected! };
  });
}

/** The first two columns of the table with this head. */
function table(head: string): [string, string][] {
  const rows = documents
    .slice(documents.indexOf(`\n| ${head} |`))
    .replaceAll("`", "")
    .split("\n\n")[0]!
    .trim()
    .split("\n");
  return rows.slice(2).map((row) => row.split(/ ?\| ?/).slice(1, 3) as [string, string]);
}

function numbers(head: string): Record<string, number> {
  return Object.fromEntries(table(head).map(([number, name]) => [name, Number(number)]));
}

test("examples of the protocol document decode and encode as described", () => {
  let count = 0;
  for (const [, stream, block] of protocol.matchAll(/^```frames (.*)\n([^`]*)/gm)) {
    const direction = new Direction(stream!);
    for (const [, digits, description] of block!.matchAll(/([^]*?)^= (.*)/gm)) {
      direction.check(Buffer.from(digits!.replace(/#.*|\s/g, ""), "hex"), description!);
      count++;
    }
  }
  assert.equal(count, protocol.match(/^= /gm)!.length);
});

test("golden frames decode and encode as listed", () => {
  const frames = goldens().filter(({ expected }) => !expected.startsWith("!"));
  assert.ok(frames.length > 0);
  for (const { stream, bytes, expected } of frames) new Direction(stream).check(bytes, expected);
});

test("malformed golden frames are rejected with their close code", () => {
  const malformed = goldens().filter(({ stream, expected }) => {
    const isOfHeader = /^! (BAD_MAGIC|BAD_VERSION|UNKNOWN_TYPE|BAD_COMPACT_HEADER) /.test(expected);
    return isOfHeader || (expected.startsWith("!") && stream.startsWith("to-client"));
  });
  assert.ok(malformed.length > 0);
  for (const { name, stream, bytes, expected } of malformed) {
    const { decoder } = new Direction(stream);
    const decode = () => {
      decoder.push(bytes);
      const frame = decoder.next();
      if (frame) decodePayload(frame.header.type, frame.payload);
    };
    const code = CloseCode[expected.split(" ")[1] as keyof typeof CloseCode];
    assert.throws(decode, (error) => error instanceof Violation && error.closeCode === code, name);
  }
});

test("a changed byte in a golden frame gives a frame or a violation, and no other error", () => {
  for (const { stream, bytes } of goldens().filter(({ stream }) => stream.startsWith("to-client"))) {
    for (const at of bytes.keys()) {
      for (const value of [0x00, 0x7f, 0x80, 0xff]) {
        const { decoder } = new Direction(stream);
        decoder.push(bytes.map((byte, index) => (index === at ? value : byte)));
        try {
          for (let frame; (frame = decoder.next());) decodePayload(frame.header.type, frame.payload);
        } catch (error) {
          if (!(error instanceof Violation)) throw error;
        }
      }
    }
  }
});

test("numbers and limits match the tables of the protocol document", () => {
  assert.deepEqual(
    numbers("Type | Name"),
    Object.fromEntries(Object.entries(FrameType).filter(([, it]) => typeof it === "number")),
  );
  assert.deepEqual(Object.keys(numbers("Reason | Name")), GAP_REASONS);
  assert.deepEqual(Object.keys(numbers("GOAWAY reason")), GOAWAY_REASONS);
  for (const [name, reason] of Object.entries(numbers("GOAWAY reason")))
    assert.equal(GoAwayReason[reason], name.toUpperCase());
  for (const [name, code] of Object.entries(ErrorCode)) assert.equal(label(code), name);
  assert.deepEqual(numbers("Number | Error code"), ErrorCode);
  const closeCodes = numbers("Number | Close code");
  for (const [name, code] of Object.entries(CloseCode)) {
    if (typeof code === "number") assert.equal(code, closeCodes[name], name);
  }
  const documented = new Map(table("What | At most"));
  const limitsByRow = {
    "payload of a frame": limits.PAYLOAD_BYTES_MAX,
    "body of a message": limits.MESSAGE_BYTES_MAX,
    "body and headers in one DATA; piece in BODY": limits.BODY_BYTES_MAX,
    "headers of a message": limits.HEADERS_BYTES_MAX,
    "headers of a publish (count)": limits.HEADERS_MAX,
    "name of a header": limits.HEADER_NAME_BYTES_MAX,
    sender: limits.SENDER_BYTES_MAX,
    "recent messages of a partition (count)": limits.RECENT_MAX,
    "topic name, filter or template": limits.TOPIC_BYTES_MAX,
    key: limits.KEY_BYTES_MAX,
    "keys in a publish (count)": limits.KEYS_MAX,
    "cursors or parts in one frame (count)": limits.PARTS_MAX,
    "partitions of a filter (count)": limits.PARTITIONS_MAX,
    "name of a group": limits.GROUP_BYTES_MAX,
    agent: limits.AGENT_BYTES_MAX,
    detail: limits.DETAIL_BYTES_MAX,
    address: limits.ADDRESS_BYTES_MAX,
    "addresses in a GOAWAY or REJECT (count)": limits.ADDRESSES_MAX,
    "receipts in a RECEIPTS (count)": limits.RECEIPTS_MAX,
    token: limits.TOKEN_BYTES_MAX,
    "topics in an AUTHORIZED (count)": limits.TOKEN_TOPICS_MAX,
    "topic in an AUTHORIZED": limits.TOKEN_TOPIC_BYTES_MAX,
  };
  for (const [row, limit] of Object.entries(limitsByRow))
    assert.equal(documented.get(row), String(limit), row);
});

test("topic names are checked in bytes and by Unicode classes", () => {
  const segments = (count: number) => Array(count).fill("a").join(".");
  for (const valid of ["größe.🛰", "\ufeffa", "ö".repeat(127), segments(16)]) {
    assert.equal(topicFault(valid), undefined, valid);
  }
  for (const invalid of ["", "a.", "a\u0085", "a\u3000", "a\ud800", "ö".repeat(128), segments(17), "a.>"]) {
    assert.ok(topicFault(invalid), invalid);
  }
});

test("topicSegment escapes what a segment can't have, byte by byte", () => {
  assert.deepEqual(["ann@example.org", "$a$", "*>~ \t", "größe\u3000\u0085", 42].map(topicSegment), [
    "ann@example~2Eorg",
    "~24a$",
    "~2A~3E~7E~20~09",
    "größe~E3~80~80~C2~85",
    "42",
  ]);
});

test("filters match whole segments", () => {
  const topics = ["alarm", "alarm.fire", "alarm.fire.north", "alarms.fire"];
  const matching = (filter: string) => topics.filter((topic) => matches(filter, topic));
  assert.deepEqual(matching("alarm.*"), ["alarm.fire"]);
  assert.deepEqual(matching("alarm.>"), ["alarm.fire", "alarm.fire.north"]);
  assert.deepEqual(matching("*.fire"), ["alarm.fire", "alarms.fire"]);
});
