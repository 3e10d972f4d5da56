// The object that an application gets for a message.

import type { Message } from "./events.js";
import { type MessageJSON, messageToJSON } from "./json.js";
import type { Delivery } from "./wire/node-frames.js";
import type { Position } from "./wire/position.js";

const decoder = new TextDecoder();

/**
 * Its methods belong to the prototype, so `structuredClone` and `postMessage` leave them out. They also work apart from
 * the message, as in `promise.then(message.text)`.
 */
export class ReceivedMessage implements Message {
  readonly type = "message";
  readonly topic: string;
  readonly partition: string;
  readonly position: Position;
  readonly time: Date;
  readonly sender: string | undefined;
  readonly headers: Record<string, string>;
  readonly lastValue: boolean;
  readonly body: Uint8Array;
  attempt = 1;

  constructor(delivery: Delivery, topic: string, partition: string) {
    this.topic = topic;
    this.partition = partition;
    this.position = delivery.position;
    this.time = new Date(delivery.timeMs);
    this.sender = delivery.sender;
    this.headers = delivery.headers.length > 0 ? Object.fromEntries(delivery.headers) : {};
    this.lastValue = delivery.lastValue;
    this.body = delivery.body;
  }

  get text(): () => string {
    return () => decoder.decode(this.body);
  }

  get json(): () => any {
    return () => JSON.parse(this.text());
  }

  toJSON(): MessageJSON {
    return messageToJSON.call(this);
  }

  /** A subscription with manual acknowledgements replaces these two. */
  ack(): void {}

  nack(): void {}
}
