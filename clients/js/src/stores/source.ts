// A source is one subscription that all listeners with the same key share. It is open while it has a listener.

import type { Client } from "../client.js";

/** How long a source stays open without listeners. A component that is mounted again at once keeps its messages. */
const LINGER_MS = 250;

/** Reads until the signal is aborted, and passes each value to `emit`. It does not reject. */
export type Run<Value> = (emit: (value: Value) => void, signal: AbortSignal) => Promise<void>;

export class Source<Value> {
  /** The last value that was emitted. */
  latest: Value | undefined;
  /** Each listener has a box of its own, so that the same function can be added twice. */
  readonly #listeners = new Set<{ listener: (value: Value) => void }>();
  readonly #controller = new AbortController();
  readonly #remove: () => void;
  #lingering: ReturnType<typeof setTimeout> | undefined;

  constructor(run: Run<Value>, remove: () => void) {
    this.#remove = remove;
    // The first listener is added before anything is emitted.
    queueMicrotask(() => void run((value) => this.#emit(value), this.#controller.signal));
  }

  /** Returns the function that removes the listener. */
  add(listener: (value: Value) => void): () => void {
    const box = { listener };
    this.#listeners.add(box);
    clearTimeout(this.#lingering);
    return () => {
      if (!this.#listeners.delete(box) || this.#listeners.size > 0) return;
      this.#lingering = setTimeout(() => {
        this.#remove();
        this.#controller.abort();
      }, LINGER_MS);
    };
  }

  #emit(value: Value): void {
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

/** Returns the source with this key, and opens it with `run` if there is none. */
export function openSource<Value>(client: Client, key: string, run: Run<Value>): Source<Value> {
  const open = sources.get(client) ?? new Map<string, Source<any>>();
  sources.set(client, open);
  if (!open.has(key)) open.set(key, new Source(run, () => open.delete(key)));
  return open.get(key)!;
}
