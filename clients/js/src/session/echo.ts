// Lets subscriptions leave out the messages that their own client has published.
//
// A delivery may arrive before the receipt of its publish, so the position can't tell whose message it is. While there
// is such a subscription, the client therefore marks its messages with a header.

import type { QueuedEvent } from "./inbox.js";
import type { PublishRequest } from "./publishes.js";
import type { Stream } from "./stream.js";

const HEADER = "multibeam-origin";

export class Echo {
  /** The subscriptions that leave out own messages. */
  readonly skipping = new Set<Stream>();
  readonly #origin: string;

  constructor(random: () => number) {
    this.#origin = random().toString(36).slice(2);
  }

  /**
   * A publish with an idempotency key gets no mark, because a repetition by another client has to have the same
   * headers. A message that the application passes on with its headers keeps the mark of its first publisher.
   */
  mark(request: PublishRequest): PublishRequest {
    const { headers = [], idempotencyKey } = request;
    if (this.skipping.size === 0 || idempotencyKey || headers.some(([name]) => name === HEADER))
      return request;
    return { ...request, headers: [...headers, [HEADER, this.#origin]] };
  }

  skips(stream: Stream, event: QueuedEvent): boolean {
    return this.skipping.has(stream) && event.type === "message" && event.headers[HEADER] === this.#origin;
  }
}
