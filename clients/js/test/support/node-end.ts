// The half of the codec that only a node needs, and the notation of docs/reference/protocol.md for both halves.

import assert from "node:assert/strict";
import { encodeFields, type Field, Reader } from "../../dist/wire/bytes.js";
import { type ClientFrame, type PartCursor, ReplayKind, type Start } from "../../dist/wire/client-frames.js";
import { Feature } from "../../dist/wire/codes.js";
import { Decoder, FrameType, type Header, nextSeq } from "../../dist/wire/framing.js";
import { encodeHeaders, type Pairs, readHeaders } from "../../dist/wire/headers.js";
import { GAP_REASONS, type NodeFrame, type Stored, type Refusal } from "../../dist/wire/node-frames.js";
import { ORIGIN, Position } from "../../dist/wire/position.js";
import { Encoder } from "./encoder.js";
import { Line, parsePosition } from "./line.js";

/** The node's end of a connection: encodes the frames of a script, and describes those of the client. */
export class NodeEnd {
  readonly #encoder = new Encoder();
  readonly #decoder = new Decoder([]);
  #sent = { seq: 0, ack: 0, window: 1000 };
  #receivedSeq = 0;

  encode(line: Line): Uint8Array {
    if (line.words[0] === "BYTES") return Buffer.from(line.field("hex")!, "hex");
    const frame = parseNodeFrame(line);
    this.#sent = {
      seq: line.number("seq") ?? nextSeq(this.#sent.seq, frame.type),
      ack: line.number("ack") ?? this.#sent.ack,
      window: line.number("window") ?? this.#sent.window,
    };
    if (frame.type === FrameType.WELCOME && frame.features & Feature.compact) {
      this.#encoder.isCompact = this.#decoder.isCompact = true;
    }
    return this.#encoder.encode({ type: frame.type, ...this.#sent }, encodeFields(fieldsOf(frame)));
  }

  decode(bytes: Uint8Array): Line[] {
    const lines = [];
    this.#decoder.push(bytes);
    for (let next; (next = this.#decoder.next());) {
      const { header, payload } = next;
      assert.equal(header.seq, nextSeq(this.#receivedSeq, header.type), "frame numbers have no holes");
      this.#receivedSeq = header.seq;
      lines.push(describe(header, decodeClientFrame(header.type, payload)));
    }
    return lines;
  }
}

export function parseNodeFrame(line: Line): NodeFrame {
  const type = FrameType[line.words[0] as keyof typeof FrameType] as NodeFrame["type"];
  const number = (name: string, fallback?: number) =>
    line.number(name) ?? fallback ?? assert.fail(`no ${name}`);
  const bigint = (name: string, fallback: bigint) => BigInt(line.field(name) ?? fallback);
  const [addresses, detail] = [line.all("try"), line.field("detail") ?? ""];
  const retryAfterMs = number("retry_after_ms", 0);
  switch (type) {
    case FrameType.WELCOME:
      return {
        type,
        features: bigint("features", 7n),
        unitLog2: number("unit", 10),
        heartbeatMs: number("heartbeat_ms", 3_600_000),
        generation: bigint("generation", 1n),
        session: bigint("session", 1n),
        requestsMax: number("requests", 256),
        hasLease: line.flag("has_lease", true),
        addresses,
        user: line.field("user") ?? "",
      };
    case FrameType.DATA: {
      const [channel, skipped, position] = [
        number("channel"),
        line.flag("skipped"),
        line.position("position")!,
      ];
      const prev = bigint("prev", position.offset - 1n);
      return {
        type,
        channel,
        skipped,
        position,
        prev,
        timeMs: number("time", 0),
        topic: line.field("topic"),
        sender: line.field("sender"),
        headers: line.headers(),
        lastValue: line.flag("last_value"),
        body: line.body(),
      };
    }
    case FrameType.BODY:
      return { type, piece: line.body() };
    case FrameType.SUBSCRIBED:
      return { type, subscription: number("subscription"), parts: line.groups("channel").map(parsePart) };
    case FrameType.PARTS:
      return { type, parts: line.groups("channel").map(parsePart) };
    case FrameType.PROGRESS:
      return { type, channel: number("channel"), to: line.position("to")! };
    case FrameType.GAP: {
      const reason = GAP_REASONS.find((name) => name === line.field("reason"))!;
      return {
        type,
        channel: number("channel"),
        from: line.position("from")!,
        to: line.position("to")!,
        reason,
        ...(line.field("through") && { through: BigInt(line.field("through")!) }),
      };
    }
    case FrameType.ERROR: {
      const outcome = line.field("outcome") as Refusal["outcome"];
      return { type, refSeq: number("ref_seq"), code: number("code"), outcome, detail };
    }
    case FrameType.GOAWAY:
      return {
        type,
        reason: number("reason"),
        deadlineMs: number("deadline_ms", 0),
        retryAfterMs,
        addresses,
      };
    case FrameType.REJECT:
      return { type, code: number("code"), retryAfterMs, addresses, detail };
    case FrameType.AUTHORIZED:
      return { type, validMs: number("valid_ms"), topics: line.all("topic") };
    case FrameType.SUBSCRIPTION_AUTHORIZED:
      return { type, subscription: number("subscription"), validMs: number("valid_ms") };
    case FrameType.UNSUBSCRIBED:
      return { type, subscription: number("subscription"), code: number("code"), detail };
    case FrameType.BYE:
      return { type, code: number("code"), detail };
    case FrameType.RESULTS:
      return { type, refSeq: number("ref_seq"), results: line.fields.flatMap(parseResult) };
    case FrameType.RECEIPTS: {
      const range = (text: string) => {
        const [seq, count] = text.split(/[+ ]/).map(Number);
        return { seq: seq!, count: count!, ...parseReceipt(text) };
      };
      return { type, receipts: line.all("receipt").map(range) };
    }
    default:
      return { type };
  }
}

function parsePart(line: Line) {
  const from = line.position("from") ?? ORIGIN;
  return {
    channel: line.number("channel")!,
    partition: line.number("partition") ?? 0,
    gap: line.flag("gap"),
    waits: line.flag("waits"),
    from,
    head: line.position("head") ?? from,
    count: line.number("count") ?? 0,
  };
}

function parseResult([name, value]: [string, string]): (Stored | Refusal)[] {
  if (name === "stored") return [parseReceipt(value)];
  if (name === "refused") return [{ code: Number(value), outcome: "not_stored" }];
  return name === "unknown" ? [{ code: Number(value), outcome: "unknown" }] : [];
}

function parseReceipt(text: string): Stored {
  const [, partition, position, replicas] = /partition (\d+) at (\S+) replicas (\d+)/.exec(text)!;
  return { partition: Number(partition), position: parsePosition(position!), replicas: Number(replicas) };
}

function fieldsOf(frame: NodeFrame): Field[] {
  const bits = (...flags: boolean[]) => flags.reduce((sum, flag, at) => sum | (Number(flag) << at), 0);
  const place = ({ partition, position, replicas }: Stored) => [partition, position, replicas];
  const addresses = "addresses" in frame ? frame.addresses.map((address) => [address]) : [];
  switch (frame.type) {
    case FrameType.WELCOME: {
      const { features, unitLog2, heartbeatMs, generation, session, requestsMax, hasLease } = frame;
      const user = features & Feature.token ? frame.user : undefined;
      const named = features & Feature.nodes ? addresses : undefined;
      return [
        features,
        unitLog2,
        heartbeatMs,
        generation,
        session,
        requestsMax,
        Number(hasLease),
        named,
        user,
      ];
    }
    case FrameType.DATA: {
      const { channel, skipped, position, prev, timeMs, topic, sender, lastValue, body } = frame;
      const block = encodeHeaders(frame.headers);
      const headers = block.length > 0 ? [block.length, block] : [];
      const flags = bits(skipped, topic !== undefined, sender !== undefined, block.length > 0, lastValue);
      return [channel, flags, position, position.offset - prev, timeMs, topic, sender, ...headers, body];
    }
    case FrameType.PROGRESS:
      return [frame.channel, frame.to];
    case FrameType.PARTS:
    case FrameType.SUBSCRIBED:
      return [
        "subscription" in frame ? frame.subscription : undefined,
        frame.parts.map((it) => [
          it.channel,
          it.partition,
          bits(it.gap, it.waits),
          it.from,
          it.head,
          it.count,
        ]),
      ];
    case FrameType.GAP:
      if (frame.through) return [frame.channel, frame.from, frame.to, GAP_REASONS.length + 1, frame.through];
      return [frame.channel, frame.from, frame.to, GAP_REASONS.indexOf(frame.reason) + 1];
    case FrameType.ERROR:
      return [frame.refSeq, frame.code, Number(frame.outcome === "unknown"), frame.detail];
    case FrameType.GOAWAY:
      return [frame.reason, frame.deadlineMs, frame.retryAfterMs, addresses];
    case FrameType.REJECT:
      return [frame.code, frame.retryAfterMs, addresses, frame.detail];
    case FrameType.AUTHORIZED:
      return [frame.validMs, frame.topics.map((topic) => [topic])];
    case FrameType.SUBSCRIPTION_AUTHORIZED:
      return [frame.subscription, frame.validMs];
    case FrameType.UNSUBSCRIBED:
      return [frame.subscription, frame.code, frame.detail];
    case FrameType.BYE:
      return [frame.code, frame.detail];
    case FrameType.RESULTS:
      return [
        frame.refSeq,
        frame.results.map((it) =>
          "code" in it ? [it.outcome === "not_stored" ? 1 : 2, it.code] : [0, ...place(it)],
        ),
      ];
    case FrameType.RECEIPTS:
      return [frame.receipts.map((range) => [range.seq, range.count, ...place(range)])];
    default:
      return [];
  }
}

export function decodeClientFrame(type: FrameType, payload: Uint8Array): ClientFrame {
  const reader = new Reader(payload, FrameType[type]);
  const frame = readClientFrame(type, reader);
  assert.equal(reader.at, payload.length);
  return frame;
}

function readClientFrame(type: FrameType, reader: Reader): ClientFrame {
  const string = () => reader.string(255);
  switch (type) {
    case FrameType.HELLO: {
      const [features, unitLog2, producer, agent] = [
        reader.u64(),
        reader.number(),
        reader.take(16),
        string(),
      ];
      const system = (["none", "new"] as const)[reader.number(2)] ?? reader.position();
      const token = features & Feature.token ? reader.string(16384) : undefined;
      return { type, features, unitLog2, producer, agent, system, token };
    }
    case FrameType.BODY:
      return { type, piece: reader.body(0) };
    case FrameType.TOKEN:
      return { type, token: reader.string(16384) };
    case FrameType.SUBSCRIPTION_TOKEN:
      return { type, subscription: reader.number(), token: reader.string(16384) };
    case FrameType.DATA: {
      const flags = reader.number(63);
      return {
        type,
        number: reader.u64(),
        topic: string(),
        retryOf: flags & 1 ? reader.u64() : undefined,
        ttlMs: flags & 2 ? reader.number(0xffff_ffff * 1000) : undefined,
        keys: flags & 4 ? reader.list(64, 1, string) : undefined,
        idempotencyKey: flags & 32 ? string() : undefined,
        headers: flags & 8 ? readHeaders(reader)[0] : undefined,
        lastValue: !!(flags & 16),
        body: reader.body(0),
      };
    }
    case FrameType.SUBSCRIBE: {
      const [subscription, topic, kind] = [reader.number(), string(), reader.number(16 + 7)];
      return { type, subscription, topic, start: readStart(reader, kind % 16), presence: kind < 16 };
    }
    case FrameType.CURSORS:
      return { type, cursors: readCursors(reader) };
    case FrameType.UNSUBSCRIBE:
      return { type, subscription: reader.number() };
    case FrameType.BYE:
      return { type, code: reader.number(), detail: reader.string(200) };
    default:
      return { type } as ClientFrame;
  }
}

function readCursors(reader: Reader): PartCursor[] {
  return reader.list(256, 0, () => {
    const [partition, position, replayTo] = [reader.number(), reader.position(), reader.u64()];
    return [partition, position, replayTo > 0n ? replayTo - 1n : undefined];
  });
}

function describeCursor([partition, position, replayTo]: PartCursor): string {
  return `partition ${partition} at ${position}${replayTo === undefined ? "" : ` replay to ${replayTo}`}`;
}

export function describeHeaders(headers: Pairs = []): string[] {
  return headers.map((pair) => pair.join(":"));
}

function readStart(reader: Reader, kind: number): Start {
  if (kind === 6) {
    const replay: ReplayKind = reader.number(2);
    return {
      replay: replay === ReplayKind.VALUES ? [replay] : [replay, reader.u64()],
      cursors: readCursors(reader),
    };
  }
  if (kind === 5 || kind === 7) return { group: reader.string(64), unordered: kind === 7 };
  if (kind === 4) return readCursors(reader);
  return (["new", "last", undefined, "first"] as const)[kind] ?? reader.position();
}

export function describe({ type, seq, ack, window }: Header, frame: ClientFrame): Line {
  const line = (fields = {}) => Line.of(FrameType[type], { seq, ack, window }, fields);
  const after = (start: string | Position) => (start instanceof Position ? `after ${start}` : start);
  switch (frame.type) {
    case FrameType.HELLO: {
      const { features, unitLog2: unit, agent, system, token } = frame;
      const producer = Buffer.from(frame.producer).toString("hex");
      return line({ features, unit, producer, agent, system: after(system), token });
    }
    case FrameType.TOKEN:
      return line({ token: frame.token });
    case FrameType.BODY:
      return line({ body: Buffer.from(frame.piece).toString() });
    case FrameType.SUBSCRIPTION_TOKEN:
      return line({ subscription: frame.subscription, token: frame.token });
    case FrameType.DATA: {
      const { number, topic, retryOf, ttlMs, keys, headers, lastValue, body } = frame;
      return line({
        number,
        topic,
        retry_of: retryOf,
        ttl_ms: ttlMs,
        key: keys,
        idempotency_key: frame.idempotencyKey,
        header: describeHeaders(headers),
        last_value: lastValue,
        body: Buffer.from(body).toString(),
      });
    }
    case FrameType.SUBSCRIBE: {
      const { subscription, topic, start } = frame;
      const head = { subscription, topic, presence: frame.presence ? undefined : "no" };
      if (typeof start === "object" && "group" in start)
        return line({
          ...head,
          start: start.unordered ? "unordered_group" : "group",
          group: start.group,
        });
      if (typeof start === "object" && "replay" in start) {
        const [kind, ...argument] = start.replay;
        const replay = [ReplayKind[kind].toLowerCase(), ...argument].join(" ");
        return line({ ...head, start: replay, cursor: start.cursors.map(describeCursor) });
      }
      if (!Array.isArray(start)) return line({ ...head, start: after(start) });
      return line({ ...head, start: "after each", cursor: start.map(describeCursor) });
    }
    case FrameType.CURSORS:
      return line({ cursor: frame.cursors.map(describeCursor) });
    case FrameType.UNSUBSCRIBE:
      return line({ subscription: frame.subscription });
    case FrameType.BYE:
      return line({ code: frame.code, detail: frame.detail });
    default:
      return line();
  }
}
