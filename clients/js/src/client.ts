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
import type { HistoryPage, HistoryRange, Stats, Status } from "./events.js";
import { Presence } from "./presence.js";
import { Session } from "./session.js";
import { OutputKind } from "./session/context.js";
import { Members } from "./session/members.js";
import type { Stream } from "./session/stream.js";
import { type Owner, type ReadOptions, Subscription } from "./subscription.js";
import type { Transport } from "./transport.js";
import type { WebSocketClass } from "./transport/websocket.js";
import { utf8 } from "./wire/bytes.js";
import { isTokenRefusal } from "./wire/codes.js";
import type { Receipt } from "./wire/node-frames.js";

export interface ClientOptions extends Partial<Settings> {
  /** For runtimes without a global `WebSocket`, such as Node.js before version 22. */
  WebSocket?: WebSocketClass;
}

export interface PublishOptions {
  /**
   * Up to 32 headers of 4,096 bytes together, which count towards the size of the body. A name has 1 to 64 printable
   * ASCII characters, is case-sensitive, and does not begin with `$`.
   */
  headers?: Record<string, string> | Iterable<readonly [name: string, value: string]>;
  /** Also keeps the message as the last value of its topic. With an empty body, it deletes that value. */
  lastValue?: boolean;
  /** Time to live, counted from the call. Afterwards the message is neither sent nor delivered. */
  ttlMs?: number;
  /** Replaces the option `publishDeadlineMs` of the client. */
  deadlineMs?: number;
  /** Ends the publish like its deadline: if the message was already sent, the outcome is unknown. */
  signal?: AbortSignal;
}

export interface TokenSubscriptionOptions extends ReadOptions {
  /**
   * Where each subscription begins: `new` (default), `last`, `first`, `values` or a time. To resume after a page was
   * closed, pass a function that returns the saved cursor of a topic. It is called whenever a subscription is made.
   */
  from?: "new" | "last" | "first" | "values" | Date | ((topic: string) => string | Date | null | undefined);
}

interface TokenOptions {
  /**
   * A token for this subscription alone, which may have rights that the token of the connection lacks. A function is
   * called before the subscription begins, before its token expires, and after that was revoked. If it returns an
   * empty string, the subscription ends with FORBIDDEN. A failure is retried.
   */
  token?: Token;
}

export interface SubscribeOptions extends ReadOptions, TokenOptions {
  /**
   * The next message (default), the last stored one, the oldest retained one, the last value of each topic, the first
   * message at or after a time, or the first after a cursor. All later messages follow.
   */
  from?: "new" | "last" | "first" | "values" | Date | (string & {});
  /**
   * Joins this consumer group, whose members divide the partitions among themselves. The cluster keeps its progress,
   * so there is no `from` and no cursor.
   */
  group?: string;
}

export interface HistoryOptions extends HistoryRange, TokenOptions {
  /** Rejects the call with the reason of the signal. The call has no time limit of its own. */
  signal?: AbortSignal;
}

export interface PresenceOptions extends TokenOptions {
  /** Closes the presence. The iteration throws the reason of the signal. */
  signal?: AbortSignal;
}

/** A string is sent as UTF-8. Bytes are copied. */
export type Body = string | Uint8Array;

export class StatusEvent extends Event {
  constructor(readonly status: Status) {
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

/** A client of a cluster. It connects in the background, and reconnects until it is closed. */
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
      readable: ({ id }) => new Promise((resolve) => this.#replaceReader(id, resolve)),
    };
  }

  /** Each change is also dispatched as the event `status`. */
  get status(): Status {
    return this.#session.status;
  }

  get stats(): Stats {
    return { ...this.#session.stats };
  }

  /**
   * Resolves when the cluster has stored the message; with its receipt, unless the node sends none. Messages are
   * sent, and stored within a topic, in the order of the calls. Rejects with a {@link PublishError}.
   */
  async publish(topic: string, body: Body, options: PublishOptions = {}): Promise<Receipt | undefined> {
    return (await this.#publish(topic, undefined, body, options))[0];
  }

  /** Publishes to one topic for each of 1 to 64 keys, which replace the `*` of a template like `user.*.msg`. */
  async publishEach(template: string, keys: readonly string[], body: Body, options: PublishOptions = {}) {
    return this.#publish(template, keys.map(String), body, options);
  }

  /** Subscribes to a topic, or to a filter such as `alarm.*` or `alarm.>`. Throws a `SubscribeError`. */
  subscribe(topic: string, options: SubscribeOptions = {}): Subscription {
    return new Subscription(
      this.#owner,
      this.#session.subscribe(topic, options.from, options.group, options.token),
      options,
    );
  }

  /**
   * Reads one page of the retained messages of a topic or filter; by default the newest 100. Rejects with a
   * `SubscribeError` if the node refuses the request or can't reach a partition.
   */
  async history(topic: string, options: HistoryOptions = {}): Promise<HistoryPage> {
    const { signal } = options;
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
    } finally {
      subscription.close();
    }
  }

  /**
   * Follows the users who subscribe to a topic, at any node. The topic must match the setting `presence` of the
   * nodes, and the client needs the right to subscribe to `$presence.TOPIC`. Throws a `SubscribeError`.
   */
  presence(topic: string, { token, signal }: PresenceOptions = {}): Presence {
    return new Presence(this.#owner, new Members(this.#session, topic, token), signal);
  }

  /** Subscribes to the notices of the cluster (topics `sys.>`), from now on. Throws a `SubscribeError`. */
  subscribeSystem(options: ReadOptions = {}): Subscription {
    return new Subscription(this.#owner, this.#session.subscribeSystem(), options);
  }

  /**
   * Yields a subscription to each topic or filter that the token lists, until the client is
   * closed. They are made only while a loop runs over this, so read each in a function that the loop does not await.
   *
   * A subscription ends after its queued events when a later token does not list its topic. One that was closed or
   * refused is made again when a node next accepts a token. The options apply to each; the signal also ends the loop.
   */
  async *tokenSubscriptions(options: TokenSubscriptionOptions = {}): AsyncGenerator<Subscription, undefined> {
    const { tokenTopics } = this.#session;
    tokenTopics.addListener(options.from);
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
   * Gets a new token from the function in the option `token` now, for example after a login or a change of the
   * user's rights. Later requests have the rights of that token. The tokens of subscriptions are replaced too, but
   * this call does not wait for those.
   *
   * Rejects with a `ConnectionError` if the function fails. The client then keeps its token, and tries again later.
   */
  async refreshToken(): Promise<void> {
    const { credentials } = this.#session;
    this.#session.refreshToken();
    this.#driver.wake();
    await this.#until(() => credentials.isIdle, undefined);
    if (this.#session.isClosed) throw new ConnectionError("closed", "client is closed");
    if (credentials.failure) throw credentials.failure;
  }

  /**
   * Replaces the connection by a new one now, or ends the pause before the next attempt. Subscriptions and publishes
   * continue. A client that a node has rejected still waits for its retry-after time, and a closed one stays closed.
   */
  reconnect(): void {
    this.#session.reconnect(nowMs());
    this.#driver.wake();
  }

  /**
   * Resolves when the client is connected, even if its state is stale. Rejects with the last error once an attempt
   * for each server has failed; the client continues to connect, unless a refused token has closed it. A node
   * that tells the client to retry later is no failure: the call keeps waiting.
   */
  async waitConnected({ signal }: { signal?: AbortSignal } = {}): Promise<void> {
    const isConnected = ({ state }: Status) => state === "connected" || state === "stale";
    const status = await this.#until(
      (it) => isConnected(it) || it.failuresInRow >= this.#serverCount,
      signal,
    );
    if (status.state === "closed" && !isTokenRefusal(status.lastError?.number))
      throw new ConnectionError("closed", "client is closed");
    if (!isConnected(status)) throw status.lastError;
  }

  /** Back-pressure: resolves when the publish queue has capacity for one more message of any size. */
  async waitForCapacity({ signal }: { signal?: AbortSignal } = {}): Promise<void> {
    await this.#until(() => this.#session.hasCapacity, signal);
  }

  /**
   * Closes the client and waits up to a second for its connection to end. Open publishes fail, so await them
   * first. Subscriptions end after their queued events; members of groups end at once, and their last event counts
   * as processed unless it needs a manual ack.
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
    const { headers = {}, lastValue, ttlMs, deadlineMs, signal } = options;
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
    const request = { topic, keys, headers: pairs, lastValue, body: bytes, ttlMs, deadlineMs };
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
    if (notice.kind === OutputKind.READABLE) return this.#replaceReader(notice.subscription);
    if (notice.kind === OutputKind.STATUS) {
      this.dispatchEvent(new StatusEvent(notice.status));
    } else if (notice.kind === OutputKind.PUBLISHED) {
      this.#publishes.get(notice.publish)?.(notice.result);
      this.#publishes.delete(notice.publish);
    }
    for (const check of this.#waiters) check();
  }
}

function copyOf({ buffer, byteOffset, byteLength }: ArrayBufferView): Uint8Array {
  return new Uint8Array(buffer, byteOffset, byteLength).slice();
}
