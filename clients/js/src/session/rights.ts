// Rights of subscriptions: gets the tokens that they need, and lets a subscription wait for its token.
//
// A subscription with a token of its own goes through these steps on each connection:
//
//   call of the function ─► SUBSCRIPTION_TOKEN ─► SUBSCRIPTION_AUTHORIZED ─► SUBSCRIBE
//            ▲                       │                                          │
//            └── expired or revoked ─┴──────────────────────────────────────────┘
//
// Any other subscription that is refused for its rights waits for one new token of the connection, and is
// requested once more.

import type { Token } from "../config.js";
import { refused, SubscribeError } from "../errors.js";
import type { ClientFrame } from "../wire/client-frames.js";
import { ErrorCode, isMissingRight } from "../wire/codes.js";
import { FrameType } from "../wire/framing.js";
import type { Refusal } from "../wire/node-frames.js";
import { Backoff } from "./backoff.js";
import type { Context } from "./context.js";
import { Credentials } from "./credentials.js";
import type { Stream } from "./stream.js";
import type { Subscriptions } from "./subscriptions.js";

const NO_TOKEN = { code: ErrorCode.FORBIDDEN, detail: "The application has no token for this subscription." };

type Reason = Omit<Refusal, "outcome">;

/** What a node has refused or ended. */
enum Refused {
  TOKEN,
  SUBSCRIBE,
  /** It has ended a subscription that it had accepted. */
  SUBSCRIPTION,
}

interface OwnToken {
  stream: Stream;
  credentials: Credentials;
  /** Pauses while the function returns tokens that the node refuses. */
  backoff: Backoff;
  /** The token that was last sent on the current connection, and the number of its frame. */
  sent?: { tokenNumber: number; seq: number };
}

export class Rights {
  readonly #context: Context;
  readonly #subscriptions: Subscriptions;
  readonly #ofConnection: Credentials;
  /** By subscription. */
  readonly #tokens = new Map<number, OwnToken>();
  /** Subscriptions that wait for a new token of the connection, each with the reason that ends it if there is none. */
  readonly #awaitingRenewal = new Map<Stream, Reason>();

  constructor(context: Context, subscriptions: Subscriptions, ofConnection: Credentials) {
    this.#context = context;
    this.#subscriptions = subscriptions;
    this.#ofConnection = ofConnection;
  }

  get nextDeadlineMs(): number {
    return this.ownCredentials.reduce((atMs, { nextDeadlineMs }) => Math.min(atMs, nextDeadlineMs), Infinity);
  }

  /** Whether a token is about to arrive. Publishes wait for it, because they may need its rights. */
  get expectsToken(): boolean {
    return this.ownCredentials.some((it) => !it.isUsable && !it.isIdle && !it.failure);
  }

  /** The credentials of all subscriptions that have a token of their own. */
  get ownCredentials(): Credentials[] {
    return Array.from(this.#tokens.values(), ({ credentials }) => credentials);
  }

  /** Gives a subscription that has not been requested yet a token of its own. */
  add(stream: Stream, token: Token | undefined): void {
    if (token === undefined) return;
    const credentials = new Credentials(this.#context, token, this.#ofConnection.report, stream.id);
    this.#tokens.set(stream.id, { stream, credentials, backoff: new Backoff(this.#context) });
    this.#subscriptions.hold(stream);
  }

  /** Applies the results of the token functions, asks for the calls that are due, and drops unused tokens. */
  poll(nowMs: number): void {
    for (const { stream, credentials, sent } of this.#tokens.values()) {
      if (credentials.token === "") this.#fail(stream, NO_TOKEN);
      if (stream.isEnded) {
        credentials.close();
        this.#tokens.delete(stream.id);
        if (sent) this.#subscriptions.unsubscribe(stream.id);
      }
      credentials.poll(nowMs);
    }
    if (!this.#ofConnection.isIdle) return;
    for (const [stream, reason] of this.#awaitingRenewal) {
      if (this.#ofConnection.failure) this.#fail(stream, reason);
      else this.#subscriptions.release(stream);
    }
    this.#awaitingRenewal.clear();
  }

  /** The new connection needs all tokens again. */
  handleConnected(): void {
    for (const token of this.#tokens.values()) {
      token.sent = undefined;
      this.#subscriptions.hold(token.stream);
    }
  }

  /** The next token to send, which counts as sent in the frame `seq` from now on. */
  takeUnsent(seq: number): ClientFrame | undefined {
    for (const [subscription, own] of this.#tokens) {
      const { isUsable, token, tokenNumber } = own.credentials;
      if (!isUsable || own.sent?.tokenNumber === tokenNumber) continue;
      own.sent = { tokenNumber, seq };
      return { type: FrameType.SUBSCRIPTION_TOKEN, subscription, token: token! };
    }
  }

  handleAuthorized(subscription: number, validMs: number, nowMs: number): void {
    const own = this.#tokens.get(subscription);
    if (!own?.sent) return;
    own.credentials.handleAuthorized(own.sent.tokenNumber, validMs, nowMs);
    if (own.credentials.isUsable) this.#subscriptions.release(own.stream);
  }

  /** The node may refuse a SUBSCRIBE after it has acknowledged it, when it reaches a partition late. */
  handleRefusal(seq: number, isAcknowledged: boolean, reason: Reason, nowMs: number): void {
    const requested = this.#subscriptions.requestedBy(seq);
    const what = isAcknowledged ? Refused.SUBSCRIPTION : Refused.SUBSCRIBE;
    if (requested) return this.#retryOrFail(requested, what, reason, nowMs);
    for (const { stream, sent } of this.#tokens.values()) {
      if (sent?.seq === seq) this.#retryOrFail(stream, Refused.TOKEN, reason, nowMs);
    }
  }

  handleUnsubscribed(subscription: number, reason: Reason, nowMs: number): void {
    const stream = this.#subscriptions.streamOf(subscription);
    if (stream) this.#retryOrFail(stream, Refused.SUBSCRIPTION, reason, nowMs);
  }

  /** Lets a subscription wait for another token if that may help, and otherwise ends it. */
  #retryOrFail(stream: Stream, what: Refused, reason: Reason, nowMs: number): void {
    if (what !== Refused.TOKEN) this.#subscriptions.handleEndedByNode(stream);
    const isStale = reason.code === ErrorCode.TOKEN_EXPIRED || reason.code === ErrorCode.TOKEN_REVOKED;
    const isFirstRefusal =
      what === Refused.SUBSCRIBE && (isStale || isMissingRight(reason.code)) && !stream.hasRetried;
    stream.hasRetried ||= isFirstRefusal;
    const own = this.#tokens.get(stream.id);
    if (own?.credentials.isRenewable && (isStale || isFirstRefusal)) {
      if (what === Refused.SUBSCRIPTION) own.backoff.reset();
      own.credentials.isUsable = false;
      own.credentials.refreshBy(nowMs + own.backoff.nextMs());
    } else if (!own && isFirstRefusal && this.#ofConnection.isRenewable) {
      // Subscriptions share a call, unless it has begun already: the user may have got the right since.
      this.#ofConnection.refresh();
      this.#awaitingRenewal.set(stream, reason);
    } else {
      this.#fail(stream, reason);
    }
  }

  #fail(stream: Stream, reason: Reason): void {
    if (stream.isEnded) return;
    const refusal = { ...reason, outcome: "not_stored" } as const;
    stream.error = new SubscribeError(...refused(`subscription to "${stream.topic}"`, refusal));
    this.#subscriptions.stop(stream);
  }
}
