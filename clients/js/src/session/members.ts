// The list of the users who subscribe to a topic.
//
// Nodes keep a last value under `$presence.TOPIC` for each user and shard. This class replays these values, follows
// their changes, and replays them again after a gap. The application only sees how the list of users changes.

import type { Token } from "../config.js";
import type { Member, PresenceEvent, StoredMessage, SubscribedEvent } from "../events.js";
import type { Session } from "../session.js";
import { partitionNumber } from "../wire/position.js";
import { topicFault } from "../wire/topic.js";
import type { Stream } from "./stream.js";
import { invalidSubscription } from "./subscriptions.js";

export class Members {
  /** The present subscription. Another one replaces it after a gap. */
  stream: Stream;
  /** The list as the application knows it, by the id of the member. Unset before the event `ready`. */
  listed: Map<string, Member> | undefined;
  readonly #session: Session;
  readonly #token: Token | undefined;
  /** The partitions whose replay is not complete. Unset until the subscription has begun. */
  #replaying: SubscribedEvent["parts"] | undefined;
  /** The id of the member of each value, by the topic of the value. */
  readonly #owners = new Map<string, string>();
  /** The values of each member by their topics, oldest first. */
  readonly #values = new Map<string, Map<string, Member>>();
  /** Members whose values may differ from `listed`. */
  readonly #changed = new Set<string>();

  /** Subscribes; the caller ends the subscription. Throws a `SubscribeError`. */
  constructor(session: Session, topic: string, token: Token | undefined) {
    const fault = topicFault(topic);
    if (fault) throw invalidSubscription(topic, fault);
    this.#session = session;
    this.#token = token;
    this.stream = session.subscribe(`$presence.${topic}.*`, "values", undefined, token);
  }

  /** Whether the present subscription has replayed all values. */
  get isComplete(): boolean {
    return this.#replaying?.length === 0;
  }

  /** Reads the queued events, and applies the next change to `listed`. Throws a `SubscribeError`. */
  poll(): PresenceEvent | undefined {
    for (let entry; (entry = this.stream.inbox?.next());) {
      const { event } = entry;
      if (event.type === "message") this.#handleValue(event);
      else if (event.type === "subscribed" && !this.#replaying) this.#replaying = event.parts;
      // Changes are missing, or the values have moved to another partition.
      else if (event.type !== "unreachable") this.#replayAgain();
    }
    const { error, received } = this.stream;
    if (error) throw error;
    this.#replaying = this.#replaying?.filter(({ partition, head }) => {
      const position = received!.positionIn(partitionNumber(partition));
      return !position || head.isAfter(position);
    });
    if (this.isComplete) return this.#nextChange();
  }

  #handleValue({ topic, text }: StoredMessage): void {
    const owner = this.#owners.get(topic);
    if (owner) {
      this.#owners.delete(topic);
      const values = this.#values.get(owner)!;
      values.delete(topic);
      if (values.size === 0) this.#values.delete(owner);
      this.#changed.add(owner);
    }
    // An empty message deletes the value, and the values for the summary name no member.
    const { sub, client, info = null } = JSON.parse(text() || "{}");
    if (!sub && !client) return;
    const id = JSON.stringify([sub, client]);
    this.#owners.set(topic, id);
    this.#values.set(id, (this.#values.get(id) ?? new Map()).set(topic, { sub, client, info }));
    this.#changed.add(id);
  }

  #replayAgain(): void {
    const { stream } = this;
    this.#session.unsubscribe(stream);
    this.stream = this.#session.subscribe(stream.topic, "values", undefined, this.#token);
    for (const id of this.#values.keys()) this.#changed.add(id);
    this.#values.clear();
    this.#owners.clear();
    this.#replaying = undefined;
  }

  #nextChange(): PresenceEvent | undefined {
    const isFirst = !this.listed;
    const listed = (this.listed ??= new Map<string, Member>());
    for (const id of this.#changed) {
      this.#changed.delete(id);
      const [before, member] = [listed.get(id), [...(this.#values.get(id)?.values() ?? [])].pop()];
      if (JSON.stringify(before) === JSON.stringify(member)) continue;
      if (member) listed.set(id, member);
      else listed.delete(id);
      if (isFirst) continue;
      return member ? { type: before ? "updated" : "joined", member } : { type: "left", member: before! };
    }
    if (isFirst) return { type: "ready" };
  }
}
