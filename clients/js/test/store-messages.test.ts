// What the stores show of purges and unexpected bodies, and how they page through history, against real nodes.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import type { Client } from "multibeam";
import {
  listen,
  type ListenEvent,
  type Messages,
  messagesAfter,
  messagesStore,
  type Store,
  valuesStore,
} from "multibeam/stores";
import { open } from "./support/clients.js";
import { freeBasePort, OPTIONS, serve, serveWithoutBursts } from "./support/processes.js";
import { purge, texts, until, untilNewest } from "./support/stores.js";

test("purge empties an open store, and leaves no trace in a new one", OPTIONS, async (t) => {
  const node = await serve(t);
  const client = open(t, node.clients);
  const storesOf = (client: Client) => [{}, { limit: 5 }].map((it) => messagesStore(client, "room.1", it));
  await publish(client, numbers(1, 8));
  for (const store of storesOf(client)) await untilNewest(t, store, "8");
  await purge(node, "room.1");
  await publish(client, ["9"]);
  for (const store of [...storesOf(client), ...storesOf(open(t, node.clients))]) {
    const shown = await untilNewest(t, store, "9");
    assert.deepEqual([texts(shown), shown.isIncomplete, shown.hasOlder], [["9"], false, false]);
  }
});

test(
  "purge removes only its topic from the store of a filter, and is an event of its own",
  OPTIONS,
  async (t) => {
    const node = await serve(t);
    const client = open(t, node.clients);
    const events: ListenEvent[] = [];
    t.after(listen(client, "room.*", (event) => events.push(event)));
    const store = messagesStore(client, "room.*");
    await until(t, store, ({ state }) => state === "live");
    await client.publish("room.2", "kept");
    await client.publish("room.1", "purged");
    await untilNewest(t, store, "purged");
    await purge(node, "room.1");
    await client.publish("room.1", "new");
    assert.deepEqual(texts(await untilNewest(t, store, "new")), ["kept", "new"]);
    assert.deepEqual(events[3], { type: "purged", topic: "room.1" });
  },
);

test("page that was read before a purge does not bring the messages back", OPTIONS, async (t) => {
  const node = await serve(t);
  for (const topic of ["room.1", "room.*"]) {
    const client = open(t, node.clients);
    await publish(client, numbers(1, 8));
    const store = messagesStore(client, topic, { limit: 2 });
    const { loadOlder } = await untilNewest(t, store, "8");
    afterEachPage(t, client, async () => {
      await purge(node, "room.1");
      await publish(client, ["9"]);
      await untilNewest(t, store, "9");
    });
    await loadOlder();
    await publish(client, ["10"]);
    assert.deepEqual(texts(await untilNewest(t, store, "10")), ["9", "10"]);
  }
});

test("deletions are left out, and a body that is not JSON does not throw", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  const warn = t.mock.method(console, "warn", () => {});
  const heard: unknown[] = [];
  t.after(listen(client, "room.1", (event) => event.type === "message" && heard.push(event.json())));
  await until(t, messagesStore(client, "room.1"), ({ state }) => state === "live");
  await client.publish("room.1", "1");
  for (let count = 0; count < 5; count++) await client.publish("room.1", "", { lastValue: true });
  await client.publish("room.1", "");
  await client.publish("room.1", "<html>", { lastValue: true });
  for (const options of [{}, { limit: 3 }]) {
    const { messages } = await untilNewest(t, messagesStore(client, "room.1", options), "<html>");
    assert.deepEqual(
      messages.map((it) => it.json()),
      [1, {}, {}],
    );
  }
  const { values } = await until(t, valuesStore(client, "room.1"), ({ state }) => state === "live");
  assert.deepEqual([values.get("room.1")!.json(), heard.at(-1)], [{}, {}]);
  assert.match(warn.mock.calls[0]!.arguments[0], /"room.1" is not JSON/);
});

test("store with a limit downloads the latest messages, and older ones on request", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  await publish(client, numbers(1, 50));
  const store = messagesStore(client, "room.1", { limit: 20 });
  assert.deepEqual(texts(await untilNewest(t, store, "50")), numbers(31, 50));
  assert.ok(client.stats.messages < 25, `${client.stats.messages} messages`);
  await publish(client, numbers(51, 55));
  assert.deepEqual(texts(await untilNewest(t, store, "55")), numbers(36, 55));

  await Promise.all([store.get().loadOlder(), loadOlder(t, store)]);
  await publish(client, ["56"]);
  assert.deepEqual(texts(await untilNewest(t, store, "56")), numbers(16, 56));
  const all = await loadOlder(t, store);
  assert.deepEqual([texts(all), all.hasOlder, all.isIncomplete], [numbers(1, 56), false, false]);
});

test(
  "pages and new messages fit together while others publish and the client reconnects",
  OPTIONS,
  async (t) => {
    const node = await serve(t);
    const writer = open(t, node.clients);
    for (const [topic, filter] of [
      ["room.1", "room.1"],
      ["hall.1", "hall.*"],
    ] as const) {
      const client = open(t, node.clients);
      let count = 0;
      const publishMore = async (more: number) => {
        await writer.publish("other", "x");
        await publish(writer, numbers(count + 1, (count += more)), topic);
      };
      await publishMore(30);
      const store = messagesStore(client, filter, { limit: 10 });
      // The first time, the new messages displace all that the page has.
      const bursts = [12, 3, 3];
      afterEachPage(t, client, async () => {
        client.reconnect();
        await publishMore(bursts.shift() ?? 0);
        await until(t, store, (shown) => texts(shown).at(-1) === String(count));
      });
      await until(t, store, ({ state }) => state === "live");
      while (store.get().hasOlder) await loadOlder(t, store);
      assert.deepEqual(texts(store.get()), numbers(1, 48));
    }
  },
);

test("store with a limit drops the messages that a restart has lost", OPTIONS, async (t) => {
  const address = `127.0.0.1:${await freeBasePort()}`;
  const node = await serve(t, "--listen", address, "--set", "storage=memory");
  const client = open(t, node.clients);
  await publish(client, numbers(1, 3));
  const store = messagesStore(client, "room.1", { limit: 5 });
  await untilNewest(t, store, "3");
  process.kill(node.pid, "SIGKILL");
  await node.restart();
  await publish(client, ["4"]);
  await untilNewest(t, store, "4");
  const shown = await until(t, store, ({ hasOlder }) => !hasOlder);
  assert.deepEqual([texts(shown), shown.hasGap], [["4"], true]);
});

test("paging back to an evicted beginning reports a gap", OPTIONS, async (t) => {
  const client = open(t, (await serveWithoutBursts(t)).clients);
  await publish(client, numbers(1, 300));
  const store = messagesStore(client, "room.1", { limit: 200 });
  assert.equal((await untilNewest(t, store, "300")).hasGap, false);
  const all = await loadOlder(t, store);
  assert.deepEqual([texts(all), all.hasGap, all.hasOlder], [numbers(45, 300), true, false]);
});

test(
  "cursor of a store separates the messages that arrive later, also in another client",
  OPTIONS,
  async (t) => {
    const node = await serve(t);
    const client = open(t, node.clients);
    for (const topic of ["room.1", "room.*"]) {
      await publish(client, ["read"]);
      const { cursor } = await untilNewest(
        t,
        messagesStore(open(t, node.clients), topic, { limit: 3 }),
        "read",
      );
      await publish(client, ["a", "b"]);
      const { messages } = await untilNewest(t, messagesStore(client, topic, { limit: 3 }), "b");
      assert.deepEqual(
        messagesAfter(messages, cursor).map((it) => it.text()),
        ["a", "b"],
      );
      assert.equal(messagesAfter(messages, "no cursor").length, 3);
    }
  },
);

test("empty topic becomes live, and an invalid limit fails the store", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  const empty = await until(
    t,
    messagesStore(client, "room.1", { limit: 5 }),
    ({ state }) => state === "live",
  );
  assert.equal(empty.isIncomplete, false);
  await until(t, valuesStore(client, "room.*"), ({ state }) => state === "live");
  const { error } = await until(
    t,
    messagesStore(client, "room.1", { limit: 0 }),
    ({ state }) => state === "failed",
  );
  assert.match(error!.message, /limit/);
});

function numbers(first: number, last: number): string[] {
  return Array.from({ length: last - first + 1 }, (_, index) => String(first + index));
}

async function publish(client: Client, bodies: string[], topic = "room.1"): Promise<void> {
  await Promise.all(bodies.map((body) => client.publish(topic, body)));
}

/** Resolves with the first snapshot after the load. */
async function loadOlder(t: TestContext, store: Store<Messages>): Promise<Messages> {
  await store.get().loadOlder();
  const before = store.get();
  return until(t, store, (value) => value !== before && !value.isLoadingOlder);
}

/** Runs `meanwhile` after the client has read a page of history, and before a store gets that page. */
function afterEachPage(t: TestContext, client: Client, meanwhile: () => Promise<void>): void {
  const history = client.history.bind(client);
  t.mock.method(client, "history", async (...args: Parameters<Client["history"]>) => {
    const page = await history(...args);
    await meanwhile();
    return page;
  });
}
