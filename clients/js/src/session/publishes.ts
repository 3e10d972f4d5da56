// Publishes from the call to their result, over all connections.
//
//   unsent ──first sent──► sent ──acknowledged, refused, deadline──► result
//                          (numbered; sent again, in order, on each new connection)
//
// A publish gets its producer sequence numbers, one for each key, when it is first sent. So numbers have no holes.

import { PublishError, refused } from "../errors.js";
import type { Receipt } from "../events.js";
import { utf8Length } from "../wire/bytes.js";
import type { PublishFrame } from "../wire/client-frames.js";
import { FrameType } from "../wire/framing.js";
import { encodeHeaders, headersFault, type Pairs } from "../wire/headers.js";
import {
  DEDUP_WINDOW,
  IDEMPOTENCY_KEY_BYTES_MAX,
  KEY_BYTES_MAX,
  KEYS_MAX,
  MESSAGE_BYTES_MAX,
  PAYLOAD_BYTES_MAX,
} from "../wire/limits.js";
import type { Refusal, Stored } from "../wire/node-frames.js";
import { partitionName } from "../wire/position.js";
import { topicFault } from "../wire/topic.js";
import { type Context, OutputKind } from "./context.js";

export interface PublishRequest {
  /** With `keys`, a template. */
  topic: string;
  keys?: string[];
  /** Must not change: a retry needs the same content. */
  body: Uint8Array;
  headers?: Pairs;
  lastValue?: boolean;
  ttlMs?: number;
  deadlineMs?: number;
  idempotencyKey?: string;
}

export interface Publish {
  readonly id: number;
  readonly request: PublishRequest;
  /** The newest request for a token when the publish was made. The publish belongs to the user of that token. */
  readonly madeIn: number;
  /** Size in the queue. */
  readonly bytes: number;
  /** How many producer sequence numbers it uses. */
  readonly numbers: number;
  readonly deadlineAtMs: number;
  readonly expiresAtMs: number;
  /** The first number and the newest known generation, set when it is first sent. */
  first?: { number: number; generation: bigint };
  /** From the current connection, for a publish without keys. */
  receipt?: Stored;
}

export class Publishes {
  /** No publish is due before this time. */
  nextDeadlineMs = Infinity;
  readonly #context: Context;
  #lastId = 0;
  #nextNumber = 1;
  /** `unsent` and `sent`, by id. Limited by `publishQueueMessagesMax` and `publishQueueBytesMax`. */
  readonly #open = new Map<number, Publish>();
  #bytes = 0;
  readonly #unsent = new Set<Publish>();
  readonly #sent = new Set<Publish>();
  /** The part of `sent` that was not yet sent on the current connection. */
  #toResend = new Set<Publish>();
  /** Sent on the current connection and unanswered, including those that have ended at their deadline. */
  readonly #inFlight = new Set<Publish>();
  #inFlightNumbers = 0;
  /** Newest generation in a receipt of the current connection. The node may learn of it after its WELCOME. */
  #generation = 0n;

  constructor(context: Context) {
    this.#context = context;
  }

  hasCapacity(bytes = PAYLOAD_BYTES_MAX): boolean {
    const { publishQueueMessagesMax, publishQueueBytesMax } = this.#context.config;
    // A message that is larger than the queue is accepted alone.
    const fits = this.#bytes + bytes <= publishQueueBytesMax || this.#open.size === 0;
    return this.#open.size < publishQueueMessagesMax && fits;
  }

  /** Queues a publish and returns its id. Throws a {@link PublishError} if it is invalid or the queue is full. */
  add(request: PublishRequest, madeIn: number, nowMs: number): number {
    const { topic, keys = [], headers, body, ttlMs = Infinity } = request;
    const fault = faultOf(request);
    if (fault) throw new PublishError("invalid", `publish to "${topic}" is invalid: ${fault}`);
    const bytes = utf8Length(topic + keys.join("")) + encodeHeaders(headers).length + body.length;
    if (!this.hasCapacity(bytes)) {
      const fact = `publish queue is full with ${this.#open.size} messages of ${this.#bytes} bytes`;
      throw new PublishError("queue_full", `${fact}; await waitForCapacity() first`, { retryable: true });
    }
    const publish = {
      id: ++this.#lastId,
      request,
      madeIn,
      bytes,
      numbers: keys.length || 1,
      deadlineAtMs: nowMs + (request.deadlineMs ?? this.#context.config.publishDeadlineMs),
      expiresAtMs: nowMs + ttlMs,
    };
    this.#open.set(publish.id, publish);
    this.#unsent.add(publish);
    this.#bytes += bytes;
    this.nextDeadlineMs = Math.min(this.nextDeadlineMs, dueMs(publish));
    return publish.id;
  }

  /** Prepares to send all of `sent` again on a new connection. */
  handleConnected(): void {
    this.#toResend = new Set(this.#sent);
    for (const publish of this.#sent) publish.receipt = undefined;
    this.#inFlight.clear();
    this.#inFlightNumbers = 0;
    this.#generation = 0n;
  }

  /** The next publish to send on the current connection, if the deduplication window allows it and its token has come. */
  front(tokenRefresh: number): Publish | undefined {
    const [retry] = this.#toResend;
    if (retry) return retry;
    const [[publish], [oldest]] = [this.#unsent, this.#sent];
    if (!publish || publish.madeIn > tokenRefresh) return;
    // Beyond this span the cluster could no longer recognise a retry of the oldest publish.
    const span = this.#nextNumber - (oldest?.first?.number ?? this.#nextNumber);
    if (Math.max(span, this.#inFlightNumbers) + publish.numbers <= DEDUP_WINDOW) return publish;
  }

  frameOf({ request, first, expiresAtMs }: Publish, nowMs: number): PublishFrame {
    const { topic, keys, headers, lastValue, idempotencyKey, body } = request;
    // A retry is sent even after its time to live, because only the answer tells whether it is stored.
    const leftMs = Math.min(Math.max(Math.floor(expiresAtMs - nowMs), 1), 0xffff_ffff * 1000);
    const ttlMs = expiresAtMs < Infinity ? leftMs : undefined;
    const number = BigInt(first?.number ?? this.#nextNumber);
    return {
      type: FrameType.DATA,
      number,
      topic,
      retryOf: first?.generation,
      ttlMs,
      keys,
      idempotencyKey,
      headers,
      lastValue,
      body,
    };
  }

  /** The front was sent to a node whose WELCOME had this generation. */
  frontSent(publish: Publish, generation: bigint): void {
    this.#inFlight.add(publish);
    this.#inFlightNumbers += publish.numbers;
    if (this.#toResend.delete(publish)) {
      this.#context.stats.publishesResent++;
      return;
    }
    this.#learn(generation);
    publish.first = { number: this.#nextNumber, generation: this.#generation };
    this.#nextNumber += publish.numbers;
    this.#unsent.delete(publish);
    this.#sent.add(publish);
  }

  handleReceipt(publish: Publish, receipt: Stored): void {
    this.#learn(receipt.position.generation);
    publish.receipt = receipt;
  }

  /** The node has acknowledged the publish. Only RESULTS can confirm one with keys. */
  handleAck(publish: Publish): void {
    const { request, receipt } = publish;
    this.#answer(publish, () =>
      request.keys ? unconfirmed(publish) : receipt ? [receiptOf(request.topic, receipt)] : [],
    );
  }

  handleRefusal(publish: Publish, refusal: Refusal): void {
    this.#answer(publish, () => errorOf(publish, subjectOf(publish), refusal));
  }

  handleResults(publish: Publish, results: (Stored | Refusal)[]): void {
    for (const result of results) if ("position" in result) this.#learn(result.position.generation);
    this.#answer(publish, () => resultOfKeys(publish, results));
  }

  /** Ends the publishes whose deadline or time to live is over. */
  expire(nowMs: number): void {
    if (nowMs < this.nextDeadlineMs) return;
    this.nextDeadlineMs = Infinity;
    for (const publish of this.#open.values()) {
      if (nowMs < dueMs(publish)) this.nextDeadlineMs = Math.min(this.nextDeadlineMs, dueMs(publish));
      else if (nowMs < publish.expiresAtMs) this.#giveUp(publish, "timed_out", "reached its deadline");
      else this.#giveUp(publish, "expired", "expired");
    }
  }

  abort(id: number, cause: unknown): void {
    const publish = this.#open.get(id);
    if (publish) this.#giveUp(publish, "aborted", "was aborted", cause);
  }

  /** They are not retryable, because a repetition would get the new user as its sender. */
  endOfFormerUser(isFormer: (madeIn: number) => boolean): void {
    for (const publish of this.#open.values()) {
      if (!isFormer(publish.madeIn)) continue;
      const message = `${subjectOf(publish)} was cancelled by a change of the user`;
      this.#end(
        publish,
        new PublishError("user_changed", message, { outcome: publish.first ? "unknown" : "not_stored" }),
      );
    }
  }

  close(): void {
    for (const publish of this.#open.values()) this.#giveUp(publish, "closed", "was cancelled by close()");
    this.nextDeadlineMs = Infinity;
  }

  #learn(generation: bigint): void {
    if (generation > this.#generation) this.#generation = generation;
  }

  /** The first answer decides; it comes too late for a publish that has ended. */
  #answer(publish: Publish, result: () => Receipt[] | PublishError): void {
    if (this.#inFlight.delete(publish)) this.#inFlightNumbers -= publish.numbers;
    if (this.#open.has(publish.id)) this.#end(publish, result());
  }

  #giveUp(publish: Publish, kind: PublishError["kind"], fact: string, cause?: unknown): void {
    if (publish.first) return this.#end(publish, unconfirmed(publish, cause));
    const message = `${subjectOf(publish)} ${fact} before it was sent; it is not stored`;
    this.#end(publish, new PublishError(kind, message, { retryable: kind === "timed_out", cause }));
  }

  #end(publish: Publish, result: Receipt[] | PublishError): void {
    this.#open.delete(publish.id);
    for (const set of [this.#unsent, this.#sent, this.#toResend]) set.delete(publish);
    this.#bytes -= publish.bytes;
    if (Array.isArray(result)) this.#context.stats.publishesStored++;
    this.#context.outputs.push({ kind: OutputKind.PUBLISHED, publish: publish.id, result });
  }
}

/** The time to live ends only a publish that was never sent. */
function dueMs({ first, deadlineAtMs, expiresAtMs }: Publish): number {
  return first ? deadlineAtMs : Math.min(deadlineAtMs, expiresAtMs);
}

function receiptOf(topic: string, { partition, position, replicas }: Stored): Receipt {
  return { topic, partition: partitionName(partition), position, replicas };
}

function subjectOf(publish: Publish): string {
  return `publish to "${publish.request.topic}"`;
}

/** With an idempotency key, another client may have stored the message already. */
function errorOf({ request }: Publish, subject: string, refusal: Refusal): PublishError {
  return new PublishError(
    ...refused(subject, request.idempotencyKey ? { ...refusal, outcome: "unknown" } : refusal),
  );
}

function unconfirmed(publish: Publish, cause?: unknown): PublishError {
  const message = `${subjectOf(publish)} was sent but not confirmed; it may or may not be stored`;
  return new PublishError("unconfirmed", message, { outcome: "unknown", retryable: true, cause });
}

function resultOfKeys(publish: Publish, answers: (Stored | Refusal)[]): Receipt[] | PublishError {
  const { topic, keys } = publish.request;
  if (answers.length !== keys?.length) return unconfirmed(publish);
  const results = answers.map((answer, at) =>
    "position" in answer
      ? receiptOf(
          topic.replace("*", () => keys[at]!),
          answer,
        )
      : errorOf(publish, `key "${keys[at]}"`, answer),
  );
  const errors = results.filter((result) => result instanceof PublishError);
  if (!errors[0]) return results as Receipt[];
  const isNotStored =
    errors.length === keys.length && errors.every(({ outcome }) => outcome === "not_stored");
  const message = `${subjectOf(publish)} failed for ${errors.length} of ${keys.length} keys: ${errors[0].message}`;
  const retryable = errors.every((error) => error.retryable);
  return new PublishError("keys", message, {
    outcome: isNotStored ? "not_stored" : "unknown",
    retryable,
    results,
  });
}

/** The rule that a publish breaks, if any. */
function faultOf({
  topic,
  keys,
  headers,
  body,
  ttlMs = 0,
  deadlineMs = 0,
  idempotencyKey: id,
}: PublishRequest): string | undefined {
  if (![ttlMs, deadlineMs].every((ms) => typeof ms === "number" && ms >= 0)) {
    return "ttlMs and deadlineMs must be numbers of at least 0";
  }
  if (id !== undefined && (typeof id !== "string" || !id || utf8Length(id) > IDEMPOTENCY_KEY_BYTES_MAX)) {
    return `idempotencyKey must be a string of 1 to ${IDEMPOTENCY_KEY_BYTES_MAX} bytes`;
  }
  const fault = headersFault(headers);
  if (fault) return fault;
  if (keys) {
    if (keys.length === 0 || keys.length > KEYS_MAX) return `use 1 to ${KEYS_MAX} keys`;
    if (!topic.split(".").includes("*")) return "a template needs one segment '*'";
    for (const key of keys) {
      const keyBytes = utf8Length(key);
      if (keyBytes > KEY_BYTES_MAX || key.includes(".")) {
        return `a key must be one segment of at most ${KEY_BYTES_MAX} bytes`;
      }
    }
  }
  if (body.length > MESSAGE_BYTES_MAX)
    return `the body has ${body.length} bytes; use at most ${MESSAGE_BYTES_MAX}`;
  const topics = keys?.map((key) => topic.replace("*", () => key)) ?? [topic];
  return topics.map((name) => topicFault(name)).find(Boolean);
}
