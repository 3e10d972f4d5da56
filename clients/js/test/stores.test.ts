// The stores, the hooks on a server, and what several readers of one client see, against real nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { MultibeamProvider, useMessages, useStatus } from "multibeam/react";
import { signToken } from "multibeam/server";
import { listen, messagesStore, valuesStore } from "multibeam/stores";
import { createElement } from "react";
import { renderToString } from "react-dom/server";
import { next, nextMessage, open, subscribed } from "./support/clients.js";
import { OPTIONS, serve } from "./support/processes.js";
import { until } from "./support/stores.js";
import { Issuer, serveWithKeys } from "./support/tokens.js";

test("stores with the same arguments share one subscription", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  await client.publish("room.1", "a");
  const first = await until(t, messagesStore(client, "room.1"), ({ messages }) => messages.length === 1);
  const late = messagesStore(client, "room.1");
  assert.equal(late.get(), first);
  await client.publish("room.1", "b");
  const { messages, isIncomplete } = await until(t, late, ({ messages }) => messages.length === 2);
  assert.deepEqual(
    [messages.map((it) => it.text()), isIncomplete, client.stats.messages],
    [["a", "b"], false, 2],
  );
});

test("store of messages tells when it has dropped some", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  await Promise.all(["a", "b", "c"].map((text) => client.publish("room.1", text)));
  const { messages } = await until(t, messagesStore(client, "room.1", { limit: 2 }), (it) => it.isIncomplete);
  assert.deepEqual(
    messages.map((it) => it.text()),
    ["b", "c"],
  );
});

test("store of values follows changes and deletions", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  await client.publish("door.1", "open", { lastValue: true });
  const store = valuesStore(client, "door.*");
  await until(t, store, ({ values }) => values.has("door.1"));
  await client.publish("door.2", "shut", { lastValue: true });
  await client.publish("door.2", "knock");
  await client.publish("door.1", "", { lastValue: true });
  const { values } = await until(t, store, ({ values }) => !values.has("door.1") && values.has("door.2"));
  assert.equal(values.get("door.2")!.text(), "shut");
});

test("signed token has its rights, and stores report a refusal", OPTIONS, async (t) => {
  const { keyFile } = new Issuer("HS256");
  const node = await serveWithKeys(t, { "secret.key": keyFile });
  const token = await signToken(keyFile, 42, { publish: ["mine"], subscribe: ["mine"] });
  const client = open(t, node.clients, { token });
  await client.publish("mine", "x");
  const { messages } = await until(t, messagesStore(client, "mine"), ({ messages }) => messages.length > 0);
  assert.equal(messages[0]!.sender, "42");
  const { error } = await until(t, messagesStore(client, "theirs"), ({ state }) => state === "failed");
  assert.match(error!.message, /FORBIDDEN/);
  const refusal = new Promise<Error>((onError) => t.after(listen(client, "theirs", () => {}, { onError })));
  assert.match((await refusal).message, /FORBIDDEN/);
});

test("stores try again with new rights, and forget the messages of a former user", OPTIONS, async (t) => {
  const { keyFile } = new Issuer("HS256");
  const node = await serveWithKeys(t, { "secret.key": keyFile });
  let [user, subscribe] = ["ann", [] as string[]];
  const client = open(t, node.clients, {
    token: () => signToken(keyFile, user, { publish: ["room"], subscribe }),
  });
  await client.publish("room", "secret");
  const store = messagesStore(client, "room");
  await until(t, store, ({ state }) => state === "failed");
  const granted = until(t, store, ({ messages }) => messages.length === 1);
  subscribe = ["room"];
  await client.refreshToken();
  await granted;
  const refused = until(t, store, ({ state }) => state === "failed");
  [user, subscribe] = ["bob", []];
  await client.refreshToken();
  assert.deepEqual((await refused).messages, []);
});

test("hooks render on a server without connecting", () => {
  const Page = () => `${useStatus().state} ${useMessages("room.1").state}`;
  const WebSocket = class {
    constructor() {
      assert.fail("the server has connected");
    }
  } as never;
  const page = createElement(MultibeamProvider, { url: "ws://127.0.0.1:1", WebSocket }, createElement(Page));
  assert.equal(renderToString(page), "connecting loading");
  assert.throws(() => renderToString(createElement(Page)), /MultibeamProvider/);
});

test("second loop over a subscription throws, and events can be cloned", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  const subscription = client.subscribe("room.1");
  const earlier = subscription[Symbol.asyncIterator]();
  assert.equal(structuredClone((await earlier.next()).value)?.type, "subscribed");
  const message = nextMessage(subscription);
  await assert.rejects(earlier.next(), /another loop/);
  await assert.rejects(next(subscription), /another loop/);
  await client.publish("room.1", "hi");
  assert.equal(Buffer.from(structuredClone(await message).body).toString(), "hi");
});

test("subscription that fills the window unread causes a warning", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients, { windowBytes: 4096 });
  await subscribed(client, "quiet");
  await subscribed(client, "forgotten");
  const warning = new Promise<string>((resolve) => t.mock.method(console, "warn", resolve));
  await client.publish("forgotten", "x".repeat(3000));
  assert.match(await warning, /"forgotten" is not being read/);
});
