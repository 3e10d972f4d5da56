// Topics of the token: the subscriptions that the session makes for the list in AUTHORIZED.

import { SubscribeError } from "../errors.js";
import { type Context, OutputKind } from "./context.js";
import type { Stream } from "./stream.js";
import type { Subscriptions } from "./subscriptions.js";

/** Where the subscription to a topic of the token begins: any start of `Subscriptions.add`. Nothing means `new`. */
export type TokenFrom = string | Date | ((topic: string) => string | Date | null | undefined);

export class TokenTopics {
  readonly #context: Context;
  readonly #subscriptions: Subscriptions;
  /** From the last AUTHORIZED. */
  #listed: string[] = [];
  /** By topic. */
  readonly #followed = new Map<string, Stream>();
  /** Those of the followed that the application does not have yet. */
  readonly #untaken = new Set<Stream>();
  /** Without a listener no subscription is made: its unread messages would fill the receive window. */
  #listeners = 0;
  /** That of the latest listener. */
  #from: TokenFrom | undefined;

  constructor(context: Context, subscriptions: Subscriptions) {
    this.#context = context;
    this.#subscriptions = subscriptions;
  }

  /** Ends the subscriptions that are no longer listed, and makes those that are missing. */
  handleAuthorized(listed: string[]): void {
    this.#listed = listed;
    for (const [topic, stream] of this.#followed) {
      if (listed.includes(topic) && !stream.isEnded) continue;
      this.#followed.delete(topic);
      if (this.#untaken.delete(stream)) this.#subscriptions.remove(stream);
      else this.#subscriptions.stop(stream);
    }
    for (const topic of listed) if (this.#listeners > 0 && !this.#followed.has(topic)) this.#follow(topic);
  }

  addListener(from?: TokenFrom): void {
    this.#from = from;
    this.#listeners++;
    this.handleAuthorized(this.#listed);
  }

  /** Subscriptions that were taken continue. */
  removeListener(): void {
    if (--this.#listeners > 0) return;
    for (let stream; (stream = this.take());) this.#subscriptions.remove(stream);
  }

  /** The oldest subscription that the application does not have yet. */
  take(): Stream | undefined {
    const [stream] = this.#untaken;
    if (stream) this.#untaken.delete(stream);
    // A subscription loses its inbox if its backlog grows too long.
    return stream && !stream.inbox ? this.take() : stream;
  }

  #follow(topic: string): void {
    try {
      const stream = this.#subscribe(topic);
      this.#followed.set(topic, stream);
      this.#untaken.add(stream);
      this.#context.outputs.push({ kind: OutputKind.SUBSCRIPTION });
    } catch (error) {
      // The topic is invalid, or the client has too many subscriptions.
      if (!(error instanceof SubscribeError)) throw error;
    }
  }

  /** If the application has no valid start for a topic, it gets a subscription that fails with the reason. */
  #subscribe(topic: string): Stream {
    try {
      return this.#subscriptions.add(
        topic,
        (typeof this.#from === "function" ? this.#from(topic) : this.#from) ?? undefined,
      );
    } catch (error) {
      const stream = this.#subscriptions.add(topic, "new");
      stream.error =
        error instanceof SubscribeError
          ? error
          : new SubscribeError("invalid", `the function "after" failed for "${topic}": ${error}`);
      this.#subscriptions.stop(stream);
      return stream;
    }
  }
}
