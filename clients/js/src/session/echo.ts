// Lets subscriptions leave out the messages that their own client has published.
//
// A delivery may arrive before the receipt of its publish, so the position can't tell whose message it is. While there
// is such a subscription, the client therefore marks its messages with a header.

import type { QueuedEvent } from "./inbox.js";
import type { PublishRequest } from "./publishes.js";
import type { Stream } from "./stream.js";
import type { User } from "./user.js";

const HEADER = "multibeam-origin";

export class Echo {
  /** The subscriptions that leave out own messages. */
  readonly skipping = new Set<Stream>();
  readonly #origin: string;
  readonly #user: User;

  constructor(user: User, random: () => number) {
    this.#user = user;
    this.#origin = random().toString(36).slice(2);
  }

  /**
   * A publish with an idempotency key gets no mark, because a repetition by another client has to have the same
   * headers. A mark that the application has copied from a received message is removed, because the publisher of that
   * message would miss this one.
   */
  mark(request: PublishRequest): PublishRequest {
    const headers = request.headers?.filter(([name]) => name !== HEADER) ?? [];
    if (this.skipping.size > 0 && !request.idempotencyKey) headers.push([HEADER, this.#origin]);
    return { ...request, headers };
  }

  skips(stream: Stream, event: QueuedEvent): boolean {
    return (
      this.skipping.has(stream) &&
      event.type === "message" &&
      event.headers[HEADER] === this.#origin &&
      this.#user.mayBe(event.sender)
    );
  }
}
