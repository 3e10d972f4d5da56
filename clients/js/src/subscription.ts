// The subscription handle.

import type { Driver } from "./driver.js";
import type { Message, SubscriptionEvent, SubscriptionState } from "./events.js";
import { withMethods } from "./methods.js";
import { Reader } from "./reader.js";
import type { Session } from "./session.js";
import type { Entry, Inbox } from "./session/inbox.js";
import type { Stream } from "./session/stream.js";
import { type StateChecks, type StateOptions, StateWatch } from "./state-watch.js";
import type { UnreadWatch } from "./unread.js";

/** While messages are queued, the session learns of the handled ones after so many bytes, or by its own timer. */
const UNPOLLED_BYTES_MAX = 16 << 10;
const MESSAGE_OVERHEAD_BYTES = 64;

/** The options for reading a subscription. */
export interface ReadOptions extends StateOptions {
  /**
   * If true, you must call `ack` or `nack` on each message. By default, a message counts as processed when your loop
   * asks for the next event.
   */
  manualAcks?: boolean;
  /**
   * If true, the subscription leaves out the messages that this client publishes from now on. Those of other clients
   * still arrive, also if they have the same user. This has no effect on a member of a consumer group.
   *
   * To recognize its messages, the client gives them the header `multibeam-origin` with random digits, for as long as it
   * has such a subscription. A publish with an `idempotencyKey` gets no such header, and is not left out.
   */
  noEcho?: boolean;
  /** Closes the subscription. The `for await` loop then throws the reason of the signal. */
  signal?: AbortSignal;
}

/** What a subscription needs of its client. */
export interface Owner {
  session: Session;
  driver: Driver;
  unread: UnreadWatch;
  stateChecks: StateChecks;
  /** Resolves when the stream has an event, or has ended. */
  readable(stream: Stream): Promise<void>;
}

/**
 * A subscription to a topic or filter. Read its events with `for await`; they continue across reconnects. Leaving the
 * loop closes the subscription. The loop throws a `SubscribeError` if the node refuses or ends the subscription.
 *
 * Read every subscription that you open. All subscriptions of a client share one receive window, so unread messages
 * in one of them eventually stop the others. The client then writes a warning to the console.
 */
export class Subscription implements AsyncIterable<SubscriptionEvent> {
  readonly #owner: Owner;
  readonly #stream: Stream;
  readonly #inbox: Inbox;
  readonly #signal: AbortSignal | undefined;
  readonly #watch: StateWatch;
  readonly #reader = new Reader(this.#read());

  /** Applications call `Client.subscribe`. */
  constructor(owner: Owner, stream: Stream, options: ReadOptions) {
    const { manualAcks = false, noEcho, signal } = options;
    this.#owner = owner;
    this.#stream = stream;
    this.#inbox = stream.inbox!;
    this.#inbox.manualAcks = manualAcks;
    this.#signal = signal;
    // No other member of a group would get a message that this one skips.
    if (noEcho && !stream.group) owner.session.echo.skipping.add(stream);
    owner.unread.add(stream);
    this.#watch = new StateWatch(owner.stateChecks, () => this.state, options);
    this.#watch.follow(stream);
    signal?.addEventListener("abort", this.#leave);
    if (signal?.aborted) this.#leave();
    owner.driver.wake();
  }

  /** The topic or filter. It is `sys` for the subscription from `subscribeSystem`. */
  get topic(): string {
    return this.#stream.topic;
  }

  /** Whether the subscription is being served. To follow its changes, use the option `onState`. */
  get state(): SubscriptionState {
    return this.#isOpen || this.#stream.error ? this.#owner.session.stateOf(this.#stream) : "closed";
  }

  /**
   * The cursor after the last event that your loop has received. Save it once you have processed that event, and pass
   * it as `after` to resume there. With `manualAcks`, save `ackedCursor` instead.
   */
  get cursor(): string | undefined {
    return this.#inbox.returned?.toString();
  }

  /** The cursor up to which all events are acknowledged. A subscription that begins there misses nothing. */
  get ackedCursor(): string | undefined {
    return this.#inbox.acked?.toString();
  }

  /** Throws a `TypeError` if another loop is reading the events. */
  [Symbol.asyncIterator](): AsyncIterableIterator<SubscriptionEvent, undefined> {
    return this.#reader.iterator();
  }

  /**
   * Unsubscribes, drops the queued events and ends the iteration. The cursors stay readable.
   *
   * In a consumer group without `manualAcks`, this also acknowledges the last message. Leaving the loop or aborting it
   * does not, because the SDK can't tell a `break` from an exception. The group then gets that message again.
   */
  readonly close = (): void => {
    if (this.#stream.group) this.#inbox.ackLast();
    this.#leave();
  };

  readonly #leave = (): void => {
    this.#signal?.removeEventListener("abort", this.#leave);
    this.#owner.unread.remove(this.#stream);
    if (this.#isOpen) this.#owner.session.unsubscribe(this.#stream);
    this.#watch.check();
    this.#owner.driver.wake();
  };

  /** The stream of the system topics gets a new inbox for each subscription. */
  get #isOpen(): boolean {
    return this.#stream.inbox === this.#inbox;
  }

  async *#read(): AsyncGenerator<SubscriptionEvent, undefined> {
    const { session, driver, unread, readable } = this.#owner;
    let unpolledBytes = 0;
    try {
      for (;;) {
        this.#signal?.throwIfAborted();
        const entry = this.#inbox.next();
        unread.handleRead(this.#stream);
        unpolledBytes +=
          entry?.event.type === "message" ? entry.event.body.length + MESSAGE_OVERHEAD_BYTES : Infinity;
        // The progress of a group depends on prompt acknowledgements.
        if (unpolledBytes > UNPOLLED_BYTES_MAX || this.#stream.group) {
          driver.wake();
          unpolledBytes = 0;
        }
        if (entry && session.echo.skips(this.#stream, entry.event)) this.#inbox.ack(entry);
        else if (entry) yield this.#eventOf(entry);
        else if (this.#stream.error) throw this.#stream.error;
        else if (!this.#isOpen || this.#stream.isEnded || session.isClosed) return;
        else await readable(this.#stream);
      }
    } finally {
      this.#stopReading();
    }
  }

  /** Messages that are still being processed when the client closes keep moving the acknowledged cursor. */
  #stopReading(): void {
    if (this.#owner.session.isClosed) this.#signal?.removeEventListener("abort", this.#leave);
    else this.#leave();
  }

  #eventOf(entry: Entry): SubscriptionEvent {
    const { event } = entry;
    if (event.type !== "message" || !this.#inbox.manualAcks) return event;
    const { driver } = this.#owner;
    const methods = {
      ack: () => {
        this.#inbox.ack(entry);
        driver.wake();
      },
      nack: () => {
        this.#inbox.nack(entry);
        this.#stream.notify();
        driver.wake();
      },
    };
    // Each attempt is an object of its own.
    return withMethods(Object.assign(Object.create(Object.getPrototypeOf(event)) as Message, event), methods);
  }
}
