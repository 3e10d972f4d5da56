// What an application can do with Centrifugo's SDKs besides receiving messages, and what it is refused.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Centrifuge as JsonClient, type DisconnectedContext } from "centrifuge";
import { sdkClient, shown, urlOf } from "../support/centrifuge.js";
import { nodeWithTokens, tokenOf } from "../support/deployment.js";
import { CONNECTION, follow, openPhone, openPythonPhone, type Sdk, SDKS } from "../support/phones.js";
import { OPTIONS } from "../support/processes.js";
import { removeFromTopic, revoke } from "../support/tokens.js";

type Deployment = Awaited<ReturnType<typeof nodeWithTokens>>;
type Check = (t: TestContext, sdk: Sdk, deployment: Deployment) => Promise<void>;

/** A quarter of this is left when the SDK renews a token, which is enough on a busy machine too. */
const SHORT_LIFETIME_SECONDS = 12;

/** The checks share a node, so each has topics and users of its own. */
const CHECKS: Record<string, Check> = {
  async "publishes and reads history"(t, sdk, { node }) {
    const topic = `chat.${sdk}`;
    const phone = openPhone(t, sdk, node.clients, () => tokenOf("ann", { publish: [topic] }));
    await follow(phone, topic);
    assert.equal(await phone.ask(`history ${topic} 10`), "");
    for (const text of ["a", "b", "c"]) {
      assert.equal(await phone.ask(`publish ${topic} ${text}`), "ok");
      await phone.events.expect(`message ${topic} ${text}`);
    }
    assert.equal(await phone.ask(`history ${topic} -1`), "a b c");
    assert.equal(await phone.ask(`history ${topic} 2`), "a b");
    assert.equal(await phone.ask(`history ${topic} 2 reverse`), "c b");
    assert.match(await phone.ask("publish chat.other x"), /^error 103 .*FORBIDDEN/);
  },

  async "lists presence, and gets joins and leaves"(t, sdk, { node }) {
    const room = `room.${sdk}`;
    const ann = openPhone(t, sdk, node.clients, () => tokenOf("ann"));
    // The list and the count follow a change with a delay.
    const untilPresent = async (expected: string) => {
      while ((await ann.ask(`presence ${room}`)) !== expected) await sleep(100, null, { signal: t.signal });
    };
    await ann.ask("connect");
    assert.equal(await ann.ask(`presence ${room}`), "0");
    await follow(ann, room, "joins");
    await untilPresent("1 ann");

    const bob = sdkClient(t, urlOf(node.clients), { token: tokenOf("bob") });
    bob.subscribe(room);
    bob.client.connect();
    // Ann hears of her own join only if it has come after the first list.
    const ownJoin = `join ${room} ann`;
    await ann.events.expectAmong(ownJoin, `join ${room} bob`);
    await untilPresent("2 ann bob");
    bob.client.disconnect();
    await ann.events.expectAmong(ownJoin, `leave ${room} bob`);
  },

  async "renews the tokens of its connection and of a subscription without a pause"(
    t,
    sdk,
    { node, publish },
  ) {
    const topic = `private.${sdk}`;
    const asked: string[] = [];
    const phone = openPhone(t, sdk, node.clients, (channel) => {
      const seconds = asked.includes(channel) ? 3600 : SHORT_LIFETIME_SECONDS;
      asked.push(channel);
      return tokenOf(
        "ann",
        { subscribe: [], subscription: channel === CONNECTION ? undefined : channel },
        seconds,
      );
    });
    await follow(phone, topic, "token");
    await sleep((SHORT_LIFETIME_SECONDS + 1) * 1000);
    await publish(topic, "after the expiry");
    await phone.events.expect(`message ${topic} after the expiry`);
    assert.deepEqual(asked.sort(), [CONNECTION, CONNECTION, topic, topic]);
  },

  async "replaces a token that has expired or was revoked, and resumes"(t, sdk, { node, publish }) {
    const user = `revoked-${sdk}`;
    const lifetimes = [-3600];
    const phone = openPhone(t, sdk, node.clients, () => tokenOf(user, {}, lifetimes.pop()));
    await follow(phone, user);
    await revoke(node, tokenOf("back-end", { manage: ["revoke"] }), user);
    await publish(user, "meanwhile");
    await phone.events.expectAmongRecoveries(`message ${user} meanwhile`);
  },

  async "gets nothing more after a removal from the topic"(t, sdk, { node, publish }) {
    const user = `removed-${sdk}`;
    const phone = openPhone(t, sdk, node.clients, () => tokenOf(user));
    await follow(phone, `${user}.left`);
    await follow(phone, `${user}.kept`);
    await removeFromTopic(node, tokenOf("back-end", { manage: ["revoke"] }), user, `${user}.left`);
    await phone.events.expect(`unsubscribed ${user}.left 2000`);
    await publish(`${user}.left`, "secret");
    await publish(`${user}.kept`, "public");
    await phone.events.expect(`message ${user}.kept public`);
  },

  async "gets clear errors for what is not supported, and stays connected"(t, sdk, { node, publish }) {
    const topic = `errors.${sdk}`;
    const phone = openPhone(t, sdk, node.clients, () => tokenOf("ann"));
    await follow(phone, topic);
    assert.match(await phone.ask("rpc"), /^error 104 .*rpc/i);
    assert.match(await phone.ask(`presence ${topic}`), /^error 108 .*presence/i);
    await phone.ask("subscribe chat.*");
    assert.match(await phone.events.next(), /^unsubscribed chat\.\* 10[78]$/);
    await publish(topic, "still here");
    await phone.events.expect(`message ${topic} still here`);
  },
};

test("features", { ...OPTIONS, concurrency: true }, async (t) => {
  const deployment = await nodeWithTokens(t);
  const checks = Object.entries(CHECKS).flatMap(([name, check]) =>
    SDKS.map((sdk) => t.test(`${sdk} ${name}`, (t) => check(t, sdk, deployment))),
  );
  await Promise.all(checks);
});

test("options of subscriptions, and sizes of publishes", OPTIONS, async (t) => {
  const { node } = await nodeWithTokens(t);
  const { client, events, subscribe } = sdkClient(t, urlOf(node.clients), { token: tokenOf("ann") });
  client.connect();

  // A node that ignored the filter would deliver messages that the application has excluded.
  subscribe("filtered.1", { tagsFilter: { key: "kind", cmp: "eq", val: "alarm" } });
  await events.expect("unsubscribed filtered.1 108");

  // Delta compression only saves bytes, so the SDK can do without it.
  subscribe("sizes.1", { delta: "fossil" });
  await events.expect("subscribed sizes.1");
  await assert.rejects(client.publish("sizes.1", Buffer.alloc(2 << 20)), { code: 106 });
  for (const body of [Buffer.alloc(0), Buffer.alloc(1 << 20, "large "), Buffer.from("small")]) {
    await client.publish("sizes.1", body);
    await events.expect(`message sizes.1 ${shown(body)}`);
  }
});

test("client that uses JSON gives up, and is told to choose Protobuf", OPTIONS, async (t) => {
  const address = (await nodeWithTokens(t)).node.clients;

  await t.test("JavaScript", async (t) => {
    const client = new JsonClient(urlOf(address), { token: tokenOf("ann") });
    t.after(() => client.disconnect());
    const { code, reason } = await new Promise<DisconnectedContext>((resolve) => {
      client.on("disconnected", resolve).connect();
    });
    assert.equal(code, 3501);
    assert.match(reason, /Protobuf/i);
  });

  await t.test("Python", async (t) => {
    const phone = openPythonPhone(t, address, () => tokenOf("ann"), "json");
    await phone.ask("connect");
    await phone.events.expect("disconnected 3501");
  });
});
