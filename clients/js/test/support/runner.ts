// Runs the steps of one conformance script on a session.

import assert from "node:assert/strict";
import { configure } from "../../dist/config.js";
import { type ConnectionError, PublishError, SubscribeError } from "../../dist/errors.js";
import { Session } from "../../dist/session.js";
import { OutputKind } from "../../dist/session/context.js";
import type { Credentials } from "../../dist/session/credentials.js";
import type { Entry, Inbox } from "../../dist/session/inbox.js";
import type { Stream } from "../../dist/session/stream.js";
import type { Receipt, SubscriptionEvent } from "../../dist/events.js";
import { partitionNumber } from "../../dist/wire/position.js";
import { Line } from "./line.js";
import { describeHeaders, NodeEnd } from "./node-end.js";

interface Connection {
  id: number;
  server: string;
  /** Unset until the script has expected the dial. */
  name?: string;
  node: NodeEnd;
  /** Frames of the node that wait for the next one. */
  held: Uint8Array[];
  /** Frames of the client that the script has not yet expected. */
  frames: Line[];
  isDropped?: boolean;
  /** The client has closed it, and the script has not yet expected that. */
  hasClosed?: boolean;
}

interface Reading {
  stream: Stream;
  inbox: Inbox;
  /** By position. */
  entries: Map<string, Entry>;
  hasReportedError?: boolean;
}

export class Runner {
  readonly #session: Session;
  readonly #answersPings: boolean;
  #nowMs = 0;
  readonly #connections: Connection[] = [];
  readonly #subscriptions = new Map<string, Reading>();
  readonly #publishes = new Map<number, string>();
  /** Results of publishes and calls of the token function that the script has not yet expected. */
  readonly #results: Line[] = [];
  /** The credentials of the subscriptions whose token function was called, by their names. */
  readonly #credentials = new Map<string, Credentials>();

  constructor(text: string, random: () => number, backoffMsMax = 100) {
    const line = Line.parse(text);
    const config = configure(line.field("server") ? line.all("server") : ["node:1"], {
      windowBytes: line.number("window_bytes"),
      publishDeadlineMs: line.number("deadline_ms"),
      publishQueueMessagesMax: line.number("queue_messages"),
      publishQueueBytesMax: line.number("queue_bytes"),
      systemMessages: line.flag("system", true),
      token: parseToken(line),
      backoffMsMax,
    });
    this.#answersPings = line.flag("answer_pings", true);
    this.#session = new Session(config, new Uint8Array(16), random);
    this.#poll();
  }

  /** With `isStrict`, an input fails if outputs are left over. */
  step(text: string, isStrict = true): void {
    const line = Line.parse(text);
    const [verb = "", name = "", third = ""] = line.words;
    if (verb === "repeat") {
      const [first, last] = parseRange(name);
      const step = text.split(" ").slice(2).join(" ");
      for (let n = first; n <= last; n++) this.step(step.replaceAll("$", String(n)), n === first);
    } else if (verb === "connect") {
      for (const step of [`dial ${name} ${third}`, `open ${name}`, `${name} > HELLO`]) this.step(step);
      this.step(`${name} < WELCOME ${text.split(" ").slice(3).join(" ")}`, false);
    } else if (!this.#expect(line)) {
      if (isStrict) this.assertNoOutput();
      this.#input(line);
      this.#poll();
    }
  }

  assertNoOutput(): void {
    assert.equal(this.#outputs().join(", "), "", `unexpected outputs: ${this.#outputs().join(", ")}`);
  }

  /** Returns false if the line is no expectation. */
  #expect(line: Line): boolean {
    const [verb = "", name = "", third = ""] = line.words;
    if (name === ">") {
      line.skip(2).assertMatches(this.#connection(verb).frames.shift());
    } else if (verb === "dial") {
      const dialled = this.#connections.find((connection) => !connection.name) ?? assert.fail("no dial");
      assert.equal(dialled.server, third);
      dialled.name = name;
    } else if (verb === "closed") {
      assert.ok(this.#connection(name).hasClosed, "the connection is not closed");
      this.#connection(name).hasClosed = false;
    } else if (verb === "result" || verb === "fetch") {
      line.assertMatches(this.#results.shift());
    } else if (verb === "cursor" || verb === "acked") {
      const { inbox } = this.#reading(name);
      assert.equal(String((verb === "cursor" ? inbox.returned : inbox.acked) ?? "-"), third);
    } else if (verb === "state") {
      assert.equal(this.#session.stateOf(this.#reading(name).stream), third);
    } else if (verb === "status") {
      line.assertMatches(describeStatus(this.#session));
    } else {
      return false;
    }
    return true;
  }

  #input(line: Line): void {
    const [verb = "", name = "", third = ""] = line.words;
    const session = this.#session;
    if (name === "<" || name === "<<") {
      const { id, node, held } = this.#connection(verb);
      held.push(node.encode(line.skip(2)));
      if (name === "<") session.handleBytes(id, Buffer.concat(held.splice(0)), this.#nowMs);
      return;
    }
    switch (verb) {
      case "open":
        return session.handleConnected(this.#connection(name).id, this.#nowMs);
      case "drop":
        this.#connection(name).isDropped = true;
        return session.handleDisconnected(this.#connection(name).id, "dropped");
      case "wait":
        return this.#wait(...parseRange(name));
      case "freeze":
        this.#nowMs += Number(name);
        return;
      case "publish":
        return this.#publish(name, line);
      case "subscribe":
        if (line.flag("invalid")) return assert.throws(() => this.#subscribe(name, line), SubscribeError);
        return this.#subscribe(name, line);
      case "next":
        return line.skip(2).assertMatches(this.#next(this.#reading(name)));
      case "ack":
      case "nack":
        return this.#reading(name).inbox[verb](this.#reading(name).entries.get(third)!);
      case "unsubscribe":
        if (line.flag("graceful")) this.#reading(name).inbox.ackLast();
        return session.unsubscribe(this.#reading(name).stream);
      case "token":
        return this.#supplyToken(name ? this.#credentials.get(name)! : session.credentials, line);
      case "refresh":
        return session.refreshToken();
      // The steps `probe` and `reconnect` are only for the tests of this SDK.
      case "probe":
      case "reconnect":
        return session[verb](this.#nowMs);
      case "listen":
        return session.tokenTopics.addListener((topic) =>
          topic === line.field("topic") ? line.field("after") : parseFrom(line),
        );
      case "unlisten":
        return session.tokenTopics.removeListener();
      case "take":
        return this.#take(name, line);
      case "close":
        return session.close(this.#nowMs);
      default:
        assert.fail("unknown step");
    }
  }

  #wait(minMs: number, maxMs: number): void {
    const startMs = this.#nowMs;
    while (this.#nowMs < startMs + maxMs && this.#outputs().length === 0) {
      assert.ok(this.#session.nextDeadlineMs > this.#nowMs, "a deadline has passed but was not handled");
      this.#nowMs = Math.min(this.#session.nextDeadlineMs, startMs + maxMs);
      this.#poll();
    }
    const waitedMs = this.#nowMs - startMs;
    assert.ok(waitedMs >= minMs, `output after ${waitedMs} ms: ${this.#outputs()}`);
    assert.ok(minMs === maxMs || this.#outputs().length > 0, "no output");
  }

  #supplyToken(credentials: Credentials, line: Line): void {
    if (line.field("error")) credentials.handleFailure(line.field("error"), this.#nowMs);
    else credentials.handleToken(line.field("value") ?? "x".repeat(line.number("size")!), this.#nowMs);
  }

  #publish(name: string, line: Line): void {
    const request = {
      topic: line.field("topic") ?? "a.b",
      keys: line.field("key") ? line.all("key") : undefined,
      headers: line.headers(),
      lastValue: line.flag("last_value"),
      body: line.body(),
      idempotencyKey: line.field("idempotency_key"),
      ttlMs: line.number("ttl_ms"),
      deadlineMs: line.number("deadline_ms"),
    };
    try {
      this.#publishes.set(this.#session.publish(request, this.#nowMs), name);
    } catch (error) {
      if (!(error instanceof PublishError)) throw error;
      this.#results.push(describeResult(name, error));
    }
  }

  #subscribe(name: string, line: Line): void {
    const stream = line.flag("system")
      ? this.#session.subscribeSystem()
      : this.#session.subscribe(
          line.field("topic") ?? "a.b",
          parseFrom(line),
          line.field("group"),
          parseToken(line),
        );
    stream.isUnordered = line.flag("unordered");
    stream.hasPresence = line.flag("presence", true);
    const inbox = stream.inbox!;
    inbox.manualAcks = line.flag("manual");
    this.#subscriptions.set(name, { stream, inbox, entries: new Map() });
  }

  #take(name: string, line: Line): void {
    const stream = this.#session.tokenTopics.take();
    assert.equal(stream?.topic, line.field("topic"));
    if (stream) this.#subscriptions.set(name, { stream, inbox: stream.inbox!, entries: new Map() });
  }

  #next(reading: Reading): Line {
    const { stream, inbox, entries } = reading;
    const entry = inbox.next();
    if (entry?.event.type === "message") entries.set(String(entry.event.position), entry);
    if (entry) return describeEvent(entry.event);
    if (stream.error && !reading.hasReportedError) {
      reading.hasReportedError = true;
      return Line.of(stream.error.kind, { code: stream.error.number });
    }
    return Line.of(
      stream.error || stream.isEnded || stream.inbox !== inbox || this.#session.isClosed ? "end" : "none",
    );
  }

  #poll(): void {
    for (const output of this.#session.poll(this.#nowMs)) {
      if (output.kind === OutputKind.DIAL) {
        const { connection: id, server } = output;
        this.#connections.push({ id, server, node: new NodeEnd(), held: [], frames: [] });
      } else if (output.kind === OutputKind.SEND || output.kind === OutputKind.CLOSE) {
        const connection = this.#connections.find(({ id }) => id === output.connection)!;
        if (output.kind === OutputKind.SEND) connection.frames.push(...connection.node.decode(output.bytes));
        else connection.hasClosed = !connection.isDropped;
      } else if (output.kind === OutputKind.FETCH || output.kind === OutputKind.CANCEL) {
        this.#recordCall(output.credentials, output.kind === OutputKind.CANCEL);
      } else if (output.kind === OutputKind.PUBLISHED) {
        this.#results.push(describeResult(this.#publishes.get(output.publish)!, output.result));
      }
    }
    for (const { id, node, frames } of this.#answersPings ? this.#connections : []) {
      if (frames.at(-1)?.words[0] !== "PING") continue;
      frames.pop();
      this.#session.handleBytes(id, node.encode(Line.parse("HEARTBEAT")), this.#nowMs);
      this.#poll();
    }
  }

  /** Scripts do not say when the call for a subscription is given up. */
  #recordCall(credentials: Credentials, isCancelled: boolean): void {
    const [name] =
      [...this.#subscriptions].find(([, { stream }]) => stream.id === credentials.subscription) ?? [];
    if (!name) {
      this.#results.push(Line.parse(isCancelled ? "fetch cancelled" : "fetch"));
    } else if (!isCancelled) {
      this.#credentials.set(name, credentials);
      this.#results.push(Line.parse(`fetch for ${name}`));
    }
  }

  /** The outputs that the script has not yet expected. */
  #outputs(): string[] {
    const outputs = this.#connections.flatMap(({ name, server, frames, hasClosed }) => [
      ...(name ? [] : [`dial ${server}`]),
      ...frames.map((frame) => `${name} > ${frame}`),
      ...(hasClosed ? [`closed ${name}`] : []),
    ]);
    return [...outputs, ...this.#results.map(String)];
  }

  #connection(name: string): Connection {
    return this.#connections.find((connection) => connection.name === name) ?? assert.fail(`no ${name}`);
  }

  #reading(name: string): Reading {
    return this.#subscriptions.get(name) ?? assert.fail(`no ${name}`);
  }
}

function parseToken(line: Line) {
  // The session never calls the function; the script supplies its results.
  return line.flag("token_function") ? () => assert.fail() : line.field("token");
}

function parseFrom(line: Line): string | Date | undefined {
  const from = line.field("from");
  return from?.startsWith("since ") ? new Date(Number(from.split(" ")[1])) : from;
}

/** Parses `N..M`, or `N` for `N..N`. */
function parseRange(text: string): [number, number] {
  const [first, last = first] = text.split("..").map(Number);
  return [first!, last!];
}

function describeEvent(event: SubscriptionEvent): Line {
  switch (event.type) {
    case "message": {
      const { topic, position, attempt, time, sender, lastValue } = event;
      const partition = partitionNumber(event.partition);
      const header = describeHeaders(Object.entries(event.headers));
      const metadata = { time: +time, sender, header, last_value: lastValue };
      return Line.of(event.type, { topic, partition, position, attempt, body: event.text() }, metadata);
    }
    case "gap":
      return Line.of(event.type, { ...event, topic: undefined, partition: partitionNumber(event.partition) });
    case "subscribed":
      return Line.of(
        event.type,
        ...event.parts.map((part) => ({
          ...part,
          partition: partitionNumber(part.partition),
          count: part.replayCount,
        })),
      );
    case "unreachable":
      return Line.of(event.type, { partition: event.partitions.map(partitionNumber) });
  }
}

function describeResult(name: string, result: Receipt[] | PublishError): Line {
  if (result instanceof PublishError) {
    const { kind: error, outcome, retryable, number: code } = result;
    return Line.of(`result ${name} failed`, { error, outcome, retryable, code });
  }
  const receipt = result.map(
    (it) => `partition ${partitionNumber(it.partition)} at ${it.position} replicas ${it.replicas}`,
  );
  return Line.of(`result ${name} stored`, { receipt });
}

function describeError({ kind, code, number, message }: ConnectionError): string {
  if (kind === "bye") return `bye ${number} ${message.split(`with ${code ?? number}: `)[1]}`.trimEnd();
  if (kind === "rejected") return `rejected ${number}`;
  return kind === "token" ? kind : "other";
}

function describeStatus({ status, stats }: Session): Line {
  return Line.of("status", {
    error: status.lastError && describeError(status.lastError),
    state: status.state,
    server: status.server,
    failures: status.failuresInRow,
    redirects: stats.redirects,
    stored: stats.publishesStored,
    resent: stats.publishesResent,
    messages: stats.messages,
    gaps: stats.gapsReported,
    duplicates: stats.duplicatesDropped,
    silent_gaps: stats.silentGaps,
  });
}
