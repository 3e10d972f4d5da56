// Sequenced frames sent on one connection: which are answered, and how many more the node accepts.
//
//   1 …… acked │ acked+1 …… last │ last+1 …
//     answered │    in flight    │  allowed by the send window and the request limit

import { CloseCode, Violation } from "../wire/codes.js";
import { fitsWindow } from "../wire/framing.js";
import { PAYLOAD_BYTES_MAX, REQUESTS_IN_FLIGHT_MAX } from "../wire/limits.js";
import type { Publish } from "./publishes.js";

export class Requests {
  last = 0;
  acked = 0;
  /** Granted by the node; 0 before WELCOME. */
  windowBytes = 0;
  countMax = REQUESTS_IN_FLIGHT_MAX;
  /** Since when the node has answered no request; `Infinity` if none is open. */
  waitsSinceMs = Infinity;
  /** The requests for subscriptions have no publish and no credit. */
  readonly #inFlight: { publish?: Publish; credit: number }[] = [];
  #inFlightBytes = 0;

  get hasCapacity(): boolean {
    return this.#inFlight.length < this.countMax;
  }

  /** Whether the oldest request is a publish that does not fit into a frame. */
  get isFirstLarge(): boolean {
    return (this.#inFlight[0]?.credit ?? 0) > PAYLOAD_BYTES_MAX;
  }

  /** The node is busy with a large message in either direction, which its answers have to wait for. */
  restartWait(nowMs: number): void {
    if (this.#inFlight.length > 0) this.waitsSinceMs = nowMs;
  }

  fits(credit: number): boolean {
    return fitsWindow(this.windowBytes, this.#inFlightBytes, credit);
  }

  /** Assigns the next number to a frame. */
  add(nowMs: number, publish?: Publish, credit = 0): void {
    if (this.#inFlight.length === 0) this.waitsSinceMs = nowMs;
    this.last = (this.last + 1) >>> 0;
    this.#inFlight.push({ publish, credit });
    this.#inFlightBytes += credit;
  }

  /** Processes a cumulative acknowledgement and returns the publishes that it covers, oldest first. */
  handleAck(ack: number, nowMs: number): Publish[] {
    const count = (ack - this.acked) >>> 0;
    if (count === 0) return [];
    if (count > this.#inFlight.length) throw this.#invalid(ack);
    const done = this.#inFlight.splice(0, count);
    for (const { credit } of done) this.#inFlightBytes -= credit;
    this.acked = ack;
    this.waitsSinceMs = this.#inFlight.length > 0 ? nowMs : Infinity;
    return done.flatMap(({ publish }) => publish ?? []);
  }

  /** The publish of the frame `seq`, if it is in flight. Throws if that frame was never sent. */
  publishOf(seq: number): Publish | undefined {
    if (((this.last - seq) | 0) < 0) throw this.#invalid(seq);
    return this.#inFlight[((seq - this.acked) | 0) - 1]?.publish;
  }

  #invalid(seq: number): Violation {
    return new Violation(
      CloseCode.ACK_INVALID,
      `answer to ${seq} is outside of ${this.acked} to ${this.last}`,
    );
  }
}
