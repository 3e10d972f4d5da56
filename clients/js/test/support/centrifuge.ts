// Centrifugo's JavaScript SDK in its Protobuf build, and a transcript of what it tells an application.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { EventEmitter, once } from "node:events";
import type { TestContext } from "node:test";
import {
  Centrifuge,
  type Options,
  type PublicationContext,
  type SubscribedContext,
  type SubscriptionOptions,
} from "centrifuge/build/protobuf";
import { WebSocket } from "ws";

/** Only ends a test that hangs. Unlike the test's own limit, it tells which line did not come. */
const WAIT_MS_MAX = 60_000;

/** A longer body is shown as its first word and its hash. */
const SHOWN_BYTES_MAX = 64;

/**
 * Events as lines of text, in their order:
 *
 * - `subscribed CHANNEL` for the first time, and later `recovered CHANNEL` or `gap CHANNEL`
 * - `message CHANNEL BODY`, `join CHANNEL USER` and `leave CHANNEL USER`
 * - `unsubscribed CHANNEL CODE` and `disconnected CODE` if the SDK has given up
 */
export class Transcript {
  readonly #lines: string[] = [];
  readonly #changes = new EventEmitter();

  add(line: string): void {
    this.#lines.push(line);
    this.#changes.emit("line");
  }

  async next(expected = "the next line"): Promise<string> {
    if (this.#lines.length === 0) {
      const signal = AbortSignal.timeout(WAIT_MS_MAX);
      await once(this.#changes, "line", { signal }).catch(() => assert.fail(`${expected} did not come`));
    }
    return this.#lines.shift()!;
  }

  /** The next lines must be these. */
  async expect(...lines: string[]): Promise<void> {
    for (const line of lines) assert.equal(await this.next(line), line);
  }

  /** Like `expect`, with any number of successful recoveries in between. */
  expectAmongRecoveries(...lines: string[]): Promise<void> {
    return this.expectAmong("recovered ", ...lines);
  }

  /** Like `expect`, but skips the lines that begin with `prefix`. */
  async expectAmong(prefix: string, ...lines: string[]): Promise<void> {
    for (const line of lines) {
      let actual;
      do actual = await this.next(line);
      while (actual.startsWith(prefix));
      assert.equal(actual, line);
    }
  }

  /** The next lines must be these, in any order. */
  async expectUnordered(...lines: string[]): Promise<void> {
    const actual = [];
    while (actual.length < lines.length) actual.push(await this.next(`one of ${lines.length} lines`));
    assert.deepEqual(actual.sort(), [...lines].sort());
  }
}

export function shown(body: Uint8Array): string {
  const text = Buffer.from(body.subarray(0, SHOWN_BYTES_MAX)).toString();
  if (body.length <= SHOWN_BYTES_MAX) return text;
  return `${text.split(" ")[0]} ${createHash("sha256").update(body).digest("hex")}`;
}

export function urlOf(address: string): string {
  return `ws://${address}/connection/websocket`;
}

/** A client that has not connected yet, and lasts until the end of the test. */
export function sdkClient(t: TestContext, url: string, options: Partial<Options> = {}) {
  // A slow machine must not end a request, and a test should not wait for the SDK's long pauses.
  const times = { timeout: WAIT_MS_MAX, minReconnectDelay: 100, maxReconnectDelay: 500 };
  const client = new Centrifuge(url, { ...times, ...options });
  t.after(() => client.disconnect());
  const events = new Transcript();
  // In both events, the code 0 follows a call of the application.
  client.on("disconnected", ({ code }) => code !== 0 && events.add(`disconnected ${code}`));
  const onSubscribed = ({ channel, wasRecovering, recovered }: SubscribedContext) =>
    events.add(`${recovered ? "recovered" : wasRecovering ? "gap" : "subscribed"} ${channel}`);
  const onPublication = ({ channel, data }: PublicationContext) =>
    events.add(`message ${channel} ${shown(Buffer.from(data))}`);
  // The client itself has these events for the topics in its token's claim `topics`.
  client.on("subscribed", onSubscribed).on("publication", onPublication);

  const subscribe = (channel: string, options: SubscriptionOptions = {}) => {
    const subscription = client.newSubscription(channel, { minResubscribeDelay: 100, ...options });
    subscription.on("subscribed", onSubscribed).on("publication", onPublication);
    subscription.on("join", ({ info }) => events.add(`join ${channel} ${info.user}`));
    subscription.on("leave", ({ info }) => events.add(`leave ${channel} ${info.user}`));
    subscription.on(
      "unsubscribed",
      ({ code }) => code !== 0 && events.add(`unsubscribed ${channel} ${code}`),
    );
    subscription.subscribe();
    return subscription;
  };
  return { client, events, subscribe };
}

/** A WebSocket class for an SDK, and the sockets opened with it. Unlike global ones, they can pause and ping. */
export function watchedSockets() {
  const sockets: WebSocket[] = [];
  class Watched extends WebSocket {
    constructor(url: string, protocol: string) {
      super(url, protocol);
      sockets.push(this);
    }
  }
  return { sockets, websocket: Watched };
}
