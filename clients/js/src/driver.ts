// Driver of a client: opens, writes and closes sockets, calls the token function and keeps one timer, as the
// session tells it.

import type { Settings, TokenFunction } from "./config.js";
import type { Session } from "./session.js";
import { type Output, OutputKind } from "./session/context.js";
import type { Socket, Transport } from "./transport.js";

/** How long a socket stays open after BYE. Closing it with unread input could make the node lose the BYE. */
const CLOSING_MS_MAX = 1000;

/** `setTimeout` fires at once for a longer delay. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** Outputs for the application. */
export type Notice = Exclude<Output, { connection: number } | { kind: OutputKind.FETCH | OutputKind.CANCEL }>;

type Timer = ReturnType<typeof setTimeout>;

export function nowMs(): number {
  return Math.floor(performance.now());
}

export class Driver {
  /** Resolves when the session and all its sockets are closed. */
  readonly finished: Promise<void>;
  readonly #session: Session;
  readonly #transport: Transport;
  readonly #token: Settings["token"];
  readonly #notify: (notice: Notice) => void;
  /** The current connection, a replacement, and those of the last second that are closing. */
  readonly #sockets = new Map<number, { socket: Socket; closing?: Timer }>();
  /** Aborts the last call of the token function. */
  #tokenCall: AbortController | undefined;
  #finish!: () => void;
  #isWoken = false;
  #timer: Timer | undefined;
  #timerAtMs = Infinity;

  constructor(
    session: Session,
    transport: Transport,
    token: Settings["token"],
    notify: (notice: Notice) => void,
  ) {
    this.#session = session;
    this.#transport = transport;
    this.#token = token;
    this.#notify = notify;
    this.finished = new Promise((resolve) => (this.#finish = resolve));
    this.wake();
  }

  /** Polls the session in a microtask, so that consecutive calls of the application share one write. */
  wake(): void {
    if (this.#isWoken) return;
    this.#isWoken = true;
    queueMicrotask(() => {
      this.#isWoken = false;
      this.#poll();
    });
  }

  #poll(): void {
    for (const output of this.#session.poll(nowMs())) {
      if (output.kind === OutputKind.DIAL) this.#dial(output.connection, output.server);
      else if (output.kind === OutputKind.SEND)
        this.#sockets.get(output.connection)?.socket.send(output.bytes);
      else if (output.kind === OutputKind.CLOSE) this.#close(output.connection);
      else if (output.kind === OutputKind.FETCH) void this.#fetchToken(this.#token as TokenFunction);
      else if (output.kind === OutputKind.CANCEL) this.#tokenCall?.abort();
      else this.#notify(output);
    }
    this.#setTimer(this.#session.nextDeadlineMs);
    if (this.#session.isClosed && this.#sockets.size === 0) this.#finish();
  }

  async #fetchToken(fetchToken: TokenFunction): Promise<void> {
    const { credentials } = this.#session;
    const { signal } = (this.#tokenCall = new AbortController());
    try {
      const token = await fetchToken(signal);
      if (!signal.aborted) credentials.handleToken(token, nowMs());
    } catch (error) {
      if (!signal.aborted) credentials.handleFailure(error, nowMs());
    }
    this.wake();
  }

  #dial(id: number, server: string): void {
    const session = this.#session;
    const close = (detail: string) => {
      clearTimeout(this.#sockets.get(id)?.closing);
      this.#sockets.delete(id);
      session.handleDisconnected(id, detail);
      this.wake();
    };
    const open = () => {
      session.handleConnected(id, nowMs());
      this.wake();
    };
    const data = (bytes: Uint8Array) => {
      session.handleBytes(id, bytes, nowMs());
      this.wake();
    };
    try {
      this.#sockets.set(id, { socket: this.#transport(server, { open, data, close }) });
    } catch (error) {
      close(String(error));
    }
  }

  #close(id: number): void {
    const entry = this.#sockets.get(id);
    if (!entry) return;
    entry.closing = setTimeout(() => {
      this.#sockets.delete(id);
      entry.socket.destroy();
      this.wake();
    }, CLOSING_MS_MAX);
    entry.socket.end();
  }

  /** Most frames postpone the deadline. An early timer only costs a poll, so it is left as it is. */
  #setTimer(atMs: number): void {
    if (atMs >= this.#timerAtMs && atMs < Infinity) return;
    clearTimeout(this.#timer);
    this.#timerAtMs = atMs;
    if (atMs === Infinity) return;
    const fire = () => {
      this.#timerAtMs = Infinity;
      this.wake();
    };
    this.#timer = setTimeout(fire, Math.min(Math.max(atMs - nowMs(), 0), TIMER_MS_MAX));
  }
}
