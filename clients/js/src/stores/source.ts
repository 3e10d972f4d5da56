// A source is one subscription that all listeners with the same key share. It is open while it has a listener.

import type { Client } from "../client.js";

/** How long a source stays open without listeners. A component that is mounted again at once keeps its messages. */
const LINGER_MS = 250;

/** Reads until the signal is aborted, and passes each value to `emit`. It does not reject. */
export type Run<Value> = (emit: (value: Value) => void, signal: AbortSignal) => Promise<void>;

/** Gets `undefined` when the source starts afresh. */
type Listener<Value> = (value: Value | undefined) => void;

export class Source<Value> {
  /** The last value that was emitted. */
  latest: Value | undefined;
  /** Each listener has a box of its own, so that the same function can be added twice. */
  readonly #listeners = new Set<{ listener: Listener<Value> }>();
  readonly #run: Run<Value>;
  readonly #remove: () => void;
  /** Unset once the subscription has ended. */
  #running: AbortController | undefined;
  #lingering: ReturnType<typeof setTimeout> | undefined;

  constructor(run: Run<Value>, remove: () => void) {
    this.#run = run;
    this.#remove = remove;
  }

  /** Subscribes, unless the subscription is running. One that was refused may succeed with other rights. */
  start(): void {
    if (this.#running) return;
    const { signal } = (this.#running = new AbortController());
    if (this.latest !== undefined) this.#emit(undefined);
    // The first listener is added before anything is emitted.
    queueMicrotask(async () => {
      await this.#run((value) => signal.aborted || this.#emit(value), signal);
      if (!signal.aborted) this.#running = undefined;
    });
  }

  stop(): void {
    this.#running?.abort();
    this.#running = undefined;
  }

  /** Returns the function that removes the listener. */
  add(listener: Listener<Value>): () => void {
    const box = { listener };
    this.#listeners.add(box);
    clearTimeout(this.#lingering);
    return () => {
      if (!this.#listeners.delete(box) || this.#listeners.size > 0) return;
      this.#lingering = setTimeout(() => {
        this.#remove();
        this.stop();
      }, LINGER_MS);
    };
  }

  #emit(value: Value | undefined): void {
    this.latest = value;
    for (const { listener } of this.#listeners) {
      try {
        listener(value);
      } catch (error) {
        // It is reported as uncaught, and the other listeners go on.
        queueMicrotask(() => {
          throw error;
        });
      }
    }
  }
}

const sources = new WeakMap<Client, Map<string, Source<any>>>();

export function findSource<Value>(client: Client, key: string): Source<Value> | undefined {
  return sources.get(client)?.get(key);
}

/** Returns the source with this key, which is running. If there is none, it is opened with `run`. */
export function openSource<Value>(client: Client, key: string, run: Run<Value>): Source<Value> {
  const open = sources.get(client) ?? watch(client);
  const source = open.get(key) ?? new Source(run, () => open.delete(key));
  open.set(key, source);
  source.start();
  return source;
}

/** Returns the sources of a new client. They try again after a new token, and start afresh for another user. */
function watch(client: Client): Map<string, Source<any>> {
  const open = new Map<string, Source<any>>();
  sources.set(client, open);
  client.addEventListener("refresh", () => open.forEach((source) => source.start()));
  client.addEventListener("user", () => {
    for (const source of open.values()) {
      source.stop();
      source.start();
    }
  });
  return open;
}
