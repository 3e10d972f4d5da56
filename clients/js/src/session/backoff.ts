// Pauses between attempts to connect, with decorrelated jitter: clients that lost the same node at the same
// time return spread out.

import type { Context } from "./context.js";

/** After `shorten`, the previous pause counts as at most this multiple of the minimum. */
const SHORTENED_FACTOR = 7;

export class Backoff {
  readonly #context: Context;
  #previousMs: number;

  constructor(context: Context) {
    this.#context = context;
    this.#previousMs = context.config.backoffMsMin;
  }

  /** Draws a pause between the minimum and three times the previous one, at most the maximum. */
  nextMs(): number {
    const { backoffMsMin, backoffMsMax } = this.#context.config;
    this.#previousMs = this.#context.between(backoffMsMin, Math.min(3 * this.#previousMs, backoffMsMax));
    return this.#previousMs;
  }

  /** Draws a pause as short as the first one, and leaves the later ones as they are. */
  shortMs(): number {
    return new Backoff(this.#context).nextMs();
  }

  /**
   * Limits the next pause to about 2 s with the default minimum. This is for a client that has reached a node: an
   * earlier outage must not delay its next attempt, but a node that keeps closing new connections should not get them
   * back at once.
   */
  shorten(): void {
    this.#previousMs = Math.min(this.#previousMs, SHORTENED_FACTOR * this.#context.config.backoffMsMin);
  }

  reset(): void {
    this.#previousMs = this.#context.config.backoffMsMin;
  }
}
