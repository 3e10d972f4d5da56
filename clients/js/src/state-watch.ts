// Tells the application when the state of a subscription or a presence list changes.

import type { SubscriptionState } from "./events.js";
import type { Stream } from "./session/stream.js";

/** The option for following the state of a subscription. */
export interface StateOptions {
  /**
   * Is called whenever the state changes, which begins as `loading`. While it is `interrupted`, the `lastError` of the
   * client's status tells whether the connection or a token function has failed.
   */
  onState?: (state: SubscriptionState) => void;
  /**
   * Is called whenever the cursor may have moved without an event.
   *
   * @internal
   */
  onProgress?: () => void;
}

/** What the client calls when the session reports news of a subscription, by the id of its stream. */
export type StateChecks = Map<number, () => void>;

export class StateWatch {
  readonly #checks: StateChecks;
  readonly #read: () => SubscriptionState;
  readonly #options: StateOptions;
  #reported: SubscriptionState = "loading";
  #id = 0;

  constructor(checks: StateChecks, read: () => SubscriptionState, options: StateOptions) {
    this.#checks = checks;
    this.#read = read;
    this.#options = options;
  }

  /** Watches this stream in place of the previous one, until the state is final. */
  follow({ id }: Stream): void {
    this.#stop();
    this.#checks.set((this.#id = id), this.check);
    this.check();
  }

  readonly check = (): void => {
    const { onState, onProgress } = this.#options;
    const state = this.#read();
    if (state === "failed" || state === "closed") this.#stop();
    // An exception of the application must not end the poll of the driver.
    if (onState && state !== this.#reported) queueMicrotask(() => onState(state));
    if (onProgress) queueMicrotask(onProgress);
    this.#reported = state;
  };

  /** The stream of the system topics may belong to a later subscription by now. */
  #stop(): void {
    if (this.#checks.get(this.#id) === this.check) this.#checks.delete(this.#id);
  }
}
