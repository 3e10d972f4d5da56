// The client handle: turns the outputs of a session into promises and events.
//
//   Client, Subscription, …  handles of the application
//          │
//       Session              state machine without I/O or clock
//          │
//        Driver ── Transport

import type { Config, Settings, Token } from "./config.js";
import { Driver, type Notice, nowMs } from "./driver.js";
import { ConnectionError, PublishError, SubscribeError } from "./errors.js";
import type { HistoryPage, HistoryRange, Receipt, Stats, Status } from "./events.js";
import { Presence } from "./presence.js";
import { Session } from "./session.js";
import { OutputKind } from "./session/context.js";
import { Members } from "./session/members.js";
import type { Stream } from "./session/stream.js";
import type { StateOptions } from "./state-watch.js";
import { type Owner, type ReadOptions, Subscription } from "./subscription.js";
import type { Transport } from "./transport.js";
import type { WebSocketClass } from "./transport/websocket.js";
import { UnreadWatch } from "./unread.js";
import { encodeFields, utf8 } from "./wire/bytes.js";
import { isTokenRefusal } from "./wire/codes.js";

/** A page of history is read again if its partitions split meanwhile. That hardly happens twice in a row. */
const HISTORY_ATTEMPTS_MAX = 3;

/** The options of `connect`. */
export interface ClientOptions extends Partial<Settings> {
  /** The WebSocket class to use instead of the global one, such as that of the package `ws`. */
  WebSocket?: WebSocketClass;
}

/** The options of `publish` and `publishEach`. */
export interface PublishOptions {
  /**
   * Up to 32 headers with a total size of up to 4,096 bytes, which counts towards the size limit of the message. A name
   * has 1 to 64 printable ASCII characters, is case-sensitive, and must not begin with `$`.
   */
  headers?: Record<string, string> | Iterable<readonly [name: string, value: string]>;
  /** Also keeps the message as the last value of its topic. An empty body deletes the last value. */
  lastValue?: boolean;
  /** The time to live in milliseconds, counted from the call. After it, the message is neither sent nor delivered. */
  ttlMs?: number;
  /**
   * A text of 1 to 255 bytes that identifies this publish among those of the user. If it is repeated with the same key
   * and content, by any client of that user or over HTTP, the message is stored only once and has the same receipt.
   * Without a token, the user is the client's IP address. By default, a key lasts for at least two minutes.
   *
   * The client needs no key for its own retries. Use one if the application repeats a publish, for example after a
   * reload. Await each such publish before the next one if their order matters.
   */
  idempotencyKey?: string;
  /** How long to wait for the receipt, in milliseconds. It overrides the client's option `publishDeadlineMs`. */
  deadlineMs?: number;
  /** Stops waiting and rejects the call. If the message was already sent, it may still be stored. */
  signal?: AbortSignal;
}

/** The options of `tokenSubscriptions`. They apply to each subscription. */
export interface TokenSubscriptionOptions extends ReadOptions {
  /** Where a subscription starts if it has no cursor; see `SubscribeOptions.start`. */
  start?: "new" | "last" | "first" | "values" | Date;
  /**
   * Returns the saved cursor of a topic, if there is one. Use it to resume after a page was closed. It is called
   * whenever a subscription is created.
   */
  after?: (topic: string) => string | null | undefined;
}

interface TokenOptions {
  /**
   * A token for this subscription alone. It may grant rights that the token of the connection lacks.
   *
   * A function is called before the subscription starts, before the token expires, and after the token was revoked.
   * If it throws, it is called again later. If it returns an empty string, the subscription ends with `FORBIDDEN`.
   */
  token?: Token;
}

/** The options of `subscribe`. */
export interface SubscribeOptions extends ReadOptions, TokenOptions {
  /**
   * Where the subscription starts. All later messages follow.
   *
   * - `"new"` (the default): with the next message that is published.
   * - `"last"`: with the most recent message of each topic.
   * - `"first"`: with the oldest retained message.
   * - `"values"`: with the last value of each topic.
   * - A `Date`: with the first message at or after that time.
   */
  start?: "new" | "last" | "first" | "values" | Date;
  /**
   * A cursor, such as a saved `subscription.cursor`. The subscription starts with the first message after it, and
   * `start` is ignored. If this is null or undefined, `start` applies.
   */
  after?: string | null | undefined;
  /**
   * If false, the subscription does not make the user present in the topic. Use that to count the unread messages of a
   * room that the user has not opened. The default is true.
   */
  presence?: boolean | undefined;
  /**
   * Joins the consumer group with this name, whose members share the messages. The cluster stores the progress of the
   * group, so you can't use `start` or `after`, and the subscription has no cursor.
   */
  group?: string;
  /**
   * Lets the members of the `group` also share the messages of a single topic, as workers share a queue of jobs. They
   * then get the messages in no particular order. Otherwise each topic goes to one member, in order.
   */
  unordered?: boolean;
}

/** The options of `history`. */
export interface HistoryOptions extends HistoryRange, TokenOptions {
  /** Rejects the call with the reason of the signal. Use it for a timeout, because the call has none of its own. */
  signal?: AbortSignal;
}

/** The options of `presence`. */
export interface PresenceOptions extends TokenOptions, StateOptions {
  /** Closes the presence list. The `for await` loop then throws the reason of the signal. */
  signal?: AbortSignal;
}

/** The body of a message. A string is sent as UTF-8. Bytes are copied, so you may reuse the array. */
export type Body = string | Uint8Array;

/** The event `status`, which a client dispatches whenever its status changes. */
export class StatusEvent extends Event {
  constructor(
    /** The new status. */
    readonly status: Status,
  ) {
    super("status");
  }
}

export interface Client {
  addEventListener(
    type: "status",
    listener: (event: StatusEvent) => void,
    options?: Parameters<EventTarget["addEventListener"]>[2],
  ): void;
  addEventListener(...args: Parameters<EventTarget["addEventListener"]>): void;
  removeEventListener(type: "status", listener: (event: StatusEvent) => void): void;
  removeEventListener(...args: Parameters<EventTarget["removeEventListener"]>): void;
}

/**
 * A client of a Multibeam cluster, created by `connect`. It connects in the background, and reconnects until it is
 * closed. You can publish and subscribe at once, without waiting for the connection.
 */
export class Client extends EventTarget {
  readonly #session: Session;
  readonly #driver: Driver;
  readonly #owner: Owner;
  readonly #serverCount: number;
  readonly #publishes = new Map<number, (result: Receipt[] | PublishError) => void>();
  /** Resumes the iteration of a subscription that waits for an event. */
  readonly #readers = new Map<number, () => void>();
  /** Checks the conditions of the pending calls of `waitConnected`, `refreshToken` and the like. */
  readonly #waiters = new Set<() => void>();

  /** Applications call `connect`. */
  constructor(config: Config, transport: Transport, producer: Uint8Array) {
    super();
    this.#session = new Session(config, producer, Math.random);
    this.#driver = new Driver(this.#session, transport, (notice) => this.#handleNotice(notice));
    this.#serverCount = config.servers.length;
    this.#owner = {
      session: this.#session,
      driver: this.#driver,
      unread: new UnreadWatch(this.#session.context),
      stateChecks: new Map(),
      readable: ({ id }) => new Promise((resolve) => this.#replaceReader(id, resolve)),
    };
  }

  /** The current state of the connection. To follow its changes, listen for the event `status`. */
  get status(): Status {
    return this.#session.status;
  }

  /**
   * Why the client has closed itself, if it has. `status.lastError` may be that of an earlier connection.
   *
   * @internal
   */
  get refusal(): ConnectionError | undefined {
    return this.#session.refusal;
  }

  /** A copy of the client's counters. */
  get stats(): Stats {
    return { ...this.#session.stats };
  }

  /**
   * Publishes a message. Resolves with a receipt when the cluster has stored it, or with `undefined` if the node
   * sends no receipts. Rejects with a `PublishError`.
   *
   * Messages to the same topic are stored in the order of the calls. After a reconnect the client sends unconfirmed
   * messages again, and the cluster stores each of them only once.
   */
  async publish(topic: string, body: Body, options: PublishOptions = {}): Promise<Receipt | undefined> {
    return (await this.#publish(topic, undefined, body, options))[0];
  }

  /**
   * Publishes the same message to 1 to 64 topics. Each key replaces the `*` in a template such as `user.*.msg`.
   * Resolves with a receipt for each key. Rejects with a `PublishError` unless the message is stored for all keys.
   */
  async publishEach(
    template: string,
    keys: readonly string[],
    body: Body,
    options: PublishOptions = {},
  ): Promise<Receipt[]> {
    return this.#publish(template, keys.map(String), body, options);
  }

  /**
   * Subscribes to a topic, or to a filter such as `alarm.*` or `alarm.>`. Read the events with `for await`. Throws a
   * `SubscribeError` if an argument is invalid. If the node refuses the subscription, the loop throws instead.
   */
  subscribe(topic: string, options: SubscribeOptions = {}): Subscription {
    const stream = this.#session.subscribe(
      topic,
      options.after ?? options.start,
      options.group,
      options.token,
    );
    stream.isUnordered = !!options.unordered;
    stream.hasPresence = options.presence ?? true;
    return new Subscription(this.#owner, stream, options);
  }

  /**
   * Reads one page of the retained messages of a topic or filter, by default the newest 100. Rejects with a
   * `SubscribeError` if the node refuses the request or can't reach a partition.
   */
  async history(topic: string, options: HistoryOptions = {}): Promise<HistoryPage> {
    const { signal } = options;
    for (let attempt = 1; ; attempt++) {
      const history = this.#session.history(topic, options, options.token);
      const subscription = new Subscription(this.#owner, history.stream, { signal });
      try {
        for (;;) {
          signal?.throwIfAborted();
          const page = history.poll();
          if (page) return page;
          if (this.#session.isClosed) throw new SubscribeError("closed", "client is closed");
          this.#driver.wake();
          await this.#owner.readable(history.stream);
        }
      } catch (error) {
        if (!history.isOutdated || attempt === HISTORY_ATTEMPTS_MAX) throw error;
      } finally {
        subscription.close();
      }
    }
  }

  /**
   * Returns the cursor after the newest message of a topic or filter. A subscription that begins there gets every
   * message that is published after this call. Rejects with a `SubscribeError`, as `history` does.
   *
   * To give a page a snapshot of some data and then its changes, get the cursor first and read the snapshot afterwards.
   * The page may then get a change that the snapshot has already, but it misses none.
   */
  async currentCursor(
    topic: string,
    options: Pick<HistoryOptions, "token" | "signal"> = {},
  ): Promise<string> {
    const subscription = this.subscribe(topic, { ...options, presence: false });
    for await (const { type } of subscription) {
      if (type === "subscribed") return subscription.cursor!;
      throw new SubscribeError("unreachable", `a partition of "${topic}" is unreachable`, {
        retryable: true,
      });
    }
    throw new SubscribeError("closed", "client is closed");
  }

  /**
   * Follows the list of users who are subscribed to a topic, on all nodes. The topic must match the nodes' setting
   * `presence`, and the client needs the right to subscribe to `$presence.TOPIC`. Throws a `SubscribeError` if the
   * topic is invalid.
   */
  presence(topic: string, options: PresenceOptions = {}): Presence {
    return new Presence(this.#owner, new Members(this.#session, topic, options.token), options);
  }

  /**
   * Subscribes to new notices from the operator, which have the topics `$notice.>`. Throws a `SubscribeError` if the
   * client already has such a subscription, or if the option `systemMessages` is false.
   */
  subscribeSystem(options: ReadOptions = {}): Subscription {
    return new Subscription(this.#owner, this.#session.subscribeSystem(), options);
  }

  /**
   * Yields a subscription for each topic or filter in the token's claim `topics`, until the client is closed. New
   * subscriptions are created only while your loop waits for one. So read each subscription in a separate function,
   * and do not await that function in the loop.
   *
   * If a later token no longer lists a topic, its subscription ends after the events that are already queued. A
   * subscription that was closed or refused is created again when a node accepts the next token. The option `signal`
   * closes the subscriptions and also ends the loop.
   */
  async *tokenSubscriptions(options: TokenSubscriptionOptions = {}): AsyncGenerator<Subscription, undefined> {
    const { tokenTopics } = this.#session;
    tokenTopics.addListener((topic) => options.after?.(topic) ?? options.start);
    this.#driver.wake();
    try {
      for (;;) {
        let stream: Stream | undefined;
        await this.#until(() => !!(stream = tokenTopics.take()), options.signal);
        if (!stream) return;
        yield new Subscription(this.#owner, stream, options);
      }
    } finally {
      tokenTopics.removeListener();
      this.#driver.wake();
    }
  }

  /**
   * Calls the token function now, for example after a login or a change of the user's rights. Later requests have the
   * rights of the new token. The tokens of single subscriptions are renewed too, but this call does not wait for them.
   *
   * Later publishes wait for the new token. If it is for another user, the client reconnects, and the unfinished
   * publishes of the former user fail with the kind `user_changed`.
   *
   * The client dispatches the event `refresh` when the call succeeds, and `user` whenever a token is for another user.
   *
   * Rejects with a `ConnectionError` if the function fails. The client then keeps its token, and tries again later.
   */
  async refreshToken(): Promise<void> {
    const { credentials } = this.#session;
    this.#session.refreshToken();
    this.#driver.wake();
    await this.#until(() => !credentials.isRefreshing, undefined);
    if (this.#session.isClosed) throw new ConnectionError("closed", "client is closed");
    if (credentials.failure) throw credentials.failure;
    this.dispatchEvent(new Event("refresh"));
  }

  /**
   * Reconnects now, or skips the pause before the next attempt. Subscriptions and publishes continue on the new
   * connection. If a node has told the client to retry later, it still waits for that time. A closed client stays closed.
   */
  reconnect(): void {
    this.#session.reconnect(nowMs());
    this.#driver.wake();
  }

  /**
   * Resolves when the client's state is `connected` or `stale`.
   *
   * Rejects with a `ConnectionError` after one attempt for each server has failed. The client keeps trying in the
   * background, unless it was closed because its token was refused. If a node tells the client to retry later, that
   * does not count as a failure.
   */
  async waitConnected(options: { signal?: AbortSignal } = {}): Promise<void> {
    const isConnected = ({ state }: Status) => state === "connected" || state === "stale";
    const status = await this.#until(
      (it) => isConnected(it) || it.failuresInRow >= this.#serverCount,
      options.signal,
    );
    if (status.state === "closed" && !isTokenRefusal(status.lastError?.number))
      throw new ConnectionError("closed", "client is closed");
    if (!isConnected(status)) throw status.lastError;
  }

  /**
   * Resolves when the publish queue has capacity for one more message of any size. Await it before each publish if
   * you publish many messages without awaiting their receipts.
   */
  async waitForCapacity(options: { signal?: AbortSignal } = {}): Promise<void> {
    await this.#until(() => this.#session.hasCapacity, options.signal);
  }

  /**
   * Closes the client, and waits up to a second for the connection to end. Unfinished publishes fail, so await them
   * first.
   *
   * Subscriptions end after the events that are already queued. Members of consumer groups end at once, and their last
   * event counts as processed unless they use `manualAcks`.
   */
  close(): Promise<void> {
    this.#session.close(nowMs());
    this.#driver.wake();
    return this.#driver.finished;
  }

  #publish(
    topic: string,
    keys: string[] | undefined,
    body: Body,
    options: PublishOptions,
  ): Promise<Receipt[]> {
    const { headers = {}, lastValue, ttlMs, deadlineMs, idempotencyKey, signal } = options;
    // `new Uint8Array` would turn a number into zeros, and an object into an empty message.
    if (typeof body !== "string" && !ArrayBuffer.isView(body)) {
      throw new PublishError(
        "invalid",
        `body for "${topic}" is of type ${typeof body}; pass a string or bytes`,
      );
    }
    const bytes = typeof body === "string" ? utf8(body) : copyOf(body);
    const entries = Symbol.iterator in headers ? headers : Object.entries(headers);
    const pairs = Array.from(entries, ([name, value]) => [name, value] as const);
    const request = {
      topic,
      keys,
      headers: pairs,
      lastValue,
      body: bytes,
      ttlMs,
      deadlineMs,
      idempotencyKey,
    };
    const id = this.#session.publish(request, nowMs());
    const abort = () => {
      this.#session.abortPublish(id, signal?.reason);
      this.#driver.wake();
    };
    signal?.addEventListener("abort", abort);
    if (signal?.aborted) abort();
    this.#driver.wake();
    return new Promise((resolve, reject) => {
      this.#publishes.set(id, (result) => {
        signal?.removeEventListener("abort", abort);
        if (result instanceof PublishError) reject(result);
        else resolve(result);
      });
    });
  }

  /** Resolves with the status at which the condition holds, or the client is closed. */
  #until(holds: (status: Status) => boolean, signal: AbortSignal | undefined): Promise<Status> {
    return new Promise((resolve, reject) => {
      const check = () => {
        if (signal?.aborted) reject(signal.reason);
        else if (this.#session.isClosed || holds(this.status)) resolve(this.status);
        else return;
        this.#waiters.delete(check);
        signal?.removeEventListener("abort", check);
      };
      this.#waiters.add(check);
      signal?.addEventListener("abort", check);
      check();
    });
  }

  /** Resumes the previous reader. For the system topics it may belong to a subscription that was just closed. */
  #replaceReader(id: number, reader?: () => void): void {
    this.#readers.get(id)?.();
    if (reader) this.#readers.set(id, reader);
    else this.#readers.delete(id);
  }

  #handleNotice(notice: Notice): void {
    if (notice.kind === OutputKind.READABLE) {
      this.#owner.unread.handleReadable();
      this.#owner.stateChecks.get(notice.subscription)?.();
      return this.#replaceReader(notice.subscription);
    }
    if (notice.kind === OutputKind.STATUS) {
      if (this.#session.isClosed) this.#owner.unread.close();
      this.dispatchEvent(new StatusEvent(notice.status));
    } else if (notice.kind === OutputKind.USER) {
      this.dispatchEvent(new Event("user"));
    } else if (notice.kind === OutputKind.PUBLISHED) {
      this.#publishes.get(notice.publish)?.(notice.result);
      this.#publishes.delete(notice.publish);
    }
    for (const check of this.#waiters) check();
  }
}

function copyOf({ buffer, byteOffset, byteLength }: ArrayBufferView): Uint8Array {
  return encodeFields([new Uint8Array(buffer, byteOffset, byteLength)]);
}
