// Pauses between attempts to connect, with decorrelated jitter: clients that lost the same node at the same
// time return spread out.

import type { Context } from "./context.js";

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

  reset(): void {
    this.#previousMs = this.#context.config.backoffMsMin;
  }
}
