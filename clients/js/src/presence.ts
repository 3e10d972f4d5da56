// The presence handle.

import type { PresenceOptions } from "./client.js";
import type { Member, PresenceEvent, SubscriptionState } from "./events.js";
import { Reader } from "./reader.js";
import type { Members } from "./session/members.js";
import { StateWatch } from "./state-watch.js";
import type { Owner } from "./subscription.js";

/**
 * The list of users who are subscribed to a topic. Read its changes with `for await`; they continue across reconnects.
 * Leaving the loop closes the list. The loop throws a `SubscribeError` if the node refuses or ends the subscription.
 */
export class Presence implements AsyncIterable<PresenceEvent> {
  readonly #owner: Owner;
  readonly #members: Members;
  readonly #signal: AbortSignal | undefined;
  readonly #watch: StateWatch;
  readonly #reader = new Reader(this.#read());

  /** Applications call `Client.presence`. */
  constructor(owner: Owner, members: Members, options: PresenceOptions) {
    const { signal } = options;
    this.#owner = owner;
    this.#members = members;
    this.#signal = signal;
    this.#watch = new StateWatch(owner.stateChecks, () => this.state, options);
    this.#watch.follow(members.stream);
    signal?.addEventListener("abort", this.close);
    if (signal?.aborted) this.close();
    owner.driver.wake();
  }

  /** The members after the last event that your loop has received, as a new array. It is empty before `ready`. */
  get members(): Member[] {
    return [...(this.#members.listed?.values() ?? [])];
  }

  /** Whether the list is kept up to date. It is not `live` while the members are being read. */
  get state(): SubscriptionState {
    const { stream, isComplete, listed } = this.#members;
    const state = this.#owner.session.stateOf(stream);
    if (state === "failed" || state === "closed" || (state === "live" && isComplete)) return state;
    return listed ? "interrupted" : "loading";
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
        // After a gap, the list has another stream.
        this.#watch.follow(members.stream);
        driver.wake();
        if (event) yield event;
        else await readable(members.stream);
      }
    } finally {
      this.close();
    }
  }
}
