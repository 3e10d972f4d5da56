// Centrifugo's SDKs get each message once and in order through faults and changes, or are told of the gap.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Receipt } from "multibeam";
import { sdkClient, shown, urlOf, watchedSockets } from "../support/centrifuge.js";
import {
  backEnd,
  clusterWithTokens,
  nodeWithTokens,
  operate,
  tokenOf,
  untilSubscribers,
} from "../support/deployment.js";
import { balancer } from "../support/network.js";
import { follow, openPhone, type Phone, SUBSCRIBING_SDKS } from "../support/phones.js";
import { OPTIONS, type SingleNode, temporaryFile, untilReady } from "../support/processes.js";

const LARGE_BYTES = 1 << 20;

/** Publishes numbered messages to one topic all the time, until `stop`. */
class Feed {
  /** What a subscriber has to report. */
  readonly lines: string[] = [];
  readonly #finished: Promise<void>;
  #largeMessagesDue = 0;
  #isStopped = false;

  constructor(t: TestContext, publish: ReturnType<typeof backEnd>, topic: string) {
    this.#finished = this.#run(publish, topic);
    t.after(() => (this.#isStopped = true));
  }

  /** Returns when one large message is stored, while the next one is on its way. */
  async sendLargeMessages(): Promise<void> {
    this.#largeMessagesDue = 2;
    while (this.#largeMessagesDue > 0) await Promise.race([sleep(1), this.#finished]);
  }

  /** Returns when a few more messages are stored. */
  async advance(): Promise<void> {
    const count = this.lines.length + 5;
    while (this.lines.length < count) await Promise.race([sleep(10), this.#finished]);
  }

  async stop(): Promise<void> {
    await this.advance();
    this.#isStopped = true;
    await this.#finished;
  }

  async #run(publish: ReturnType<typeof backEnd>, topic: string): Promise<void> {
    while (!this.#isStopped) {
      let body = Buffer.from(String(this.lines.length));
      if (this.#largeMessagesDue > 0) {
        this.#largeMessagesDue--;
        body = Buffer.concat([body, Buffer.from(" "), randomBytes(LARGE_BYTES)], LARGE_BYTES);
      }
      await publish(topic, body);
      this.lines.push(`message ${topic} ${shown(body)}`);
      await sleep(20);
    }
  }
}

function openPhones(t: TestContext, address: string): Phone[] {
  return SUBSCRIBING_SDKS.map((sdk) => openPhone(t, sdk, address, () => tokenOf(sdk)));
}

async function each(phones: Phone[], step: (phone: Phone) => Promise<unknown>): Promise<void> {
  const named = (phone: Phone) => (cause: unknown) => {
    throw new Error(`the SDK for ${phone.sdk} has failed`, { cause });
  };
  await Promise.all(phones.map((phone) => step(phone).catch(named(phone))));
}

/** The node that has ordered this message. */
async function leaderOf(nodes: SingleNode[], { partition, position }: Receipt): Promise<SingleNode> {
  const get = async (node: SingleNode, path: string) => (await fetch(`http://${node.admin}${path}`)).json();
  const { events } = await get(nodes[0]!, `/why/message?partition=${partition}&position=${position}`);
  const leader = events.find(({ type }: { type: string }) => type === "appended").node;
  const statuses = await Promise.all(nodes.map((node) => get(node, "/cluster")));
  return nodes[statuses.findIndex(({ node }) => node === leader)]!;
}

test("no message is lost or repeated through a killed node and a rolling restart", OPTIONS, async (t) => {
  const nodes = await clusterWithTokens(t);
  const front = await balancer(t, nodes);
  const publish = backEnd(t, (await balancer(t, nodes)).address);

  // The phones lose their own node and the leader of their topic at once.
  const leader = await leaderOf(nodes, await publish("chat.1", "before"));
  const phones = openPhones(t, front.address);
  for (const phone of phones) {
    front.sendNextTo(leader);
    await follow(phone, "chat.1");
  }
  const feed = new Feed(t, publish, "chat.1");
  await feed.advance();

  const restart = async (node: SingleNode, signal: string) => {
    await feed.sendLargeMessages();
    process.kill(node.pid, signal);
    await node.exited;
    await feed.advance();
    await node.restart();
    await untilReady(node);
  };
  await restart(leader, "SIGKILL");
  for (const node of nodes) await restart(node, "SIGTERM");
  await feed.stop();

  // A repetition of the feed's last messages would come before this one.
  await publish("chat.1", "end");
  await each(phones, ({ events }) => events.expectAmongRecoveries(...feed.lines, "message chat.1 end"));
  assert.ok(front.targets.length >= 3 * phones.length, "the faults have interrupted the phones");
  t.diagnostic(`${SUBSCRIBING_SDKS.join(", ")}: ${feed.lines.length} messages each`);
});

test("split of the partition is invisible to connected and to absent clients", OPTIONS, async (t) => {
  const { node, publish } = await nodeWithTokens(t);
  const connected = openPhones(t, node.clients);
  const absent = openPhones(t, node.clients);
  await each([...connected, ...absent], (phone) => follow(phone, "device.7.state"));

  // Other topics of the partition leave holes in the offsets.
  await publish("device.8.state", "other");
  const before = await publish("device.7.state", "before");
  await each([...connected, ...absent], ({ events }) => events.expect("message device.7.state before"));
  await each(absent, (phone) => phone.ask("disconnect"));
  await untilSubscribers(node, "device.7.state", connected.length);

  const feed = new Feed(t, publish, "device.7.state");
  await feed.advance();
  const classes = temporaryFile(t, "classes.toml", '[[class]]\npattern = "device.{id}.>"\n');
  await operate(node, "classes", "apply", classes, "--yes");
  await feed.stop();
  const after = await publish("device.7.state", "after");
  assert.notEqual(after.partition, before.partition);

  const lines = [...feed.lines, "message device.7.state after"];
  await each(connected, ({ events }) => events.expect(...lines));
  await each(absent, (phone) => phone.ask("connect"));
  await each(absent, ({ events }) => events.expectAmongRecoveries(...lines));

  // The position that a client has reached across the split is good for a resume too.
  await each(connected, (phone) => phone.ask("disconnect"));
  await untilSubscribers(node, "device.7.state", absent.length);
  await publish("device.7.state", "last");
  await each(connected, (phone) => phone.ask("connect"));
  await each(connected, ({ events }) => events.expectAmongRecoveries("message device.7.state last"));
});

test("real gaps are reported as failed recoveries", OPTIONS, async (t) => {
  const { node } = await nodeWithTokens(t);
  const { address } = await balancer(t, [node]);
  const publish = backEnd(t, address);
  const phones = openPhones(t, address);
  await each(phones, (phone) => follow(phone, "short.1"));

  await t.test("messages were evicted while the client was away", async () => {
    await each(phones, (phone) => phone.ask("disconnect"));
    await untilSubscribers(node, "short.1", 0);
    await publish("short.1", "1", "2", "3", "4", "5");
    await each(phones, (phone) => phone.ask("connect"));
    await each(phones, ({ events }) =>
      events.expect("gap short.1", "message short.1 4", "message short.1 5"),
    );
  });

  await t.test("the only node has restarted, and has lost its memory", async () => {
    process.kill(node.pid, "SIGKILL");
    await node.restart();
    await each(phones, ({ events }) => events.expect("gap short.1"));
    await publish("short.1", "6");
    await each(phones, ({ events }) => events.expect("message short.1 6"));
  });
});

test("connected client that reads too slowly is told of each gap", OPTIONS, async (t) => {
  const { node, publish } = await nodeWithTokens(t);
  const { sockets, websocket } = watchedSockets();
  const { client, events, subscribe } = sdkClient(t, urlOf(node.clients), {
    token: tokenOf("ann"),
    websocket,
  });
  subscribe("short.1");
  client.connect();
  await events.expect("subscribed short.1");

  // The buffers of a socket can't take that many.
  const count = 24;
  sockets[0]!.pause();
  for (let n = 1; n <= count; n++) await publish("short.1", Buffer.alloc(LARGE_BYTES, `${n} `));
  sockets[0]!.resume();

  let received = 0;
  let last = 0;
  let isGapReported = false;
  while (last < count) {
    const [type, , word] = (await events.next()).split(" ");
    if (type === "gap") isGapReported = true;
    if (type === "gap" || type === "recovered") continue;
    const number = Number(word);
    assert.ok(isGapReported ? number > last + 1 : number === last + 1, `${type} ${number} follows ${last}`);
    received++;
    last = number;
    isGapReported = false;
  }
  assert.ok(received < count, "messages were evicted");
});

test("topics of the token resume, and report a gap, without a subscribe", OPTIONS, async (t) => {
  const { node, publish } = await nodeWithTokens(t);
  const token = tokenOf("ann", { topics: ["user.${sub}.msg", "short.1"] });
  const { client, events } = sdkClient(t, urlOf(node.clients), { token });
  client.connect();
  await events.expectUnordered("subscribed user.ann.msg", "subscribed short.1");
  await publish("user.ann.msg", "live");
  await events.expect("message user.ann.msg live");

  client.disconnect();
  await publish("user.ann.msg", "missed");
  await publish("short.1", "1", "2", "3");
  client.connect();
  await events.expectUnordered("recovered user.ann.msg", "gap short.1");
  await events.expectUnordered("message user.ann.msg missed", "message short.1 2", "message short.1 3");
});
