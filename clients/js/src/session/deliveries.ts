// Sequenced frames received on one connection: acknowledgements to send, and the receive window.
//
//   1 …… sent ack │ …… acked        │ acked+1 …… last
//    ack was sent │ ack is to be sent │ the application has not acknowledged this frame or an earlier one
//
// A frame that the application has not handled after a while is overdue. It is acknowledged nevertheless, and its
// credit is taken from the window until it is handled. So a slow handler does not close the connection, and holds up
// no other subscription as long as the window lasts. The frames of groups are never overdue, because their
// acknowledgement is the progress of the group.

import { WINDOW_UNIT_LOG2 } from "../config.js";
import { CloseCode, Violation } from "../wire/codes.js";
import { fitsWindow } from "../wire/framing.js";
import type { Context } from "./context.js";
import { Queue } from "./queue.js";

/** How long an acknowledgement waits for another frame to carry it. */
const ACK_DELAY_MS_MAX = 500;

/** The same for a frame of a consumer group, which repeats what is unacknowledged when a member fails. */
const GROUP_ACK_DELAY_MS_MAX = 20;

/** Time after which a frame is overdue. It is less than the shortest `ack_timeout_ms` of a node. */
const OVERDUE_MS = 750;

/** Number of handled frames of consumer groups at which the acknowledgement is sent at once. */
const GROUP_ACK_FRAMES_MAX = 32;

/** GAP frames use no credit, so they have a limit of their own. A node sends one for each evicted range. */
export const GAPS_UNACKED_MAX = 65_536;

/** Marks a received frame as done: handled, or discarded. Further calls have no effect. */
export type Release = (isDiscarded?: boolean) => void;

interface Frame {
  /** A GAP has no credit. */
  credit: number;
  group: string | undefined;
  receivedMs: number;
  isDone?: boolean;
  isOverdue?: boolean;
  /** It was discarded while a member leaves its group. */
  waits?: boolean;
}

export class Deliveries {
  last = 0;
  acked = 0;
  /** When to send an acknowledgement if no other frame has carried it. */
  ackDueMs = Infinity;
  /** The last frame before a HEARTBEAT, until it is acknowledged. A large message may wait for that at the node. */
  awaited: number | undefined;
  readonly #context: Context;
  /** Frames after `acked`. */
  readonly #unacked = new Queue<Frame>();
  /** Frames up to `acked` that the application has not handled. Their credit reduces the window. */
  readonly #overdue = { bytes: 0, count: 0 };
  /** Frames after the acknowledgement that was sent. */
  readonly #inFlight = { bytes: 0, gaps: 0 };
  /** The part of these up to `acked`. */
  #done = { bytes: 0, gaps: 0 };
  #doneOfGroups = 0;
  /** This connection's part of `Context.heldBytes`. */
  #heldBytes = 0;
  /** The part of earlier connections, which reduces the window. It never grows, because nothing frees that credit. */
  #carriedBytes = Infinity;
  #unitBytes = 1 << WINDOW_UNIT_LOG2;
  #sentWindow = 0;
  /** The largest window that the node may have seen. */
  #grantedBytes = 0;

  constructor(context: Context) {
    this.#context = context;
  }

  /** The field of the next header. */
  get window(): number {
    const bytes = Math.max(this.#context.config.windowBytes - this.#carriedBytes - this.#overdue.bytes, 0);
    return Math.min(Math.floor(bytes / this.#unitBytes), 0xffff);
  }

  get isWindowUpdateDue(): boolean {
    const grownBytes = (this.window - this.#sentWindow) * this.#unitBytes;
    return grownBytes > 0 && (this.#sentWindow === 0 || grownBytes >= this.#context.config.windowBytes >> 2);
  }

  /** When the oldest frame that the application has not handled is overdue. */
  get overdueAtMs(): number {
    const oldest = this.#unacked.at(0);
    const mayBeOverdue = oldest && !oldest.isDone && !oldest.group && this.#overdue.count < GAPS_UNACKED_MAX;
    return mayBeOverdue ? oldest.receivedMs + OVERDUE_MS : Infinity;
  }

  handleWelcome(unitBytes: number): void {
    this.#unitBytes = unitBytes;
    this.#grantedBytes = Math.max(this.#grantedBytes, this.#sentWindow * unitBytes);
  }

  /** Counts a DATA frame, or with a credit of 0 a GAP. */
  receive(credit: number, group: string | undefined, nowMs: number): Release {
    const inFlight = this.#inFlight;
    // A filter may get a GAP before each message, and a message takes at least 16 bytes.
    if (
      credit
        ? !fitsWindow(this.#grantedBytes, inFlight.bytes, credit)
        : inFlight.gaps >= GAPS_UNACKED_MAX + inFlight.bytes / 16
    ) {
      throw new Violation(CloseCode.WINDOW_EXCEEDED, "more frames in flight than the window allows");
    }
    const frame: Frame = { credit, group, receivedMs: nowMs };
    this.last = (this.last + 1) >>> 0;
    this.#unacked.push(frame);
    inFlight.bytes += credit;
    if (!credit) inFlight.gaps++;
    this.#hold(credit);
    return (isDiscarded = false) => {
      if (frame.isDone) return;
      this.#hold(-credit);
      if (frame.isOverdue) {
        this.#overdue.bytes -= credit;
        this.#overdue.count--;
      }
      frame.waits = isDiscarded && this.#context.isLeavingGroup;
      frame.isDone = true;
    };
  }

  /** Applies the releases since the last call to `acked`, `ackDueMs` and `window`. */
  update(nowMs: number): void {
    const isAcked = (frame?: Frame) =>
      frame?.isOverdue || (frame?.isDone && !(frame.waits && this.#context.isLeavingGroup));
    while (isAcked(this.#unacked.at(0))) {
      const { credit, group } = this.#unacked.shift()!;
      if (group) this.#doneOfGroups++;
      this.acked = (this.acked + 1) >>> 0;
      this.#done.bytes += credit;
      if (!credit) this.#done.gaps++;
      this.ackDueMs = Math.min(this.ackDueMs, nowMs + (group ? GROUP_ACK_DELAY_MS_MAX : ACK_DELAY_MS_MAX));
    }
    if (this.#done.bytes >= this.#context.config.windowBytes >> 2) this.ackDueMs = nowMs;
    if (this.#doneOfGroups >= GROUP_ACK_FRAMES_MAX) this.ackDueMs = nowMs;
    if (this.awaited !== undefined && ((this.acked - this.awaited) | 0) >= 0) {
      this.awaited = undefined;
      if (this.ackDueMs < Infinity) this.ackDueMs = nowMs;
    }
    this.#carriedBytes = Math.min(this.#carriedBytes, this.#context.heldBytes - this.#heldBytes);
  }

  /** Acknowledges the frames that are overdue, and the following ones, so that they need no ACK of their own. */
  ackOverdue(nowMs: number): void {
    if (nowMs < this.overdueAtMs) return;
    while (this.overdueAtMs < Infinity) {
      const frame = this.#unacked.at(0)!;
      frame.isOverdue = true;
      this.#overdue.bytes += frame.credit;
      this.#overdue.count++;
      this.update(nowMs);
    }
    this.ackDueMs = nowMs;
  }

  /** A header with the present `acked` and `window` was encoded. */
  headerSent(): void {
    this.#inFlight.bytes -= this.#done.bytes;
    this.#inFlight.gaps -= this.#done.gaps;
    this.#done = { bytes: 0, gaps: 0 };
    this.#doneOfGroups = 0;
    this.ackDueMs = Infinity;
    this.#sentWindow = this.window;
    this.#grantedBytes = Math.max(this.#grantedBytes, this.#sentWindow * this.#unitBytes);
  }

  #hold(bytes: number): void {
    this.#heldBytes += bytes;
    this.#context.heldBytes += bytes;
  }
}
