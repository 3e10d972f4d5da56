// Silence detector: decides when to send PING to a quiet node, and when that node counts as silent.
//
//   heard ──PING is sent──► asked ──time-out──► overdue ──input was read once more──► silent
//     ▲───────────────────────┴─── any received byte ──┴────────────────────────────────┘
//
// A pause alone never makes a node silent: it may have no messages, the window may be full, or the page may have
// been frozen. The rules are those of "Silent nodes" in docs/reference/protocol.md.

import type { Context } from "./context.js";

/** Input within this time counts as one burst. */
const BURST_MS = 500;

/** So many bursts in a row are a steady stream. */
const STEADY_BURSTS = 3;

/** Longest time between two bursts of a steady stream: 5 s, and some jitter. */
const STEADY_GAP_MS_MAX = 5250;

/** A pause of a steady stream causes a PING after a random time in this range. */
const PAUSE_MS_MIN = 2000;
const PAUSE_MS_MAX = 6000;

/** Time for the driver to read an answer that arrived while this process stood still. */
const LAST_READ_MS = 100;

/**
 * Time for an answer after the network may have changed. A false alarm costs little, because the client keeps its
 * connection until it has another one.
 */
export const PROBE_MS = 1000;

enum Contact {
  HEARD,
  ASKED,
  OVERDUE,
  SILENT,
}

export class Silence {
  /** When to call `handleTimeout`. */
  nextDeadlineMs = Infinity;
  /** When the node was last heard. */
  receivedMs = 0;
  readonly #context: Context;
  #contact = Contact.HEARD;
  /** When the last burst began, and the number of bursts in a row. */
  #burstMs: number;
  #bursts: number;
  /** The pause that causes a PING if the stream is steady. */
  #pauseMs = PAUSE_MS_MAX;
  /** The next PING is due now, and has little time for its answer. */
  #isProbing = false;

  constructor(context: Context, nowMs: number) {
    this.#context = context;
    this.#burstMs = nowMs;
    this.#bursts = context.isStreamSteady ? STEADY_BURSTS : 0;
  }

  get isSilent(): boolean {
    return this.#contact === Contact.SILENT;
  }

  /** Bytes count rather than frames, because a long frame can take seconds on a slow network. */
  handleBytes(nowMs: number): void {
    this.#contact = Contact.HEARD;
    this.nextDeadlineMs = Infinity;
    this.receivedMs = nowMs;
    const gapMs = nowMs - this.#burstMs;
    if (gapMs >= BURST_MS) {
      this.#burstMs = nowMs;
      this.#bursts = gapMs > STEADY_GAP_MS_MAX ? 1 : this.#bursts + 1;
      this.#pauseMs = this.#context.between(Math.max(PAUSE_MS_MIN, gapMs + BURST_MS), PAUSE_MS_MAX);
    }
    this.#context.isStreamSteady = this.#bursts >= STEADY_BURSTS;
  }

  /** The connection may be broken. Asks the node now, unless it is already suspected. */
  probe(nowMs: number): void {
    if (this.#contact === Contact.HEARD) this.#isProbing = true;
    else if (!this.isSilent) this.nextDeadlineMs = Math.min(this.nextDeadlineMs, nowMs + PROBE_MS);
  }

  /** When the node has been quiet for so long that a PING is due. */
  pingAtMs(intervalMs: number, waitsSinceMs: number): number {
    if (this.#contact !== Contact.HEARD) return Infinity;
    if (this.#isProbing) return 0;
    return Math.min(
      this.receivedMs + intervalMs,
      this.#streamPausedAtMs,
      Math.max(waitsSinceMs, this.receivedMs) + (this.#context.config.answerTimeoutMs * 2) / 3,
    );
  }

  pingSent(intervalMs: number, nowMs: number): void {
    if (nowMs >= this.#streamPausedAtMs) this.#bursts = 0;
    if (this.#contact !== Contact.HEARD) return;
    this.#contact = Contact.ASKED;
    this.nextDeadlineMs = nowMs + Math.min(this.#context.config.answerTimeoutMs, intervalMs);
    if (this.#isProbing) this.probe(nowMs);
    this.#isProbing = false;
  }

  handleTimeout(nowMs: number): void {
    if (nowMs < this.nextDeadlineMs) return;
    this.#contact++;
    this.nextDeadlineMs = this.isSilent ? Infinity : nowMs + LAST_READ_MS;
  }

  get #streamPausedAtMs(): number {
    return this.#bursts < STEADY_BURSTS ? Infinity : this.receivedMs + this.#pauseMs;
  }
}
