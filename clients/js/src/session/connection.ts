// One connection to a node, from dialling to its end: handshake, received frames, what to send when, timers.
//
// A connection that has to end only sets `ending`; the session closes it. The replacement connection of a
// redirect sends only HELLO, and processes no frame after WELCOME, until the session has activated it.

import { WINDOW_UNIT_LOG2 } from "../config.js";
import { ConnectionError } from "../errors.js";
import { concat, truncate } from "../wire/bytes.js";
import { type ClientFrame, encodePayload } from "../wire/client-frames.js";
import {
  CloseCode,
  Feature,
  GoAwayReason,
  isMissingRight,
  isTokenRefusal,
  Violation,
} from "../wire/codes.js";
import { creditOf, Decoder, encodeFrame, FrameType, type Header, nextSeq } from "../wire/framing.js";
import {
  DETAIL_BYTES_MAX,
  EARLY_CREDIT_BYTES,
  MESSAGE_BYTES_MAX,
  PARTS_MAX,
  PAYLOAD_BYTES_MAX,
  PIECE_BYTES,
  REQUESTS_IN_FLIGHT_MAX,
} from "../wire/limits.js";
import type { Delivery, GoAway, NodeFrame, ReceiptRange, Reject, Welcome } from "../wire/node-frames.js";
import { decodePayload } from "../wire/node-frames.js";
import { Position } from "../wire/position.js";
import { type Context, OutputKind } from "./context.js";
import type { Credentials } from "./credentials.js";
import { Deliveries } from "./deliveries.js";
import type { Publish, Publishes } from "./publishes.js";
import { Requests } from "./requests.js";
import type { Rights } from "./rights.js";
import { PROBE_MS, Silence } from "./silence.js";
import type { Subscriptions } from "./subscriptions.js";
import type { TokenTopics } from "./token-topics.js";
import type { User } from "./user.js";

const FEATURES = Feature.receipts | Feature.compact | Feature.nodes | Feature.ranges;

/** Heartbeat intervals without input after which the connection to a silent node is closed in any case. */
const SILENT_INTERVALS_MAX = 3;

/** Shortest accepted heartbeat interval, so that a node can't make a client busy. */
const HEARTBEAT_INTERVAL_MS_MIN = 20;

/** Upper limit for the time after which a connection counts as stable and resets the backoff. */
const STABLE_MS_MAX = 10_000;

/** Longest accepted retry-after time in a REJECT. A longer one is probably an error that would keep clients away. */
const RETRY_AFTER_MS_MAX = 3_600_000;

/** When and where to connect next, as a node has asked. It takes precedence over the backoff. */
export interface Hint {
  /** Servers to try first, in this order. */
  addresses: string[];
  /** Pause before the next attempt. Unset: none after a stable connection, otherwise the backoff. */
  retryAfterMs?: number;
  /** Set by a REJECT: pause before an attempt with any other server. */
  othersAfterMs?: number;
}

export interface Ending {
  error: ConnectionError;
  /** Close code to send to the node, if any. */
  bye?: number;
  hint?: Hint;
}

/** The parts of a session that outlive its connections. */
export interface SessionState {
  context: Context;
  publishes: Publishes;
  subscriptions: Subscriptions;
  credentials: Credentials;
  user: User;
  rights: Rights;
  tokenTopics: TokenTopics;
}

export class Connection {
  isOpen = false;
  welcome: Welcome | undefined;
  ending: Ending | undefined;
  /** The newest GOAWAY, until the session takes it. */
  goAway: GoAway | undefined;
  /** Whether the node said that it is cut off from its cluster. */
  isIsolated = false;
  /** The user for whom HELLO was sent. A node keeps one user for each connection. */
  login: number | undefined;
  readonly silence: Silence;
  readonly #context: Context;
  readonly #session: SessionState;
  readonly #decoder = new Decoder();
  readonly #requests = new Requests();
  readonly #deliveries: Deliveries;
  /** Encoded frames of the present poll. The limits of `Requests` bound them. */
  readonly #output: Uint8Array[] = [];
  /** Whether this connection carries the subscriptions and publishes. */
  #isActive = false;
  #offered = FEATURES;
  /** Number of the token in HELLO or in the last TOKEN. */
  #tokenSent = 0;
  /** HELLO asked for new system messages only. */
  #beginsSystem = false;
  /** Requests sent before WELCOME, with their headers. */
  #earlyBytes = 0;
  /** A publish that did not fit into the send window. Saves encoding it again until it fits. */
  #blocked: { publish: Publish; credit: number } | undefined;
  /** The pieces of the body of the next delivery, and their length. */
  #pieces: Uint8Array[] = [];
  #piecesBytes = 0;
  #intervalMs = 0;
  /** When dialling or the handshake has taken too long. */
  #timeoutAtMs: number;
  readonly #dialedAtMs: number;
  /** How long it took to open the connection. */
  dialMs = 0;
  #heartbeatAtMs = Infinity;
  #stableAtMs = Infinity;

  constructor(
    readonly id: number,
    readonly server: string,
    state: SessionState,
    /** Whether this is the first attempt after a REJECT. */
    readonly isReturning: boolean,
    nowMs: number,
  ) {
    this.#context = state.context;
    this.#session = state;
    this.#deliveries = new Deliveries(state.context);
    this.silence = new Silence(state.context, nowMs);
    this.#dialedAtMs = nowMs;
    this.#timeoutAtMs = nowMs + state.context.config.connectTimeoutMs;
    this.#context.outputs.push({ kind: OutputKind.DIAL, connection: id, server });
  }

  get nextDeadlineMs(): number {
    return Math.min(
      this.#expiresAtMs,
      this.#pingAtMs,
      this.silence.nextDeadlineMs,
      this.#deliveries.ackDueMs,
      this.#deliveries.overdueAtMs,
    );
  }

  /** When the node has taken too long to answer a request. */
  get lateAtMs(): number {
    return this.welcome ? this.#requests.waitsSinceMs + this.#context.config.answerTimeoutMs : Infinity;
  }

  /** Whether another node has begun the system messages since HELLO, which asked for new ones only. */
  get missesSystem(): boolean {
    return this.#beginsSystem && !!this.#session.subscriptions.system.received;
  }

  isStable(nowMs: number): boolean {
    return nowMs >= this.#stableAtMs;
  }

  /** Makes this the current connection. Subscriptions and unanswered publishes are sent again. */
  activate(): void {
    this.#isActive = true;
    this.#session.publishes.handleConnected();
    this.#session.subscriptions.handleConnected();
    this.#session.rights.handleConnected();
  }

  /** The network may have changed, so the node has little time to answer a PING or to accept the connection. */
  probe(nowMs: number): void {
    if (this.welcome) this.silence.probe(nowMs);
    else this.limitDial(nowMs + PROBE_MS);
  }

  /** The node has to accept the connection by then. */
  limitDial(untilMs: number): void {
    if (!this.isOpen) this.#timeoutAtMs = Math.min(this.#timeoutAtMs, untilMs);
  }

  /** An error whose subject is the server. */
  error(kind: ConnectionError["kind"], fact: string, details?: { number: number; retryable?: boolean }) {
    return new ConnectionError(kind, `${this.server} ${fact}`, details);
  }

  silentError(nowMs: number): ConnectionError {
    return this.error("silent", `sent nothing for ${nowMs - this.silence.receivedMs} ms`);
  }

  /** Ends the connection, unless it is ending already. */
  end(error: ConnectionError, bye?: number, hint?: Hint): void {
    this.ending ??= { error, bye, hint };
  }

  handleConnected(nowMs: number): void {
    const { config, producer } = this.#context;
    this.isOpen = true;
    this.dialMs = nowMs - this.#dialedAtMs;
    this.#timeoutAtMs = nowMs + config.handshakeTimeoutMs;
    const system = config.systemMessages
      ? (this.#session.subscriptions.system.received?.position ?? "new")
      : "none";
    this.#beginsSystem = system === "new";
    this.#deliveries.update(nowMs);
    const { agent } = config;
    const { token, tokenNumber } = this.#session.credentials;
    if (token !== undefined) this.#offered |= Feature.token;
    this.#tokenSent = tokenNumber;
    this.login = this.#session.user.login;
    const features = this.isReturning ? this.#offered | Feature.returning : this.#offered;
    this.#put(
      { type: FrameType.HELLO, features, unitLog2: WINDOW_UNIT_LOG2, producer, agent, system, token },
      nowMs,
    );
  }

  handleDisconnected(detail: string): void {
    if (this.isOpen) this.end(this.error("lost", `is disconnected: ${detail}`));
    else this.end(this.error("unreachable", `is unreachable: ${detail}; is a node listening there?`));
    this.isOpen = false;
  }

  handleBytes(bytes: Uint8Array, nowMs: number): void {
    if (this.ending) return;
    if (bytes.length > 0) this.silence.handleBytes(nowMs);
    this.#decoder.push(bytes);
    try {
      while (!this.ending && (this.#isActive || !this.welcome)) {
        const next = this.#decoder.next();
        if (!next) return;
        this.#handleFrame(next.header, next.payload, nowMs);
      }
    } catch (error) {
      if (!(error instanceof Violation)) throw error;
      const number = error.closeCode;
      const fact = `violated the protocol: ${error.message} (code ${number})`;
      this.end(this.error("protocol", fact, { number }), number);
    }
  }

  handleTimeout(nowMs: number): void {
    this.silence.handleTimeout(nowMs);
    if (nowMs < this.#expiresAtMs) return;
    if (this.welcome) {
      this.end(this.silentError(nowMs), CloseCode.HEARTBEAT_TIMEOUT);
    } else if (this.isOpen) {
      this.end(
        this.error(
          "handshake_timeout",
          "accepted the connection but did not answer in time; is this the client port of a node?",
        ),
      );
    } else {
      this.end(this.error("connect_timeout", "did not accept the connection in time"));
    }
  }

  /** Outputs everything that is due. */
  poll(nowMs: number): void {
    if (this.#isActive) {
      this.#deliveries.update(nowMs);
      this.#putToken(nowMs);
      this.#putSubscriptions(nowMs);
      // An UNSUBSCRIBE may have released the discarded frames of a group.
      this.#deliveries.update(nowMs);
      if (this.welcome) {
        this.#session.user.handleWelcome(this.welcome.user);
        this.#putSubscriptionTokens(nowMs);
        if (!this.#session.rights.expectsToken) this.#putPublishes(this.welcome.generation, nowMs);
        this.#deliveries.ackOverdue(nowMs);
        if (nowMs >= this.#pingAtMs) {
          this.#put({ type: FrameType.PING }, nowMs);
          this.silence.pingSent(this.#intervalMs, nowMs);
        } else if (nowMs >= this.#deliveries.ackDueMs) this.#put({ type: FrameType.ACK }, nowMs);
        else if (this.#deliveries.isWindowUpdateDue) this.#put({ type: FrameType.WINDOW_UPDATE }, nowMs);
      }
    }
    this.#flush();
  }

  /** Outputs the BYE of the ending, if it has one, and closes the connection. */
  close(nowMs: number): void {
    if (this.isOpen && this.ending?.bye !== undefined) {
      this.#deliveries.update(nowMs);
      const detail = truncate(this.ending.error.message, DETAIL_BYTES_MAX);
      this.#put({ type: FrameType.BYE, code: this.ending.bye, detail }, nowMs);
      this.#flush();
    }
    if (this.#isActive) this.#session.subscriptions.handleDisconnected();
    this.#context.outputs.push({ kind: OutputKind.CLOSE, connection: this.id });
  }

  get #expiresAtMs(): number {
    if (!this.welcome) return this.#timeoutAtMs;
    const { isSilent, receivedMs } = this.silence;
    return isSilent ? receivedMs + SILENT_INTERVALS_MAX * this.#intervalMs : Infinity;
  }

  /** When to send a PING: as the heartbeat of this side, or because the node is quiet. */
  get #pingAtMs(): number {
    if (!this.welcome) return Infinity;
    return Math.min(
      this.#heartbeatAtMs,
      this.silence.pingAtMs(this.#intervalMs, this.#requests.waitsSinceMs),
    );
  }

  #handleFrame(header: Header, payload: Uint8Array, nowMs: number): void {
    const frame = decodePayload(header.type, payload);
    if (frame.type === FrameType.BYE) {
      if (isTokenRefusal(frame.code)) this.#session.credentials.handleRefused(this.#tokenSent);
      return this.end(this.#closedByNode("bye", frame));
    }
    const isHandshake = frame.type === FrameType.WELCOME || frame.type === FrameType.REJECT;
    if (isHandshake && this.welcome) throw new Violation(CloseCode.HELLO_TWICE, "second answer to HELLO");
    if (!isHandshake && !this.welcome) throw new Violation(CloseCode.HELLO_EXPECTED, "frame before WELCOME");
    if (frame.type === FrameType.REJECT) return this.#handleReject(frame);
    const expected = nextSeq(this.#deliveries.last, frame.type);
    if (header.seq !== expected) {
      throw new Violation(
        CloseCode.SEQ_BROKEN,
        `sequence number ${header.seq} received, expected ${expected}`,
      );
    }
    // The acknowledgement in the same header may cover the answered request, and would end it as stored.
    this.#handleAnswer(frame, nowMs);
    for (const publish of this.#requests.handleAck(header.ack, nowMs))
      this.#session.publishes.handleAck(publish);
    if (frame.type === FrameType.WELCOME) this.#handleWelcome(frame, nowMs);
    const { unitLog2, generation } = this.welcome!;
    this.#requests.windowBytes = header.window << unitLog2;

    if (frame.type === FrameType.DATA || frame.type === FrameType.GAP || frame.type === FrameType.PROGRESS) {
      const credit = frame.type === FrameType.DATA ? creditOf(payload) + this.#joinPieces(frame) : 0;
      this.#session.subscriptions.handleFrame(frame, (group) =>
        this.#deliveries.receive(credit, group, nowMs),
      );
    } else if (frame.type === FrameType.BODY) {
      this.#pieces.push(frame.piece);
      this.#piecesBytes += frame.piece.length;
      if (this.#piecesBytes > MESSAGE_BYTES_MAX)
        throw new Violation(CloseCode.FRAME_TOO_LONG, "message is too long");
      this.#requests.restartWait(nowMs);
    } else if (frame.type === FrameType.HEARTBEAT) {
      this.#deliveries.awaited = this.#deliveries.last;
      // The node answers each piece of a body in this way.
      if (this.#requests.isFirstLarge) this.#requests.restartWait(nowMs);
    } else if (frame.type === FrameType.PARTS) {
      this.#session.subscriptions.handleParts(frame.parts);
    } else if (frame.type === FrameType.SUBSCRIBED) {
      this.#session.subscriptions.handleSubscribed(frame, generation, this.#has(Feature.ranges));
    } else if (frame.type === FrameType.AUTHORIZED) {
      if (!this.#has(Feature.token))
        throw new Violation(CloseCode.FEATURE_MISSING, "AUTHORIZED without a token");
      this.#session.credentials.handleAuthorized(this.#tokenSent, frame.validMs, nowMs);
      this.#session.tokenTopics.handleAuthorized(frame.topics);
    } else if (frame.type === FrameType.SUBSCRIPTION_AUTHORIZED) {
      this.#session.rights.handleAuthorized(frame.subscription, frame.validMs, nowMs);
    } else if (frame.type === FrameType.UNSUBSCRIBED) {
      this.#session.rights.handleUnsubscribed(frame.subscription, frame, nowMs);
    } else if (frame.type === FrameType.GOAWAY) {
      if (frame.reason === GoAwayReason.ISOLATED) this.isIsolated = true;
      if (frame.reason === GoAwayReason.WITHDRAWN) this.isIsolated = false;
      this.goAway = frame;
    }
  }

  /** Gives a delivery the body that has come before it in BODY frames, if any. Returns the length of that body. */
  #joinPieces(delivery: Delivery): number {
    const bytes = this.#piecesBytes;
    if (bytes === 0) return 0;
    if (delivery.body.length > 0)
      throw new Violation(CloseCode.BAD_PAYLOAD, "DATA has a body after BODY frames");
    delivery.body = concat(this.#pieces.splice(0));
    this.#piecesBytes = 0;
    return bytes;
  }

  #handleWelcome(welcome: Welcome, nowMs: number): void {
    // A cookie or a certificate may have taken the place of a token.
    if (welcome.features & ~(this.#offered | Feature.token)) {
      throw new Violation(CloseCode.FEATURE_MISSING, "WELCOME has features that HELLO did not offer");
    }
    this.welcome = welcome;
    this.#context.others = welcome.addresses;
    this.#requests.countMax = Math.min(Math.max(welcome.requestsMax, 1), REQUESTS_IN_FLIGHT_MAX);
    this.#deliveries.handleWelcome(1 << welcome.unitLog2);
    this.#decoder.isCompact = this.#has(Feature.compact);
    this.#intervalMs = Math.max(welcome.heartbeatMs, HEARTBEAT_INTERVAL_MS_MIN);
    this.#stableAtMs = nowMs + Math.min(2 * this.#intervalMs, STABLE_MS_MAX);
    this.#postponeHeartbeat(nowMs);
  }

  /** Whether the feature was negotiated. */
  #has(feature: bigint): boolean {
    return !!(this.welcome && this.welcome.features & feature);
  }

  #handleAnswer(frame: NodeFrame, nowMs: number): void {
    if (frame.type === FrameType.ERROR) {
      const publish = this.#requests.publishOf(frame.refSeq);
      const isAcknowledged = ((this.#requests.acked - frame.refSeq) | 0) >= 0;
      if (!publish) return this.#session.rights.handleRefusal(frame.refSeq, isAcknowledged, frame, nowMs);
      // The message is not repeated, because later ones may have been stored. The next one gets the new rights.
      if (isMissingRight(frame.code)) this.#session.credentials.refreshSoon();
      this.#session.publishes.handleRefusal(publish, frame);
    } else if (frame.type === FrameType.RESULTS) {
      const publish = this.#requests.publishOf(frame.refSeq);
      if (publish) this.#session.publishes.handleResults(publish, frame.results);
    } else if (frame.type === FrameType.RECEIPTS && this.#has(Feature.receipts)) {
      for (const range of frame.receipts) this.#handleReceipts(range);
    }
  }

  #handleReceipts({ seq, count, partition, position: first, replicas }: ReceiptRange): void {
    if (count > REQUESTS_IN_FLIGHT_MAX)
      throw new Violation(CloseCode.ACK_INVALID, `receipt for ${count} frames`);
    for (let step = 0; step < count; step++) {
      const publish = this.#requests.publishOf((seq + step) >>> 0);
      const position = new Position(first.generation, first.offset + BigInt(step));
      if (publish) this.#session.publishes.handleReceipt(publish, { partition, position, replicas });
    }
  }

  #handleReject(reject: Reject): void {
    const delayMs = Math.min(reject.retryAfterMs, RETRY_AFTER_MS_MAX);
    const hint: Hint = { addresses: reject.addresses, othersAfterMs: delayMs };
    if (hint.addresses.length === 0 && delayMs > 0) {
      // The retry-after time is a reservation at this node.
      hint.addresses = [this.server];
      hint.retryAfterMs = delayMs;
    }
    this.end(this.#closedByNode("rejected", reject), undefined, hint);
  }

  #closedByNode(
    kind: "bye" | "rejected",
    { code, detail }: { code: number; detail: string },
  ): ConnectionError {
    // The classes malformed (1xx) and incompatible (2xx) need another client or another node version,
    // and the class token needs another token.
    const retryable = (code < 100 || code >= 300) && !isTokenRefusal(code);
    return this.error(kind, `closed the connection with ${CloseCode[code] ?? code}: ${detail}`, {
      number: code,
      retryable,
    });
  }

  #putToken(nowMs: number): void {
    const { token, tokenNumber } = this.#session.credentials;
    if (tokenNumber === this.#tokenSent || !this.#has(Feature.token)) return;
    this.#tokenSent = tokenNumber;
    this.#put({ type: FrameType.TOKEN, token: token! }, nowMs);
  }

  #putSubscriptions(nowMs: number): void {
    for (let frame; this.#requests.hasCapacity && (frame = this.#session.subscriptions.front());) {
      // Cursors that do not fit into the SUBSCRIBE go ahead of it.
      const start = frame.type === FrameType.SUBSCRIBE && frame.start;
      const cursors = typeof start === "object" && "replay" in start ? start.cursors : start;
      while (Array.isArray(cursors) && cursors.length > PARTS_MAX) {
        if (!this.welcome) return;
        this.#put({ type: FrameType.CURSORS, cursors: cursors.splice(0, PARTS_MAX) }, nowMs);
      }
      const payload = encodePayload(frame);
      if (!this.welcome) {
        if (this.#earlyBytes > 0 && this.#earlyBytes + creditOf(payload) > EARLY_CREDIT_BYTES) return;
        this.#earlyBytes += creditOf(payload);
      }
      this.#requests.add(nowMs);
      this.#putPayload(frame.type, payload, nowMs);
      this.#session.subscriptions.frontSent(frame, this.#requests.last);
    }
  }

  #putSubscriptionTokens(nowMs: number): void {
    const requests = this.#requests;
    for (
      let frame;
      requests.hasCapacity && (frame = this.#session.rights.takeUnsent((requests.last + 1) >>> 0));
    ) {
      requests.add(nowMs);
      this.#put(frame, nowMs);
    }
  }

  #putPublishes(generation: bigint, nowMs: number): void {
    const { tokenRefresh } = this.#session.credentials;
    for (
      let publish;
      this.#requests.hasCapacity && (publish = this.#session.publishes.front(tokenRefresh));
    ) {
      if (this.#blocked?.publish === publish && !this.#requests.fits(this.#blocked.credit)) return;
      const frame = this.#session.publishes.frameOf(publish, nowMs);
      let payload = encodePayload(frame);
      const credit = creditOf(payload);
      this.#blocked = this.#requests.fits(credit) ? undefined : { publish, credit };
      if (this.#blocked) return;
      if (payload.length > PAYLOAD_BYTES_MAX) {
        for (let at = 0; at < frame.body.length; at += PIECE_BYTES)
          this.#putPayload(FrameType.BODY, frame.body.subarray(at, at + PIECE_BYTES), nowMs);
        payload = payload.subarray(0, -frame.body.length);
      }
      this.#requests.add(nowMs, publish, credit);
      this.#putPayload(FrameType.DATA, payload, nowMs);
      this.#session.publishes.frontSent(publish, generation);
    }
  }

  #put(frame: ClientFrame, nowMs: number): void {
    this.#putPayload(frame.type, encodePayload(frame), nowMs);
  }

  /** A sequenced frame must already have its number. */
  #putPayload(type: FrameType, payload: Uint8Array, nowMs: number): void {
    const { acked: ack, window } = this.#deliveries;
    this.#output.push(encodeFrame({ type, seq: this.#requests.last, ack, window }, payload));
    this.#deliveries.headerSent();
    if (this.welcome) this.#postponeHeartbeat(nowMs);
  }

  #postponeHeartbeat(nowMs: number): void {
    this.#heartbeatAtMs = nowMs + this.#intervalMs - this.#context.between(0, this.#intervalMs / 4);
  }

  #flush(): void {
    if (this.#output.length === 0) return;
    this.#context.outputs.push({
      kind: OutputKind.SEND,
      connection: this.id,
      bytes: concat(this.#output.splice(0)),
    });
  }
}
