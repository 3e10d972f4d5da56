// Retry-after state: when and where the client connects next, as nodes have asked in REJECT or GOAWAY. A REJECT binds both
// reconnects and the replacement connections of redirects.

import type { Hint } from "./connection.js";

export class RetryAfter {
  /** When other servers than the named ones may be tried, after a REJECT. */
  othersAtMs = 0;
  /** Servers to try before any other. */
  named: string[] = [];
  /** No attempt has begun since the last REJECT. */
  isRejected = false;
  /** When the named servers may be tried, after a REJECT. */
  #namedAtMs = 0;
  /**
   * Whether the client has gone to the servers of a REJECT at once. Until the next WELCOME it pauses before it
   * follows another one: otherwise two full nodes could send it back and forth without end.
   */
  #hasFollowedReject = false;

  /** Returns the time of the next attempt. `pauseMs` is the client's own pause, which a hint may replace. */
  schedule(hint: Hint | undefined, pauseMs: number, nowMs: number): number {
    if (hint && (hint.othersAfterMs !== undefined || nowMs >= this.othersAtMs)) {
      this.named = [...hint.addresses];
      pauseMs = hint.retryAfterMs ?? pauseMs;
      if (hint.othersAfterMs !== undefined) {
        if (!hint.retryAfterMs && this.named.length > 0 && !this.#hasFollowedReject) {
          this.#hasFollowedReject = true;
          pauseMs = 0;
        }
        this.#namedAtMs = nowMs + pauseMs;
        this.othersAtMs = nowMs + hint.othersAfterMs;
        this.isRejected = true;
      }
    }
    return Math.max(nowMs + pauseMs, this.named.length > 0 ? this.#namedAtMs : this.othersAtMs);
  }

  handleWelcome(): void {
    this.othersAtMs = 0;
    this.#hasFollowedReject = false;
  }
}
