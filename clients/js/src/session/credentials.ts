// Credentials of a connection or a subscription: the newest token, and when to ask the application for the next one.
//
// The lifetime of a token is known only from AUTHORIZED.

import { isToken, type Token, TOKEN_RULE } from "../config.js";
import { ConnectionError } from "../errors.js";
import { Backoff } from "./backoff.js";
import { type Context, OutputKind } from "./context.js";

/**
 * Shortest time between AUTHORIZED and the renewal. A function that returns the same token again would otherwise
 * be called ever faster towards the end of that token.
 */
const RENEWAL_MS_MIN = 1000;

/** A token that was fetched longer ago may have expired, if its lifetime is very short. */
const FRESH_MS = 3000;

export class Credentials {
  token: string | undefined;
  /** Counts the tokens, so that a connection can tell whether it has sent the newest. */
  tokenNumber = 0;
  /** Counts how often the application has asked for a token, including the first. The user may be another one each time. */
  lastRefresh = 0;
  /** The refresh that produced the present token. */
  tokenRefresh = 0;
  /** Whether the token may be presented to a node, as of the last `poll`. */
  isUsable = true;
  /** Whether the application can supply another token. */
  readonly isRenewable: boolean;
  /** When to call the function, or to give up the running call. It is 0 if a call was asked for. */
  nextDeadlineMs = Infinity;
  /** Why the last call has failed, if it has. */
  failure: ConnectionError | undefined;
  /** Whether the call that `refresh` has asked for has not ended yet. The retries after a failure do not count. */
  isRefreshing = false;
  /** Gets each new token, the refreshes that produced the previous one and this one, and whether a call has failed in between. */
  onToken?: (token: string, previous: number, current: number, hadFailed: boolean) => void;
  readonly #context: Context;
  readonly #backoff: Backoff;
  #isFetching = false;
  /** The value of `lastRefresh` when the last call began. */
  #callRefresh = 0;
  /** The rights may have changed since the running call began, so another call follows it. */
  #isCallOutdated = false;
  /** When the last call began. */
  #calledMs = 0;
  /** When the present token arrived. */
  #fetchedMs = 0;
  /** The token is unusable only because of `demandFresh`. */
  #isSetAside = false;
  #usableUntilMs = Infinity;

  /** `report` gets the failures of the function. The credentials of the connection have no `subscription`. */
  constructor(
    context: Context,
    readonly supplied: Token | undefined,
    readonly report: (error: ConnectionError) => void,
    readonly subscription?: number,
  ) {
    this.#context = context;
    this.#backoff = new Backoff(context);
    this.isRenewable = typeof supplied === "function";
    this.lastRefresh = +this.isRenewable;
    if (typeof supplied === "string") this.token = supplied;
    this.handleRefused(this.tokenNumber);
  }

  /** Whether no call is running or was asked for. One may be scheduled for later. */
  get isIdle(): boolean {
    return !this.#isFetching && this.nextDeadlineMs > 0;
  }

  /** Asks for a new token now. The present one stays in use meanwhile. */
  refresh(): void {
    this.isRefreshing = this.isRenewable;
    this.#isCallOutdated = this.#isFetching;
    this.refreshBy(0);
  }

  /** Asks for a new token as soon as the last call is a second old. */
  refreshSoon(): void {
    this.refreshBy(this.#calledMs + RENEWAL_MS_MIN);
  }

  /** Asks for a new token by this time, unless a call is running. */
  refreshBy(atMs: number): void {
    if (this.isRenewable && !this.#isFetching) this.nextDeadlineMs = Math.min(this.nextDeadlineMs, atMs);
  }

  /** Ends the pause after a failed call. */
  retryNow(): void {
    this.#backoff.reset();
    if (this.failure) this.refreshBy(0);
  }

  /** Asks for a call that is due, or ends one that takes too long. */
  poll(nowMs: number): void {
    const { config, outputs } = this.#context;
    this.isUsable &&= nowMs < this.#usableUntilMs;
    if (nowMs < this.nextDeadlineMs) return;
    if (this.#isFetching) {
      outputs.push({ kind: OutputKind.CANCEL, credentials: this });
      return this.handleFailure(`no result within ${config.tokenTimeoutMs} ms`, nowMs);
    }
    outputs.push({ kind: OutputKind.FETCH, credentials: this });
    this.#isFetching = true;
    this.#callRefresh = this.lastRefresh;
    this.#isCallOutdated = false;
    this.#calledMs = nowMs;
    this.nextDeadlineMs = nowMs + config.tokenTimeoutMs;
  }

  /** The running call has returned. */
  handleToken(token: unknown, nowMs: number): void {
    if (!this.#isFetching) return;
    if (!isToken(token)) return this.handleFailure(TOKEN_RULE, nowMs);
    this.token = token;
    this.tokenNumber++;
    this.#fetchedMs = nowMs;
    this.onToken?.(token, this.tokenRefresh, this.#callRefresh, !!this.failure);
    this.tokenRefresh = this.#callRefresh;
    this.isUsable = true;
    this.#isSetAside = false;
    this.#isFetching = false;
    this.isRefreshing &&= this.#isCallOutdated;
    this.failure = undefined;
    this.#usableUntilMs = Infinity;
    this.nextDeadlineMs = this.#isCallOutdated ? 0 : Infinity;
    this.#backoff.reset();
    this.#context.outputs.push({ kind: OutputKind.FETCHED });
  }

  /** The running call has failed. The previous token stays in use. */
  handleFailure(cause: unknown, nowMs: number): void {
    if (!this.#isFetching) return;
    this.#isFetching = false;
    this.isRefreshing = false;
    this.isUsable ||= this.#isSetAside;
    this.#isSetAside = false;
    this.nextDeadlineMs = nowMs + this.#backoff.nextMs();
    this.failure = new ConnectionError("token", `token function failed: ${cause}`, { cause });
    this.report(this.failure);
  }

  /** A node has accepted this token. Schedules the renewal. */
  handleAuthorized(tokenNumber: number, validMs: number, nowMs: number): void {
    if (!this.isRenewable || tokenNumber !== this.tokenNumber) return;
    this.#usableUntilMs = nowMs + validMs;
    // A token that another node has refused is replaced as already scheduled.
    if (!this.isIdle || !this.isUsable) return;
    const renewalMs = this.#context.between(Math.floor(0.6 * validMs), 0.8 * validMs);
    // Publishes may be waiting for an earlier call, such as the retry of one that has failed.
    this.refreshBy(nowMs + Math.max(renewalMs, RENEWAL_MS_MIN));
  }

  /** A node has refused this token. */
  handleRefused(tokenNumber: number): void {
    if (!this.isRenewable || tokenNumber !== this.tokenNumber) return;
    this.isUsable = false;
    this.refreshBy(0);
  }

  /** Sets a token aside if it is not fresh, and asks for another one. It is used again if that call fails. */
  demandFresh(nowMs: number): void {
    if (!this.isUsable || this.failure || nowMs <= this.#fetchedMs + FRESH_MS) return;
    this.handleRefused(this.tokenNumber);
    this.#isSetAside = true;
  }

  close(): void {
    if (this.#isFetching) this.#context.outputs.push({ kind: OutputKind.CANCEL, credentials: this });
    this.#isFetching = false;
    this.nextDeadlineMs = Infinity;
  }
}
