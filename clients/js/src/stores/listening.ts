// The loop of `listen`, which passes on each event and keeps none.

import type { Client, SubscribeOptions } from "../client.js";
import type { SubscriptionEvent, SubscriptionState } from "../events.js";
import { isPurge, withSafeJson } from "./bodies.js";
import { endingOf, type Snapshot } from "./snapshots.js";
import type { Run } from "./source.js";

/** Reports that all earlier messages of a topic were removed. */
export interface PurgedEvent {
  type: "purged";
  /** The topic that was purged. */
  topic: string;
}

/** An event of `listen` or `useSubscription`. The `json()` of a message returns `{}` if its body is not JSON. */
export type ListenEvent = SubscriptionEvent | PurgedEvent;

/** An event or a change of the state. */
export interface News extends Snapshot {
  event?: ListenEvent;
}

export function followEvents(client: Client, topic: string, options: SubscribeOptions): Run<News> {
  return async (emit, signal) => {
    let state: SubscriptionState = "loading";
    const onState = (next: SubscriptionState) => {
      // The final state follows the last event.
      if (next !== "failed" && next !== "closed") emit({ state: (state = next) });
    };
    const read = async () => {
      for await (const event of client.subscribe(topic, { ...options, signal, onState })) {
        emit({ state, event: convert(event) });
      }
    };
    emit(await endingOf(client, read()));
  };
}

function convert(event: SubscriptionEvent): ListenEvent {
  if (event.type !== "message") return event;
  return isPurge(event) ? { type: "purged", topic: event.topic } : withSafeJson(event);
}
