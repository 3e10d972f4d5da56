// Steps of tests of the stores.

import assert from "node:assert/strict";
import type { TestContext } from "node:test";
import type { Messages, Store } from "multibeam/stores";
import type { Node } from "./processes.js";

/** Resolves with the first value for which the condition holds. The listener stays until the end of the test. */
export function until<Value>(
  t: TestContext,
  store: Store<Value>,
  holds: (value: Value) => boolean,
): Promise<Value> {
  return new Promise((resolve) => t.after(store.subscribe((value) => holds(value) && resolve(value))));
}

export function texts({ messages }: Messages): string[] {
  return messages.map((message) => message.text());
}

/** Resolves when the store is live, and its newest message has this text. */
export function untilNewest(t: TestContext, store: Store<Messages>, text: string): Promise<Messages> {
  return until(t, store, (value) => value.state === "live" && texts(value).at(-1) === text);
}

export async function purge(node: Node, topic: string): Promise<void> {
  const request = {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({ topic }),
  };
  assert.equal((await fetch(`http://${node.admin}/v1/purge`, request)).status, 200);
}
