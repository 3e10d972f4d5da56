// Lets subscriptions leave out the messages that their own client has published.
//
// A delivery may arrive before the receipt of its publish, so the position can't tell whose message it is. While there
// is such a subscription, the client therefore marks its messages with a header.
//
// Each message has a different mark, so that other subscribers can't tell which messages come from one client. That would
// defeat the setting `hide_sender`. A mark is a nonce, followed by its encryption.

import type { SubscriptionEvent } from "../events.js";
import type { PublishRequest } from "./publishes.js";
import type { Stream } from "./stream.js";
import type { User } from "./user.js";

const HEADER = "multibeam-origin";

export class Echo {
  /** The subscriptions that leave out own messages. */
  readonly skipping = new Set<Stream>();
  readonly #key: Uint32Array;
  readonly #user: User;
  #marks = 0;

  /** `secret`: 16 random bytes that other clients never see. */
  constructor(user: User, secret: Uint8Array) {
    this.#user = user;
    this.#key = new Uint32Array(new Uint8Array(secret).buffer);
  }

  /**
   * A publish with an idempotency key gets no mark, because a repetition by another client has to have the same
   * headers. A mark that the application has copied from a received message is removed, because the publisher of that
   * message would miss this one.
   */
  mark(request: PublishRequest): PublishRequest {
    const headers = request.headers?.filter(([name]) => name !== HEADER) ?? [];
    if (this.skipping.size > 0 && !request.idempotencyKey) {
      const nonce = encrypt(this.#key, (this.#marks++).toString(16).padStart(16, "0"));
      headers.push([HEADER, nonce + encrypt(this.#key, nonce)]);
    }
    return { ...request, headers };
  }

  skips(stream: Stream, event: SubscriptionEvent): boolean {
    return (
      this.skipping.has(stream) &&
      event.type === "message" &&
      this.#isOwn(event.headers[HEADER]) &&
      this.#user.mayBe(event.sender)
    );
  }

  #isOwn(mark: string | undefined): boolean {
    return mark !== undefined && mark.slice(16) === encrypt(this.#key, mark.slice(0, 16));
  }
}

/** Encrypts 16 hexadecimal digits with XTEA (Needham and Wheeler, 1997). The ciphers of browsers are asynchronous. */
function encrypt(key: Uint32Array, block: string): string {
  const mix = (half: number) => ((half << 4) ^ (half >>> 5)) + half;
  let left = parseInt(block.slice(0, 8), 16);
  let right = parseInt(block.slice(8), 16);
  let sum = 0;
  for (let round = 0; round < 32; round++) {
    left = (left + (mix(right) ^ (sum + key[sum & 3]!))) >>> 0;
    sum += 0x9e3779b9;
    right = (right + (mix(left) ^ (sum + key[(sum >>> 11) & 3]!))) >>> 0;
  }
  return [left, right].map((half) => half.toString(16).padStart(8, "0")).join("");
}
