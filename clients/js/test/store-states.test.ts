// A store or a subscription says "live" only while a node serves it.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import type { SubscriptionState } from "multibeam";
import {
  listen,
  messagesStore,
  presenceStore,
  type Snapshot,
  type Store,
  valuesStore,
} from "multibeam/stores";
import { open, subscribed } from "./support/clients.js";
import { OPTIONS, serve, temporaryFile } from "./support/processes.js";
import { scripted, settled } from "./support/scripted.js";
import { texts, until, untilNewest } from "./support/stores.js";
import { Issuer, keyOptions, removeFromTopic, revoke } from "./support/tokens.js";

const presenceOptions = (t: TestContext) => [
  "--config",
  temporaryFile(t, "node.toml", 'presence = ["room"]'),
];

async function allAre(
  t: TestContext,
  stores: Store<Snapshot>[],
  expected: SubscriptionState,
): Promise<Snapshot[]> {
  return Promise.all(stores.map((store) => until(t, store, ({ state }) => state === expected)));
}

test(
  "stores are interrupted while their token cannot be renewed, and then miss nothing",
  OPTIONS,
  async (t) => {
    const issuer = new Issuer();
    const node = await serve(t, ...keyOptions(t, issuer));
    const operator = issuer.token({ sub: "operator", publish: ["room"], manage: ["revoke"] });
    const client = open(t, node.clients, { token: issuer.token({}), backoffMsMax: 200 });
    let isLoggedIn = true;
    const token = () => (isLoggedIn ? issuer.token({ subscription: "room" }) : assert.fail("status 401"));
    const messages = messagesStore(client, "room", { token, limit: 5 });
    const stores = [messages, valuesStore(client, "room", { token })];
    const heard: SubscriptionState[] = [];
    t.after(listen(client, "room", () => {}, { token, onState: (state) => heard.push(state) }));
    await allAre(t, stores, "live");

    isLoggedIn = false;
    await removeFromTopic(node, operator, "42", "room");
    await allAre(t, stores, "interrupted");
    assert.deepEqual([client.status.state, heard], ["connected", ["live", "interrupted"]]);
    await open(t, node.clients, { token: operator }).publish("room", "missed");
    isLoggedIn = true;
    assert.deepEqual(texts(await untilNewest(t, messages, "missed")), ["missed"]);
  },
);

test("stores keep their data while the node is gone, and after the client is closed", OPTIONS, async (t) => {
  const node = await serve(t, ...presenceOptions(t));
  const client = open(t, node.clients);
  await client.publish("room", "a", { lastValue: true });
  const messages = messagesStore(client, "room");
  const values = valuesStore(client, "room");
  const stores = [messages, values, presenceStore(client, "room")];
  await untilNewest(t, messages, "a");
  await allAre(t, stores, "live");
  process.kill(node.pid, "SIGKILL");
  await allAre(t, stores, "interrupted");
  await client.close();
  await allAre(t, stores, "closed");
  assert.deepEqual(
    [texts(messages.get()), values.get().values.size, messages.get().error],
    [["a"], 1, undefined],
  );
});

test("stores fail with the reason when the fixed token of their client is revoked", OPTIONS, async (t) => {
  const issuer = new Issuer();
  const node = await serve(t, ...keyOptions(t, issuer), ...presenceOptions(t));
  const client = open(t, node.clients, { token: issuer.token({ subscribe: ["room", "$presence.room"] }) });
  const stores = [messagesStore(client, "room"), valuesStore(client, "room"), presenceStore(client, "room")];
  const heard = new Promise<Error>((onError) => t.after(listen(client, "room", () => {}, { onError })));
  await allAre(t, stores, "live");
  await revoke(node, issuer.token({ sub: "operator", manage: ["revoke"] }), "42");
  const errors = [await heard, ...(await allAre(t, stores, "failed")).map(({ error }) => error)];
  for (const error of errors) assert.match(error!.message, /TOKEN_REVOKED/);
});

test("subscription reports each change of its state, also if its events are not read", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  const states: SubscriptionState[] = [];
  const subscription = await subscribed(client, "room", { onState: (state) => states.push(state) });
  client.reconnect();
  while (states.length < 3) await settled();
  subscription.close();
  await settled();
  assert.deepEqual([states, subscription.state], [["live", "interrupted", "live", "closed"], "closed"]);
});

test("values stay on the page after a gap, until they have been read again", OPTIONS, async (t) => {
  const { client, socket } = scripted(t);
  const store = valuesStore(client, "door.*");
  const shown = (snapshot = store.get()) => `${snapshot.state} ${[...snapshot.values.keys()]}`;
  const shows = (expected: string) => until(t, store, (snapshot) => shown(snapshot) === expected);
  const live = shows("live door.1,door.2");
  const node = await socket(0);
  await node.answer("WELCOME");
  await node.answer("SUBSCRIBED ack=1 subscription=1 channel=5 from=1:0 head=1:2");
  for (const door of [1, 2])
    await node.answer(`DATA channel=5 position=1:${door} topic=door.${door} last_value=yes size=1`);
  await live;
  await node.answer("GAP channel=5 from=1:2 to=1:7 reason=overflow");
  await shows("interrupted door.1,door.2");

  while (node.frames.filter(({ words }) => words[0] === "SUBSCRIBE").length < 2) await settled();
  await node.answer("SUBSCRIBED ack=3 subscription=2 channel=6 from=1:0 head=1:9");
  const before = store.get();
  await node.answer("DATA channel=6 position=1:1 topic=door.1 last_value=yes size=1");
  assert.equal(shown(await until(t, store, (snapshot) => snapshot !== before)), "interrupted door.1,door.2");
  await node.answer("PROGRESS channel=6 to=1:9");
  await shows("live door.1");
});

test("stores without presence do not make their user present", OPTIONS, async (t) => {
  const issuer = new Issuer();
  const node = await serve(t, ...keyOptions(t, issuer), ...presenceOptions(t));
  const clientOf = (sub: string) =>
    open(t, node.clients, { token: issuer.token({ sub, subscribe: ["room", "$presence.room"] }) });
  const ann = clientOf("ann");
  const presence = false;
  t.after(listen(ann, "room", () => {}, { presence }));
  await allAre(
    t,
    [messagesStore(ann, "room", { presence, limit: 5 }), valuesStore(ann, "room", { presence })],
    "live",
  );

  // Ann would be listed before Bob is.
  await allAre(t, [messagesStore(clientOf("bob"), "room")], "live");
  const list = presenceStore(ann, "room");
  const { members } = await until(t, list, ({ members }) => members.some(({ sub }) => sub === "bob"));
  assert.equal(members.length, 1);
  await allAre(t, [messagesStore(ann, "room", { limit: 5 })], "live");
  await until(t, list, ({ members }) => members.length === 2);
});
