// The presence handle.

import type { Member, PresenceEvent } from "./events.js";
import { Reader } from "./reader.js";
import type { Members } from "./session/members.js";
import type { Owner } from "./subscription.js";

/**
 * The list of users who are subscribed to a topic. Read its changes with `for await`; they continue across reconnects.
 * Leaving the loop closes the list. The loop throws a `SubscribeError` if the node refuses or ends the subscription.
 */
export class Presence implements AsyncIterable<PresenceEvent> {
  readonly #owner: Owner;
  readonly #members: Members;
  readonly #signal: AbortSignal | undefined;
  readonly #reader = new Reader(this.#read());

  /** Applications call `Client.presence`. */
  constructor(owner: Owner, members: Members, signal: AbortSignal | undefined) {
    this.#owner = owner;
    this.#members = members;
    this.#signal = signal;
    signal?.addEventListener("abort", this.close);
    if (signal?.aborted) this.close();
    owner.driver.wake();
  }

  /** The members after the last event that your loop has received, as a new array. It is empty before `ready`. */
  get members(): Member[] {
    return [...(this.#members.listed?.values() ?? [])];
  }

  /** Throws a `TypeError` if another loop is reading the events. */
  [Symbol.asyncIterator](): AsyncIterableIterator<PresenceEvent, undefined> {
    return this.#reader.iterator();
  }

  /** Unsubscribes and ends the iteration. The members stay readable. */
  readonly close = (): void => {
    this.#signal?.removeEventListener("abort", this.close);
    this.#owner.session.unsubscribe(this.#members.stream);
    this.#owner.driver.wake();
  };

  async *#read(): AsyncGenerator<PresenceEvent, undefined> {
    const { session, driver, readable } = this.#owner;
    const members = this.#members;
    try {
      for (;;) {
        this.#signal?.throwIfAborted();
        if (session.isClosed || (members.stream.isEnded && !members.stream.error)) return;
        const event = members.poll();
        driver.wake();
        if (event) yield event;
        else await readable(members.stream);
      }
    } finally {
      this.close();
    }
  }
}
