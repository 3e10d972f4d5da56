// Lets only one loop at a time read a subscription or a presence list.

const SECOND_LOOP =
  "another loop reads these events, so each would miss some; subscribe once for each loop, or use multibeam/stores";

export class Reader<Event> {
  readonly #events: AsyncGenerator<Event, undefined>;
  /** The newest iterator. */
  #current: object | undefined;
  #waiting = 0;

  constructor(events: AsyncGenerator<Event, undefined>) {
    this.#events = events;
  }

  /**
   * Continues where the previous iterator has stopped. Throws a `TypeError` if that one is waiting for an event.
   * Otherwise that one throws if it is used again.
   */
  iterator(): AsyncIterableIterator<Event, undefined> {
    if (this.#waiting) throw new TypeError(SECOND_LOOP);
    const iterator: AsyncIterableIterator<Event, undefined> = {
      next: async () => {
        if (this.#current !== iterator) throw new TypeError(SECOND_LOOP);
        this.#waiting++;
        try {
          return await this.#events.next();
        } finally {
          this.#waiting--;
        }
      },
      return: () => this.#events.return(undefined),
      [Symbol.asyncIterator]: () => iterator,
    };
    return (this.#current = iterator);
  }
}
