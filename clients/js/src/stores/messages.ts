// The loop of `messagesStore`: reads a subscription, and pages of history when they are needed.

import type { Client, HistoryOptions } from "../client.js";
import { SubscribeError } from "../errors.js";
import type { GapEvent, HistoryPage, StoredMessage } from "../events.js";
import { invalidSubscription } from "../session/subscriptions.js";
import type { MessagesOptions } from "../stores.js";
import type { Subscription } from "../subscription.js";
import { RECENT_MAX } from "../wire/limits.js";
import { hasWildcard } from "../wire/topic.js";
import { isPurge } from "./bodies.js";
import { batched, type DataOf, pauseBeforeRetry, type Reporter, type Snapshot } from "./snapshots.js";
import type { Run } from "./source.js";
import { Timeline } from "./timeline.js";

/** Bounds the memory of a page that stays open: the messages of a store without a limit, or since `loadOlder`. */
const MESSAGES_KEPT = 10_000;

/** The latest messages of a topic or filter. */
export interface Messages extends Snapshot {
  /**
   * The oldest comes first. A purge removes the messages of its topic, and the empty messages that stand for a purge
   * or for the deletion of a last value are left out. `json()` returns `{}` if a body is not JSON.
   */
  readonly messages: readonly StoredMessage[];
  /** The cursor after the newest message. Save it to remember what the user has seen; see `messagesAfter`. */
  readonly cursor: string | undefined;
  /** Whether some messages are missing and can't be loaded. With `after`, a purge counts as such a gap. */
  readonly hasGap: boolean;
  /** Whether `loadOlder` may find more messages. */
  readonly hasOlder: boolean;
  /** Whether any messages are missing, because of a gap or because there are more than `limit`. */
  readonly isIncomplete: boolean;
  /** Whether a call of `loadOlder` is in progress. */
  readonly isLoadingOlder: boolean;
  /**
   * Loads the next `limit` older messages, for all users of this subscription. New messages then no longer displace old
   * ones, until 10,000 have arrived. The call waits while the client is offline. It never rejects: if the node refuses
   * the request, the state becomes `failed`.
   */
  readonly loadOlder: () => Promise<void>;
}

export const NO_MESSAGES: Messages = {
  state: "loading",
  messages: [],
  cursor: undefined,
  hasGap: false,
  hasOlder: false,
  isIncomplete: false,
  isLoadingOlder: false,
  loadOlder: async () => {},
};

export function followMessages(client: Client, topic: string, options: MessagesOptions): Run<Messages> {
  return batched(client, NO_MESSAGES, async (reporter, signal) =>
    new MessagesLoop(client, topic, options, reporter, signal).run(),
  );
}

class MessagesLoop {
  readonly #client: Client;
  readonly #reporter: Reporter<DataOf<Messages>>;
  readonly #timeline: Timeline;
  readonly #subscription: Subscription;
  /** The subscription starts with new messages, and the latest ones come from the history. */
  readonly #startsWithPage: boolean;
  /** The subscription starts after a cursor. */
  readonly #continuesState: boolean;
  readonly #pageOptions: HistoryOptions;
  /** Ends the request for a page when the subscription has ended. */
  readonly #ended = new AbortController();
  #loading: Promise<void> | undefined;
  /** Why a page could not be read. */
  #failure: unknown;

  constructor(
    client: Client,
    topic: string,
    options: MessagesOptions,
    reporter: Reporter<DataOf<Messages>>,
    signal: AbortSignal,
  ) {
    const { limit = MESSAGES_KEPT, start, after, ...shared } = options;
    if (!(limit >= 1)) throw invalidSubscription(topic, "use a limit of at least 1");
    this.#client = client;
    this.#reporter = reporter;
    this.#timeline = new Timeline(hasWildcard(topic), Math.floor(limit));
    this.#startsWithPage = Number.isFinite(options.limit) && (after ?? start) === "first";
    this.#continuesState = after !== undefined;
    this.#pageOptions = {
      ...shared,
      limit: Math.min(Math.floor(limit), RECENT_MAX),
      signal: this.#ended.signal,
    };
    const from = this.#startsWithPage ? {} : { start, after };
    this.#subscription = client.subscribe(topic, { ...shared, ...from, signal, onState: reporter.onState });
    reporter.copy = () => this.#copy();
  }

  async run(): Promise<void> {
    const timeline = this.#timeline;
    try {
      for await (const event of this.#subscription) {
        if (event.type === "message") {
          timeline.append(event);
          // The application has loaded the state before the cursor by itself, and has to load it again.
          timeline.hasGap ||= this.#continuesState && isPurge(event);
        } else if (event.type === "gap") {
          this.#handleGap(event);
        } else if (event.type === "subscribed" && !this.#reporter.isLoaded) {
          timeline.begin(event.parts);
          // This does not wait, because unread messages would fill the window that the page needs too.
          if (this.#startsWithPage) this.#loading ??= this.#load(timeline.capacity);
          else this.#reporter.isLoaded = true;
        }
        this.#reporter.changed();
      }
    } finally {
      this.#ended.abort();
    }
    if (this.#failure) throw this.#failure;
  }

  #handleGap({ reason, to }: GapEvent): void {
    this.#timeline.hasGap = true;
    const isSkipped = reason === "expired" || reason === "conflated";
    if (isSkipped || !this.#startsWithPage || hasWildcard(this.#subscription.topic)) return;
    // The gap may hide a purge, so the store shows only what the node still has, as it would after a reload.
    this.#timeline.restart(to);
    this.#loading ??= this.#load(this.#pageOptions.limit!);
  }

  #copy(): DataOf<Messages> {
    const { messages, hasGap, hasOlder } = this.#timeline;
    return {
      messages: [...messages],
      cursor: this.#subscription.cursor,
      hasGap,
      hasOlder: this.#canLoadOlder,
      isIncomplete: hasGap || hasOlder,
      isLoadingOlder: this.#canLoadOlder && !!this.#loading,
      loadOlder: this.#loadOlder,
    };
  }

  get #canLoadOlder(): boolean {
    return this.#timeline.hasOlder && this.#reporter.isLoaded && !this.#ended.signal.aborted;
  }

  readonly #loadOlder = async (): Promise<void> => {
    if (this.#canLoadOlder && !this.#loading) {
      const { length } = this.#timeline.messages;
      // The user is reading the oldest messages, so those must stay.
      this.#timeline.capacity = length + MESSAGES_KEPT;
      this.#loading = this.#load(length + 1);
      this.#reporter.changed();
    }
    await this.#loading;
  };

  /** Reads pages until there are `count` messages. A page may have fewer than were asked for, or none to show. */
  async #load(count: number): Promise<void> {
    const timeline = this.#timeline;
    try {
      do timeline.prepend(await this.#readPage());
      while (timeline.hasOlder && timeline.messages.length < count);
      this.#reporter.isLoaded = true;
    } catch (error) {
      this.#failure = error;
      this.#subscription.close();
    }
    this.#loading = undefined;
    this.#reporter.changed();
  }

  async #readPage(): Promise<HistoryPage> {
    for (;;) {
      try {
        const before = this.#timeline.requestPage();
        return await this.#client.history(this.#subscription.topic, { ...this.#pageOptions, before });
      } catch (error) {
        if (!(error instanceof SubscribeError && error.retryable)) throw error;
        await pauseBeforeRetry();
      }
    }
  }
}
