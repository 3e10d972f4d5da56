// Credentials of a session: the newest token, and when to ask the application for the next one.
//
// The token is never parsed. Its lifetime is known only from AUTHORIZED.

import { isToken, TOKEN_RULE } from "../config.js";
import { ConnectionError } from "../errors.js";
import { Backoff } from "./backoff.js";
import { type Context, OutputKind } from "./context.js";

/**
 * Shortest time between AUTHORIZED and the renewal. A function that returns the same token again would otherwise
 * be called ever faster towards the end of that token.
 */
const RENEWAL_MS_MIN = 1000;

export class Credentials {
  token: string | undefined;
  /** Counts the tokens, so that a connection can tell whether it has sent the newest. */
  tokenNumber = 0;
  /** Whether a connection may be opened, as of the last `poll`. */
  isUsable = true;
  /** Whether the application can supply another token. */
  readonly isRenewable: boolean;
  /** When to call the function, or to give up the running call. */
  nextDeadlineMs = Infinity;
  readonly #context: Context;
  readonly #backoff: Backoff;
  readonly #report: (error: ConnectionError) => void;
  #isFetching = false;
  #usableUntilMs = Infinity;

  /** `report` gets the failures of the function. */
  constructor(context: Context, report: (error: ConnectionError) => void) {
    const { token } = context.config;
    this.#context = context;
    this.#backoff = new Backoff(context);
    this.#report = report;
    this.isRenewable = typeof token === "function";
    if (typeof token === "string") this.token = token;
    this.handleRefused(this.tokenNumber);
  }

  /** Asks for a call that is due, or ends one that takes too long. */
  poll(nowMs: number): void {
    const { config, outputs } = this.#context;
    this.isUsable &&= nowMs < this.#usableUntilMs;
    if (nowMs < this.nextDeadlineMs) return;
    if (this.#isFetching) {
      outputs.push({ kind: OutputKind.CANCEL });
      return this.handleFailure(`no result within ${config.tokenTimeoutMs} ms`, nowMs);
    }
    outputs.push({ kind: OutputKind.FETCH });
    this.#isFetching = true;
    this.nextDeadlineMs = nowMs + config.tokenTimeoutMs;
  }

  /** The running call has returned. */
  handleToken(token: unknown, nowMs: number): void {
    if (!this.#isFetching) return;
    if (!isToken(token)) return this.handleFailure(TOKEN_RULE, nowMs);
    this.token = token;
    this.tokenNumber++;
    this.isUsable = true;
    this.#isFetching = false;
    this.#usableUntilMs = this.nextDeadlineMs = Infinity;
    this.#backoff.reset();
  }

  /** The running call has failed. The previous token stays in use. */
  handleFailure(cause: unknown, nowMs: number): void {
    if (!this.#isFetching) return;
    this.#isFetching = false;
    this.nextDeadlineMs = nowMs + this.#backoff.nextMs();
    this.#report(new ConnectionError("token", `token function failed: ${cause}`, { cause }));
  }

  /** A node has accepted this token. Schedules the renewal. */
  handleAuthorized(tokenNumber: number, validMs: number, nowMs: number): void {
    if (!this.isRenewable || tokenNumber !== this.tokenNumber) return;
    this.#usableUntilMs = nowMs + validMs;
    // A token that another node has refused is replaced as already scheduled.
    if (this.#isFetching || !this.isUsable) return;
    const renewalMs = this.#context.between(Math.floor(0.6 * validMs), 0.8 * validMs);
    this.nextDeadlineMs = nowMs + Math.max(renewalMs, RENEWAL_MS_MIN);
  }

  /** A node has refused this token. */
  handleRefused(tokenNumber: number): void {
    if (!this.isRenewable || tokenNumber !== this.tokenNumber) return;
    this.isUsable = false;
    if (!this.#isFetching) this.nextDeadlineMs = 0;
  }

  close(): void {
    if (this.#isFetching) this.#context.outputs.push({ kind: OutputKind.CANCEL });
    this.#isFetching = false;
    this.nextDeadlineMs = Infinity;
  }
}
