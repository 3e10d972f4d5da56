// All subscriptions of a client: the requests to send, and the channels of the current connection.

import { SubscribeError } from "../errors.js";
import { type ClientFrame, ReplayKind } from "../wire/client-frames.js";
import { CloseCode, Violation } from "../wire/codes.js";
import { FrameType } from "../wire/framing.js";
import { GROUP_BYTES_MAX, PARTITIONS_MAX } from "../wire/limits.js";
import type { Delivery, Gap, Part, Progress, Subscribed } from "../wire/node-frames.js";
import { hasWildcard, isGroupName, topicFault } from "../wire/topic.js";
import type { Context } from "./context.js";
import { Cursor } from "./cursor.js";
import { GAPS_UNACKED_MAX, type Release } from "./deliveries.js";
import { Inbox } from "./inbox.js";
import { type From, Stream, SYSTEM } from "./stream.js";

/** Limits what a reconnect has to send. */
const SUBSCRIPTIONS_MAX = 65_536;

/**
 * Events of a subscription after its acknowledged cursor. One connection can't reach this: a message uses more
 * than 16 bytes of the window and gives at most two events. Many can, if a message is never acknowledged.
 */
const backlogEventsMax = (windowBytes: number) => GAPS_UNACKED_MAX + windowBytes / 8;

type Request = Extract<ClientFrame, { type: FrameType.SUBSCRIBE | FrameType.UNSUBSCRIBE }>;

export class Subscriptions {
  /** Exists without a subscriber, so that its position is known when the application subscribes. */
  readonly system: Stream;
  readonly #context: Context;
  #lastId = 0;
  readonly #streams = new Map<number, Stream>();
  readonly #channels = new Map<number, { stream: Stream; partition: number }>();
  /** The parts that PARTS frames have brought for the next SUBSCRIBED. */
  readonly #earlierParts: Part[] = [];
  readonly #toSubscribe = new Set<Stream>();
  readonly #toUnsubscribe = new Set<number>();
  /** Newest generation in a WELCOME: the epoch of the metadata of its node. */
  #newestEpoch = 0n;

  constructor(context: Context) {
    this.#context = context;
    this.system = new Stream(context, SYSTEM, "sys", "new");
    this.#streams.set(SYSTEM, this.system);
  }

  /** `from`: `new`, `last`, `first`, `values`, a time, or the text of a cursor. A member of a group has none. */
  add(topic: string, from: string | Date | undefined, group?: string): Stream {
    const fault = topicFault(topic, true);
    if (fault) throw invalidSubscription(topic, fault);
    if (group !== undefined && (from || !isGroupName(group))) {
      throw invalidSubscription(
        topic,
        `a group must be one segment of at most ${GROUP_BYTES_MAX} bytes, without "start" and "after"`,
      );
    }
    const start = parseFrom(topic, from ?? "new");
    if (this.#streams.size > SUBSCRIPTIONS_MAX || this.#lastId + 1 === SYSTEM) {
      throw new SubscribeError("limit", "client has too many subscriptions; close one", { retryable: true });
    }
    const stream = new Stream(this.#context, ++this.#lastId, topic, start, group);
    stream.inbox = new Inbox(stream.received);
    this.#streams.set(stream.id, stream);
    this.#toSubscribe.add(stream);
    return stream;
  }

  /** Queues system messages from now on. */
  addSystem(): Stream {
    if (!this.#context.config.systemMessages) {
      throw new SubscribeError("invalid", "system messages are turned off; set the option systemMessages");
    }
    if (this.system.inbox) {
      const message = "the client is already subscribed to system messages; close that subscription first";
      throw new SubscribeError("limit", message, { retryable: true });
    }
    this.system.inbox = new Inbox(this.system.received);
    this.system.error = undefined;
    return this.system;
  }

  /** Ends a subscription and drops its events. */
  remove(stream: Stream): void {
    this.stop(stream);
    stream.inbox?.clear();
    stream.inbox = undefined;
  }

  /** Stops the deliveries of a subscription. Those of the system topics can't be stopped. */
  stop(stream: Stream): void {
    stream.notify();
    if (stream === this.system || !this.#streams.delete(stream.id)) return;
    stream.isEnded = true;
    this.#toSubscribe.delete(stream);
    for (const channel of stream.channels) this.#channels.delete(channel);
    if (stream.requestSeq === undefined) return;
    this.unsubscribe(stream.id);
    if (stream.group) this.#context.isLeavingGroup = true;
  }

  /** Sends UNSUBSCRIBE for a subscription that has ended. */
  unsubscribe(id: number): void {
    this.#toUnsubscribe.add(id);
  }

  /** Does not request a subscription until it is released. */
  hold(stream: Stream): void {
    stream.isHeld = true;
    this.#toSubscribe.delete(stream);
  }

  release(stream: Stream): void {
    if (stream.isHeld && !stream.isEnded) this.#toSubscribe.add(stream);
    stream.isHeld = false;
  }

  streamOf(id: number): Stream | undefined {
    return this.#streams.get(id);
  }

  /** The subscription whose SUBSCRIBE had this number on the current connection. */
  requestedBy(seq: number): Stream | undefined {
    return [...this.#streams.values()].find(({ requestSeq }) => requestSeq === seq);
  }

  /** The node no longer has a subscription, which is held from now on. A group gets the events of its member again. */
  handleEndedByNode(stream: Stream): void {
    for (const channel of stream.channels) this.#channels.delete(channel);
    stream.handleInterrupted();
    if (stream.group) stream.inbox?.clear();
    this.hold(stream);
  }

  /** The connection has sent its last frame. Drops the events of groups, which get them again. */
  handleDisconnected(): void {
    for (const stream of this.#streams.values()) if (stream.group) stream.inbox?.clear();
  }

  /** All subscriptions have to be requested again. */
  handleConnected(): void {
    this.#context.isLeavingGroup = false;
    this.#toUnsubscribe.clear();
    this.#toSubscribe.clear();
    this.#channels.clear();
    this.#earlierParts.length = 0;
    for (const stream of this.#streams.values()) {
      stream.handleInterrupted();
      if (stream !== this.system && !stream.isHeld) this.#toSubscribe.add(stream);
    }
  }

  /** Tells whether the connection works. A change affects the state of every subscription. */
  setServed(isServed: boolean): void {
    if (isServed === this.#context.isServed) return;
    this.#context.isServed = isServed;
    for (const stream of this.#streams.values()) stream.notify();
  }

  /** The next frame to send. UNSUBSCRIBE is first, because it frees capacity on the node. */
  front(): Request | undefined {
    const [[subscription], [stream]] = [this.#toUnsubscribe, this.#toSubscribe];
    if (subscription) return { type: FrameType.UNSUBSCRIBE, subscription };
    return (
      stream && {
        type: FrameType.SUBSCRIBE,
        subscription: stream.id,
        topic: stream.topic,
        start: stream.start,
        presence: stream.hasPresence,
      }
    );
  }

  frontSent({ subscription }: Request, seq: number): void {
    if (this.#toUnsubscribe.delete(subscription)) {
      if (this.#toUnsubscribe.size === 0) this.#context.isLeavingGroup = false;
      return;
    }
    const stream = this.#streams.get(subscription)!;
    stream.requestSeq = seq;
    this.#toSubscribe.delete(stream);
  }

  /** Keeps parts for the next SUBSCRIBED. */
  handleParts(parts: Part[]): void {
    if (this.#earlierParts.push(...parts) > PARTITIONS_MAX)
      throw new Violation(CloseCode.BAD_PAYLOAD, "too many parts");
  }

  /** The channels replace earlier ones of the subscription. `epoch` is the generation in WELCOME. */
  handleSubscribed({ subscription, parts }: Subscribed, epoch: bigint, hasRanges: boolean): void {
    this.handleParts(parts);
    parts = this.#earlierParts.splice(0);
    // A node that is cut off may not know all partitions.
    const isComplete = epoch >= this.#newestEpoch;
    if (isComplete) this.#newestEpoch = epoch;
    const channels = new Set(parts.map((part) => part.channel));
    const stream = this.#streams.get(subscription);
    const countFits = !stream || stream.group || (stream.isFilter ? parts.length > 0 : parts.length === 1);
    if (channels.size < parts.length || !countFits) {
      throw new Violation(CloseCode.BAD_PAYLOAD, "SUBSCRIBED has invalid parts");
    }
    for (const channel of [...channels, ...(stream?.channels ?? [])]) {
      this.#channels.get(channel)?.stream.channels.delete(channel);
      this.#channels.delete(channel);
    }
    if (!stream) return;
    stream.channels = channels;
    for (const { channel, partition } of parts) this.#channels.set(channel, { stream, partition });
    stream.handleSubscribed(hasRanges ? parts : parts.map((part) => stream.limitPage(part)), isComplete);
    this.#checkBacklog(stream);
  }

  /** `receive` counts the frame. It is not called for an invalid one, whose credit would never be released. */
  handleFrame(frame: Delivery | Gap | Progress, receive: (group?: string) => Release): void {
    const target = this.#channels.get(frame.channel);
    if (!target) return receive()(true);
    const { stream, partition } = target;
    if (!stream.received) throw new Violation(CloseCode.BAD_PAYLOAD, "frame before its part began");
    if (frame.type === FrameType.GAP) {
      stream.handleGap(frame, partition, receive(stream.group));
    } else if (frame.type === FrameType.PROGRESS) {
      // It is acknowledged at once, because the application may never read a subscription that has no messages.
      receive(stream.group)();
      stream.handleProgress(partition, frame.to);
    } else {
      const topic = stream.topicOf(frame);
      if (!topic) throw new Violation(CloseCode.BAD_PAYLOAD, "DATA has a topic of another subscription");
      stream.handleDelivery(frame, topic, partition, receive(stream.group));
    }
    this.#checkBacklog(stream);
  }

  /** The last event of a group counts as processed. */
  close(): void {
    for (const stream of this.#streams.values()) {
      if (stream.group) stream.inbox?.ackLast();
      stream.notify();
    }
  }

  #checkBacklog(stream: Stream): void {
    const backlog = stream.inbox?.backlog ?? 0;
    if (backlog <= backlogEventsMax(this.#context.config.windowBytes)) return;
    const fact = `subscription to "${stream.topic}" has ${backlog} events after its acknowledged cursor`;
    stream.error = new SubscribeError("backlog", `${fact}; read all events and acknowledge each message`);
    this.remove(stream);
  }
}

export function invalidSubscription(topic: string, fault: string): SubscribeError {
  return new SubscribeError("invalid", `subscription to "${topic}" is invalid: ${fault}`);
}

/** Throws a {@link SubscribeError} unless the text is a cursor that fits the topic or filter. */
export function parseCursor(topic: string, text: string): Cursor {
  const cursor = Cursor.parse(text);
  if (cursor && hasWildcard(topic) === !cursor.position) return cursor;
  throw invalidSubscription(topic, `can't begin at "${text}", which is not a cursor of this topic or filter`);
}

function parseFrom(topic: string, from: string | Date): From {
  if (from === "new" || from === "last" || from === "first") return from;
  if (from === "values") return [ReplayKind.VALUES];
  if (from instanceof Date && !isNaN(+from)) return [ReplayKind.SINCE, Math.max(+from, 0)];
  return parseCursor(topic, String(from));
}
