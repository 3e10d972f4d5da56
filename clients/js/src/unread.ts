// Warns of a subscription that the application does not read, once its messages fill the window of the client.

import type { Context } from "./session/context.js";
import type { Stream } from "./session/stream.js";

/** A subscription counts as unread if the application has not asked for an event for this long. */
const UNREAD_MS = 5000;

export class UnreadWatch {
  readonly #context: Context;
  /** The subscriptions that have not caused a warning yet, and whether each was read since the timer began. */
  readonly #streams = new Map<Stream, boolean>();
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(context: Context) {
    this.#context = context;
  }

  add(stream: Stream): void {
    this.#streams.set(stream, false);
  }

  remove(stream: Stream): void {
    this.#streams.delete(stream);
  }

  handleRead(stream: Stream): void {
    if (this.#streams.has(stream)) this.#streams.set(stream, true);
  }

  /** An event has arrived for a subscription. */
  handleReadable(): void {
    if (this.#timer || !this.#isWindowShort) return;
    for (const stream of this.#streams.keys()) this.add(stream);
    this.#timer = setTimeout(() => this.#check(), UNREAD_MS);
  }

  close(): void {
    clearTimeout(this.#timer);
  }

  get #isWindowShort(): boolean {
    return this.#context.heldBytes >= this.#context.config.windowBytes / 2;
  }

  #check(): void {
    this.#timer = undefined;
    for (const [stream, wasRead] of this.#streams) {
      if (wasRead || !stream.inbox?.hasUnread || !this.#isWindowShort) continue;
      this.remove(stream);
      console.warn(
        `multibeam: the subscription to "${stream.topic}" is not being read, which stops the other subscriptions; read it or close it`,
      );
    }
  }
}
