// The list of the users of a topic: with a scripted node, and against real ones.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { ErrorCode, type Presence } from "multibeam";
import { next, open, subscribed } from "./support/clients.js";
import { configuredCluster, type Node, OPTIONS, serve } from "./support/processes.js";
import { scripted, settled } from "./support/scripted.js";
import { Issuer, keyOptions, removeFromTopic } from "./support/tokens.js";

/** The next event as text, such as `joined ann`. */
async function change(presence: Presence): Promise<string> {
  const event = (await next(presence))!;
  return event.type === "ready" ? event.type : `${event.type} ${event.member.sub}`;
}

function subjects(presence: Presence): (string | undefined)[] {
  return presence.members.map(({ sub }) => sub).sort();
}

/** A presence whose values come from the test. */
async function scriptedPresence(t: TestContext) {
  const { client, socket } = scripted(t);
  const presence = client.presence("chat.7");
  const node = await socket(0);
  await node.answer("WELCOME");
  let offset = 0;
  const value = (channel: number, key: string, body?: object) => {
    const text = body ? ` body=${JSON.stringify(body)}` : "";
    return node.answer(`DATA channel=${channel} position=1:${++offset} topic=$presence.chat.7.${key}${text}`);
  };
  return { client, presence, node, value };
}

test("presence is ready after the replay, and lists a user once for all its values", OPTIONS, async (t) => {
  const { presence, node, value } = await scriptedPresence(t);
  const ready = change(presence);
  await node.answer("SUBSCRIBED ack=1 subscription=1 channel=5 from=1:0 head=1:3");
  await value(5, "a1", { sub: "ann", info: 1 });
  await value(5, "a2", { sub: "ann", info: 2 });
  assert.equal(presence.members.length, 0);
  await value(5, "c", { client: "ann" });
  assert.equal(await ready, "ready");
  assert.deepEqual(presence.members, [
    { sub: "ann", client: undefined, info: 2 },
    { sub: undefined, client: "ann", info: null },
  ]);
  await value(5, "a2");
  assert.deepEqual([await change(presence), presence.members[0]?.info], ["updated ann", 1]);
  const joined = change(presence);
  await value(5, "a3", { sub: "ann", info: 1 });
  await value(5, "a1");
  await value(5, "b", { sub: "bob" });
  assert.equal(await joined, "joined bob");
  await value(5, "a3");
  assert.equal(await change(presence), "left ann");
});

test("presence replays the values after a gap, and reports only the difference", OPTIONS, async (t) => {
  const { presence, node, value } = await scriptedPresence(t);
  await node.answer("SUBSCRIBED ack=1 subscription=1 channel=5 from=1:0 head=1:2");
  await value(5, "a", { sub: "ann" });
  await value(5, "b", { sub: "bob" });
  assert.equal(await change(presence), "ready");
  const first = change(presence);
  await node.answer("GAP channel=5 from=1:2 to=1:9 reason=overflow");
  const requests = node.frames.filter(({ words }) => words[0]!.endsWith("SUBSCRIBE"));
  assert.deepEqual(
    requests.map((frame) => `${frame.field("subscription")} ${frame.field("start") ?? "end"}`),
    ["1 values", "1 end", "2 values"],
  );
  await node.answer("SUBSCRIBED ack=3 subscription=2 channel=6 from=1:2 head=1:9");
  await value(6, "c", { sub: "cy" });
  await value(6, "b2", { sub: "bob" });
  assert.deepEqual(subjects(presence), ["ann", "bob"]);
  await node.answer("PROGRESS channel=6 to=1:9");
  assert.deepEqual([await first, await change(presence)], ["left ann", "joined cy"]);
  assert.deepEqual(subjects(presence), ["bob", "cy"]);
});

test("signal, close and break end a presence and unsubscribe", OPTIONS, async (t) => {
  const { client, presence, node } = await scriptedPresence(t);
  assert.throws(() => client.presence("chat.*"), { kind: "invalid" });
  const controller = new AbortController();
  const [closed, ofClient] = [client.presence("b"), client.presence("c")];
  const aborted = next(client.presence("d", { signal: controller.signal }));
  const pending = [next(closed), next(ofClient)];
  await node.answer("SUBSCRIBED subscription=1 channel=5 from=1:0");
  for await (const _ of presence) break;
  controller.abort(new Error("reason"));
  await assert.rejects(aborted, /reason/);
  closed.close();
  assert.equal(await pending[0], undefined);
  await settled();
  assert.equal(node.frames.filter(({ words }) => words[0] === "UNSUBSCRIBE").length, 3);
  await client.close();
  assert.equal(await pending[1], undefined);
});

test("presence follows users with several connections, and ends with a removal", OPTIONS, async (t) => {
  const issuer = new Issuer();
  const node = await serve(t, ...keyOptions(t, issuer), "--set", "presence=chat.*");
  const enter = async (sub: string, name: () => string) => {
    const token = () => issuer.token({ sub, info: { name: name() }, subscribe: ["chat.7"] });
    const client = open(t, node.clients, { token });
    await subscribed(client, "chat.7");
    return client;
  };
  const watcher = open(t, node.clients, { token: issuer.token({ sub: "watcher" }) });
  await assert.rejects(next(watcher.presence("chat.7")), { number: ErrorCode.FORBIDDEN });
  const token = issuer.token({ sub: "watcher", subscription: "chat.7", subscribe: ["$presence.chat.7"] });
  const presence = watcher.presence("chat.7", { token });
  assert.deepEqual([await change(presence), presence.members], ["ready", []]);

  const tabs = [await enter("ann", () => "Ann"), await enter("ann", () => "Ann")];
  assert.equal(await change(presence), "joined ann");
  let name = "Bob";
  const bob = await enter("bob", () => name);
  assert.equal(await change(presence), "joined bob");
  name = "Robert";
  await bob.refreshToken();
  assert.equal(await change(presence), "updated bob");
  assert.deepEqual(
    presence.members.map(({ info }) => info.name),
    ["Ann", "Robert"],
  );

  // If closing the first tab were a leave, it would be reported before the later one of Bob.
  await tabs[0]!.close();
  watcher.reconnect();
  await bob.close();
  assert.equal(await change(presence), "left bob");
  await tabs[1]!.close();
  assert.deepEqual([await change(presence), presence.members], ["left ann", []]);

  await removeFromTopic(node, issuer.token({ manage: ["revoke"] }), "watcher", "chat.7");
  await assert.rejects(next(presence), { number: ErrorCode.TOKEN_REVOKED });
});

test("presence is exact after the loss of the node of the watcher and of some users", OPTIONS, async (t) => {
  const issuer = new Issuer();
  // The anonymous right lets the test bootstrap the cluster.
  const options = [...keyOptions(t, issuer), "--anonymous", "manage admin", "--set", "presence=chat.*"];
  const [lost, second, third] = await configuredCluster(t, ...options);
  const enter = async (sub: string, ...nodes: Node[]) => {
    const token = issuer.token({ sub, subscribe: ["chat.7", "$presence.chat.7"] });
    const client = open(
      t,
      nodes.map(({ clients }) => clients),
      { token },
    );
    await subscribed(client, "chat.7");
    return client;
  };
  const presence = (await enter("watcher", lost!, second!)).presence("chat.7");
  const until = async (...expected: string[]) => {
    while (String(subjects(presence)) !== String(expected)) t.diagnostic(await change(presence));
  };
  await Promise.all([enter("gone", lost!), enter("moves", lost!, third!), enter("stays", third!)]);
  await until("gone", "moves", "stays", "watcher");
  process.kill(lost!.pid, "SIGKILL");
  await enter("new", second!);
  await until("moves", "new", "stays", "watcher");
});
