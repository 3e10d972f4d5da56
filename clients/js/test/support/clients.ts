// Clients of real nodes, and steps of their subscriptions.

import assert from "node:assert/strict";
import type { TestContext } from "node:test";
import { type Client, type ClientOptions, connect, type Message, type Subscription } from "multibeam";

/** A slow machine must not end a publish. */
export const PATIENT = { publishDeadlineMs: Infinity };

export function open(t: TestContext, urls: string | string[], options?: ClientOptions): Client {
  const client = connect(urls, { ...PATIENT, ...options });
  t.after(() => client.close());
  return client;
}

export async function next<Event>(events: AsyncIterable<Event, undefined>) {
  return (await events[Symbol.asyncIterator]().next()).value;
}

export async function nextMessage(subscription: Subscription): Promise<Message> {
  const event = await next(subscription);
  assert.equal(event?.type, "message");
  return event as Message;
}

export async function subscribed(
  ...args: [Client, ...Parameters<Client["subscribe"]>]
): Promise<Subscription> {
  const subscription = args[0].subscribe(args[1], args[2]);
  assert.equal((await next(subscription))?.type, "subscribed");
  return subscription;
}
