// Rights that change while a user is connected, against a real node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ErrorCode, topicSegment } from "multibeam";
import { next, nextMessage, open, subscribed } from "./support/clients.js";
import { OPTIONS, serve } from "./support/processes.js";
import { type Claims, Issuer, keyOptions, removeFromTopic } from "./support/tokens.js";

const FORBIDDEN = { kind: "refused", code: "FORBIDDEN", number: ErrorCode.FORBIDDEN };

test("rights that change", OPTIONS, async (t) => {
  const issuer = new Issuer();
  const node = await serve(t, ...keyOptions(t, issuer), "--anonymous", "subscribe news.>");
  const backendToken = issuer.token({ sub: "backend", publish: [">"], manage: ["revoke"] });
  const backend = open(t, node.clients, { token: backendToken });

  await t.test("user who was added to a room gets in with one renewal", async (t) => {
    let [rooms, calls] = [["chat.1"], 0];
    const client = open(t, node.clients, { token: () => (calls++, issuer.token({ subscribe: rooms })) });
    await subscribed(client, "chat.1");
    rooms = ["chat.1", "chat.2"];
    await subscribed(client, "chat.2");
    assert.equal(calls, 2);
    await assert.rejects(next(client.subscribe("chat.3")), FORBIDDEN);
    assert.deepEqual([calls, client.stats.connects], [3, 1]);
  });

  await t.test(
    "refreshToken applies new rights, and ends only the subscription that lost its right",
    async (t) => {
      let claims: Claims = { subscribe: ["chat.4", "chat.5"] };
      const client = open(t, node.clients, { token: () => issuer.token(claims) });
      const [lost, kept] = [await subscribed(client, "chat.4"), await subscribed(client, "chat.5")];
      claims = { subscribe: ["chat.5"], publish: ["chat.5"] };
      await client.refreshToken();
      await client.publish("chat.5", "allowed");
      await assert.rejects(next(lost), FORBIDDEN);
      assert.deepEqual([(await nextMessage(kept)).text(), client.stats.connects], ["allowed", 1]);
    },
  );

  await t.test("client logs in, changes its user and logs out without losing a subscription", async (t) => {
    let sub = "";
    const token = () => sub && issuer.token({ sub, publish: ["news.${sub}"] });
    const client = open(t, node.clients, { token });
    const news = await subscribed(client, "news.*");
    for (sub of ["ann@example.org", "$b *"]) {
      await client.refreshToken();
      await client.publish(`news.${topicSegment(sub)}`, "");
      assert.equal((await nextMessage(news)).sender, sub);
    }
    const topic = `news.${topicSegment(sub)}`;
    sub = "";
    await client.refreshToken();
    await assert.rejects(client.publish(topic, ""), FORBIDDEN);
    await backend.publish("news.all", "public");
    assert.equal((await nextMessage(news)).text(), "public");
  });

  await t.test(
    "token of a subscription allows its topic, publishes and history, over a reconnect",
    async (t) => {
      const client = open(t, node.clients, { token: issuer.token({}) });
      const token = async () => issuer.token({ subscription: "chat.6", publish: ["chat.6"] });
      const chat = client.subscribe("chat.6", { start: "first", token });
      await client.publish("chat.6", "first");
      client.reconnect();
      await client.publish("chat.6", "second");
      assert.equal((await next(chat))?.type, "subscribed");
      assert.deepEqual(
        [(await nextMessage(chat)).text(), (await nextMessage(chat)).text()],
        ["first", "second"],
      );
      assert.equal((await client.history("chat.6", { token })).events.length, 2);
      await assert.rejects(client.history("chat.6"), FORBIDDEN);
      chat.close();
      await assert.rejects(client.publish("chat.6", ""), FORBIDDEN);
      const foreign = issuer.token({ sub: "other", subscription: "chat.6" });
      await assert.rejects(next(client.subscribe("chat.6", { token: foreign })), {
        number: ErrorCode.TOKEN_INVALID,
      });
    },
  );

  await t.test("subscription loses nothing while its token is renewed, or has expired", async (t) => {
    const client = open(t, node.clients, { token: issuer.token({}), backoffMsMax: 200 });
    let [calls, isBackendDown] = [0, false];
    const token = () => {
      assert.ok(!isBackendDown);
      calls++;
      return issuer.token({ subscription: "chat.7", publish: ["typing.7"] }, 3);
    };
    const chat = await subscribed(client, "chat.7", { token });
    let count = 0;
    for (; calls < 3; await sleep(100)) await backend.publish("chat.7", String(count++));
    isBackendDown = true;
    await once(client, "status");
    // The right to publish ends together with the subscription.
    while (await client.publish("typing.7", "").catch(() => undefined)) await sleep(100);
    await backend.publish("chat.7", String(count++));
    isBackendDown = false;
    for (let n = 0; n < count; n++) assert.equal((await nextMessage(chat)).text(), String(n));
    assert.equal(client.stats.connects, 1);
  });

  await t.test(
    "user who is removed from a room gets nothing more from it, and keeps the others",
    async (t) => {
      const sub = "removed";
      const client = open(t, node.clients, { token: issuer.token({ sub, subscribe: ["chat.8", "chat.9"] }) });
      let roomToken = issuer.token({ sub, subscription: "chat.8" });
      const withOwnToken = await subscribed(client, "chat.8", { token: () => roomToken });
      const [without, other] = [await subscribed(client, "chat.8"), await subscribed(client, "chat.9")];
      const oldToken = roomToken;
      roomToken = "";
      await removeFromTopic(node, backendToken, sub, "chat.8");
      await backend.publish("chat.8", "secret");
      await backend.publish("chat.9", "other");
      const revoked = { number: ErrorCode.TOKEN_REVOKED, retryable: false };
      await assert.rejects(next(withOwnToken), FORBIDDEN);
      await assert.rejects(next(without), revoked);
      await assert.rejects(next(client.subscribe("chat.8", { token: oldToken })), revoked);
      assert.deepEqual([(await nextMessage(other)).text(), client.stats.connects], ["other", 1]);
      // A later token lets the user back in.
      await subscribed(client, "chat.8", { token: () => issuer.token({ sub, subscription: "chat.8" }) });
    },
  );
});
