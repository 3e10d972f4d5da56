// What all parts of a session share: settings, randomness, counters and the outputs for the driver.

import type { Config } from "../config.js";
import type { PublishError } from "../errors.js";
import { Stats, type Status } from "../events.js";
import type { Receipt } from "../wire/node-frames.js";

/** What a session tells its driver. Connections, publishes and subscriptions are named by numbers. */
export type Output =
  | { type: "dial"; connection: number; server: string }
  | { type: "send"; connection: number; bytes: Uint8Array }
  /** Close the connection after what was sent, or stop opening it. The session ignores it from now on. */
  | { type: "close"; connection: number }
  /** Call the token function, and pass its result to the credentials of the session; or abort that call. */
  | { type: "fetch" }
  | { type: "cancel" }
  /** There is a new subscription to a topic of the token. */
  | { type: "subscription" }
  | { type: "published"; publish: number; result: Receipt[] | PublishError }
  /** The subscription has an event, or has ended. */
  | { type: "readable"; subscription: number }
  | { type: "status"; status: Status };

export class Context {
  readonly stats = new Stats();
  /** Emptied by each `Session.poll`. */
  readonly outputs: Output[] = [];
  /** Credit of the deliveries that the application has not acknowledged, over all connections. */
  heldBytes = 0;
  /** Servers that the last WELCOME has named. */
  others: string[] = [];

  /** `producer`: 16 random bytes. `random`: like `Math.random`, for jitter. */
  constructor(
    readonly config: Config,
    readonly producer: Uint8Array,
    readonly random: () => number,
  ) {}

  /** A random integer; both limits are included. */
  between(min: number, max: number): number {
    return min + Math.floor(this.random() * (Math.floor(max) - min + 1));
  }
}
