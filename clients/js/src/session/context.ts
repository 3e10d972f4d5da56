// What all parts of a session share: settings, randomness, counters and the outputs for the driver.

import type { Config } from "../config.js";
import type { PublishError } from "../errors.js";
import { Stats, type Status, type Receipt } from "../events.js";
import type { Credentials } from "./credentials.js";

/** A bundler inlines an enum. */
export enum OutputKind {
  DIAL,
  SEND,
  CLOSE,
  FETCH,
  CANCEL,
  FETCHED,
  USER,
  SUBSCRIPTION,
  PUBLISHED,
  READABLE,
  STATUS,
}

/** What a session tells its driver. Connections, publishes and subscriptions are named by numbers. */
export type Output =
  | { kind: OutputKind.DIAL; connection: number; server: string }
  | { kind: OutputKind.SEND; connection: number; bytes: Uint8Array }
  /** Close the connection after what was sent, or stop opening it. The session ignores it from now on. */
  | { kind: OutputKind.CLOSE; connection: number }
  /** Call the token function of these credentials, and pass its result to them; or abort that call. */
  | { kind: OutputKind.FETCH; credentials: Credentials }
  | { kind: OutputKind.CANCEL; credentials: Credentials }
  /** A token function has returned a token. A failure changes the status instead. */
  | { kind: OutputKind.FETCHED }
  /** A token is for another user than the one before. */
  | { kind: OutputKind.USER }
  /** There is a new subscription to a topic of the token. */
  | { kind: OutputKind.SUBSCRIPTION }
  | { kind: OutputKind.PUBLISHED; publish: number; result: Receipt[] | PublishError }
  /** The subscription has an event or has ended, or its state may have changed. */
  | { kind: OutputKind.READABLE; subscription: number }
  | { kind: OutputKind.STATUS; status: Status };

export class Context {
  readonly stats = new Stats();
  /** Emptied by each `Session.poll`. */
  readonly outputs: Output[] = [];
  /** Credit of the deliveries that the application has not acknowledged, over all connections. */
  heldBytes = 0;
  /** The UNSUBSCRIBE of a group is not yet sent. Until then the node takes an acknowledgement as progress. */
  isLeavingGroup = false;
  /** Whether the last input was part of a steady stream, which still counts as steady on the next connection. */
  isStreamSteady = false;
  /** Whether the client has a connection to a node that answers and is not cut off, as of the last poll. */
  isServed = false;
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
