// The public interface without a node: metadata of messages, replays, and pages of history.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import type { HistoryPage, HistoryRange, Subscription } from "multibeam";
import { Line } from "./support/line.js";
import { OPTIONS } from "./support/processes.js";
import { scripted, settled } from "./support/scripted.js";

/** A connected client, and its node. */
async function connected(t: TestContext, welcome = "WELCOME") {
  const { client, socket } = scripted(t, undefined, { windowBytes: 4 << 20 });
  let index = 0;
  let current = await socket(index);
  await current.answer(welcome);
  const node = {
    async send(...frames: string[]) {
      for (const frame of frames) await current.answer(frame);
    },
    /** Compares the newest frame of the same type that the client has sent. */
    async expect(text: string) {
      await settled();
      const line = Line.parse(text);
      line.assertMatches(current.frames.filter(({ words }) => words[0] === line.words[0]).at(-1));
    },
    async reconnect() {
      current.close();
      current = await socket(++index);
      await current.answer(welcome);
    },
  };
  return { client, node };
}

async function next(subscription: Subscription) {
  return (await subscription[Symbol.asyncIterator]().next()).value;
}

/** The bodies and gaps of a page, its cursor, and whether there is more. */
async function summary(page: Promise<HistoryPage>) {
  const { events, cursor, more } = await page;
  const texts = events.map((it) => (it.type === "message" ? it.text() : `gap(${it.from},${it.to})`));
  return [texts.join(" "), cursor, more];
}

/** A message of the filter `a.*`. Its body is its time. */
function data(channel: number, offset: number, prev: number, time: number): string {
  return `DATA channel=${channel} position=1:${offset} prev=${prev} time=${time} topic=a.b body=${time}`;
}

/** The answer for a filter with a partition for each head. Partition N has channel 10 + N. */
function subscribed(subscription: number, ...heads: number[]): string {
  const parts = heads.map((head, at) => `channel=${10 + at} partition=${at} from=1:0 head=1:${head}`);
  return `SUBSCRIBED subscription=${subscription} ${parts.join(" ")}`;
}

test("message has its time, sender, headers and last-value flag", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const subscription = client.subscribe("a");
  await node.send(
    "SUBSCRIBED subscription=1 channel=5 from=1:0",
    "DATA channel=5 position=1:1 time=1800000000000 sender=ann header=$qos:1 header=__proto__:x last_value=yes",
    "DATA channel=5 position=1:2 time=7",
  );
  await next(subscription);
  const metadata = async () => {
    const event = await next(subscription);
    assert.ok(event?.type === "message");
    return [event.time, event.sender, event.headers, event.lastValue];
  };
  assert.deepEqual(await metadata(), [new Date(18e11), "ann", { $qos: "1", ["__proto__"]: "x" }, true]);
  assert.deepEqual(await metadata(), [new Date(7), undefined, {}, false]);
});

test("message parses its body as JSON", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const subscription = client.subscribe("a");
  await node.send("SUBSCRIBED subscription=1 channel=5 from=1:0", "DATA channel=5 position=1:1 body=[7]");
  await next(subscription);
  const event = await next(subscription);
  assert.deepEqual(event?.type === "message" && event.json(), [7]);
});

test("publish copies its headers and repeats them with the last-value flag", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const headers = new Map([["unit", "°C"]]);
  const published = client.publish("a", "21", { headers, lastValue: true });
  await node.expect("DATA header=unit:°C last_value=yes body=21");
  headers.clear();
  await node.reconnect();
  await node.expect("DATA retry_of=1 header=unit:°C last_value=yes body=21");
  await node.send("ACK ack=1");
  await published;
});

test("headers are checked before a publish is sent", OPTIONS, async (t) => {
  const { client } = scripted(t);
  const many = (count: number) => Object.fromEntries(Array.from({ length: count }, (_, n) => [`h${n}`, ""]));
  const check = (kind: string, headers: object, bytes = 0) =>
    assert.rejects(client.publish("a", new Uint8Array(bytes), { headers: headers as never, deadlineMs: 0 }), {
      kind,
    });
  for (const name of ["", "$a", "a b", "ö", "a\n", "n".repeat(65)]) await check("invalid", { [name]: "" });
  const twice = ["1", "2"].map((value) => ["a", value]);
  for (const headers of [many(33), { a: "x".repeat(4093) }, { a: 1 }, twice]) await check("invalid", headers);
  await check("invalid", { a: "b" }, (16 << 20) + 1);
  // A valid publish waits for a connection until its deadline.
  for (const headers of [many(32), { a: "x".repeat(4092) }, { ["n".repeat(64)]: "", a$: "" }])
    await check("timed_out", headers);
  await check("timed_out", { a: "b" }, 65_020);
});

test("replay of values continues after a reconnect in the unfinished partitions", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  client.subscribe("a.*", { start: "values" });
  await node.expect("SUBSCRIBE start=values cursor=-");
  await node.send(subscribed(1, 9, 4, 0), data(10, 3, 0, 1), data(11, 4, 0, 1));
  const finished = "cursor=partition 1 at 1:4 cursor=partition 2 at 1:0";
  await node.reconnect();
  await node.expect(`SUBSCRIBE start=values cursor=partition 0 at 1:3 replay to 9 ${finished}`);
  await node.send(subscribed(1, 20, 20, 20), data(10, 7, 3, 1));
  await node.reconnect();
  await node.expect(`SUBSCRIBE start=values cursor=partition 0 at 1:7 replay to 9 ${finished}`);
  await node.send(subscribed(1, 30, 30, 30), "PROGRESS channel=10 to=1:9");
  await node.reconnect();
  await node.expect(`SUBSCRIBE start=after each cursor=partition 0 at 1:9 ${finished}`);
});

test("replay is requested again for a partition that was unreachable", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  client.subscribe("a.*", { start: "values" });
  await node.send(`${subscribed(1, 0)} channel=11 partition=1 waits=yes`);
  await node.reconnect();
  await node.expect("SUBSCRIBE start=values cursor=partition 0 at 1:0");
  await node.send(subscribed(1, 5, 6));
  await node.reconnect();
  await node.expect("SUBSCRIBE start=values cursor=partition 0 at 1:0 cursor=partition 1 at 1:0 replay to 6");
});

test("cursors of a replay that do not fit into one frame are sent ahead", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  client.subscribe("a.*", { start: "values" });
  await node.send(
    subscribed(1, ...Array(256).fill(5)).replace("SUBSCRIBED", "PARTS"),
    "SUBSCRIBED subscription=1 channel=300 partition=256 from=1:0 head=1:5",
  );
  await node.reconnect();
  await node.expect("CURSORS");
  await node.expect("SUBSCRIBE start=values cursor=partition 256 at 1:0 replay to 5");
});

test("subscription to a topic begins at a date", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  assert.throws(() => client.subscribe("a", { start: new Date(NaN) }), { kind: "invalid" });
  client.subscribe("a", { start: new Date(5000) });
  await node.send("SUBSCRIBED subscription=1 channel=5 partition=3 from=1:0 head=1:8");
  await node.reconnect();
  await node.expect("SUBSCRIBE start=since 5000 cursor=partition 0 at 1:0 replay to 8");
  await node.send(
    "SUBSCRIBED subscription=1 channel=5 partition=3 from=1:0 head=1:9",
    "PROGRESS channel=5 to=1:8",
  );
  await node.reconnect();
  await node.expect("SUBSCRIBE start=after 1:8");
});

test("history pages backwards over several partitions", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const newest = client.history("a.*", { limit: 3 });
  await node.expect("SUBSCRIBE start=recent 4 cursor=-");
  await node.send(subscribed(1, 6, 9, 2), data(10, 2, 0, 20), data(10, 6, 2, 50), data(10, 7, 6, 99));
  await node.send("GAP channel=11 from=1:0 to=1:3 reason=overflow", data(11, 4, 3, 40), data(11, 8, 4, 60));
  await node.send(data(12, 2, 0, 10), "PROGRESS channel=11 to=1:9");
  assert.deepEqual(await summary(newest), ["40 50 60", "0/0=1:5,0/1=1:3,0/2=1:2", true]);
  await node.expect("UNSUBSCRIBE subscription=1");

  const older = client.history("a.*", { limit: 3, before: (await newest).cursor });
  const cursors = [5, 3, 2].map((end, at) => `cursor=partition ${at} at 1:0 replay to ${end}`);
  await node.expect(`SUBSCRIBE start=recent 4 ${cursors.join(" ")}`);
  await node.send(subscribed(2, 7, 9, 2), data(10, 2, 0, 20), data(10, 6, 2, 50), data(12, 2, 0, 10));
  await node.send("GAP channel=11 from=1:0 to=1:4 reason=overflow");
  assert.deepEqual(await summary(older), ["gap(1:0,1:3) 10 20", "0/0=1:1,0/1=1:3,0/2=1:1", false]);
});

test("older page has nothing from a partition that has begun empty since", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const page = client.history("a.*", { before: "0/0=1:2" });
  await node.send(`${subscribed(1, 9)} channel=11 partition=1 from=2:0 head=2:1`);
  await node.send("DATA channel=11 position=2:1 topic=a.b", data(10, 2, 0, 20));
  assert.deepEqual(await summary(page), ["20", "0/0=1:1,0/1=2:0", false]);
});

test("older page continues with what a restore has kept", OPTIONS, async (t) => {
  const { client, node } = await connected(t, "WELCOME features=39");
  const page = client.history("a.b", { before: "1:5" });
  await node.send("SUBSCRIBED subscription=1 channel=10 gap=yes from=2:0 head=2:3");
  await node.send("DATA channel=10 position=2:3 prev=0 time=30 body=30");
  assert.deepEqual(await summary(page), ["30 gap(1:3,2:3)", "2:2", false]);
});

test("page of a filter has one gap for an uncertain range", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const page = client.history("a.*");
  await node.send(subscribed(1, 6), "GAP channel=10 from=1:0 to=1:2 reason=uncertain", data(10, 3, 2, 30));
  await node.send("GAP channel=10 from=1:3 to=1:5 reason=uncertain", data(10, 6, 5, 60));
  assert.deepEqual(await summary(page), ["gap(1:0,1:5) 30 60", "0/0=1:2", false]);
});

test("older page has the messages that a split has moved since", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const page = client.history("a.*", { before: "0/0=1:2" });
  await node.send(subscribed(1, 9, 2), data(11, 1, 0, 10), data(11, 7, 1, 70), data(10, 2, 0, 20));
  assert.deepEqual(await summary(page), ["10 20", "0/0=1:1,0/1=1:0", false]);
});

test("page is read again if its partitions split meanwhile", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const page = client.history("a.*");
  await node.expect("SUBSCRIBE subscription=1");
  await node.send(subscribed(1, 2), subscribed(1, 2, 2));
  await node.expect("SUBSCRIBE subscription=2");
  await node.send(subscribed(2, 2, 1), data(11, 1, 0, 10), data(10, 2, 0, 20));
  assert.deepEqual(await summary(page), ["10 20", "0/0=1:1,0/1=1:0", false]);
});

test("history keeps its end over a reconnect", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const page = client.history("a.b", { before: "1:5" });
  await node.send(subscribed(1, 9), data(10, 2, 0, 20));
  await node.reconnect();
  await node.expect("SUBSCRIBE start=recent 101 cursor=partition 0 at 1:2 replay to 5");
  await node.send(subscribed(1, 12), data(10, 5, 2, 50));
  assert.deepEqual(await summary(page), ["20 50", "1:1", false]);
});

test("history pages forwards without returning to messages before its time", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const first = client.history("a.*", { limit: 2, since: new Date(10) });
  await node.expect("SUBSCRIBE start=since 10");
  await node.send(subscribed(1, 9, 7, 4), data(10, 3, 0, 10), data(10, 4, 3, 30), data(10, 9, 4, 40));
  await node.send(data(11, 7, 0, 50), data(12, 4, 0, 20));
  assert.deepEqual(await summary(first), ["10 20", "0/0=1:3,0/1=1:6,0/2=1:4", true]);

  const second = client.history("a.*", { after: (await first).cursor });
  await node.expect(
    "SUBSCRIBE start=after each cursor=partition 0 at 1:3 cursor=partition 1 at 1:6 cursor=partition 2 at 1:4",
  );
  await node.send(subscribed(2, 9, 7, 4), data(11, 7, 6, 50), data(10, 4, 3, 30), data(10, 9, 4, 40));
  assert.deepEqual(await summary(second), ["30 40 50", "0/0=1:9,0/1=1:7,0/2=1:4", false]);
});

test("page of history ends once its bodies exceed 1 MiB", OPTIONS, async (t) => {
  for (const [oldest, cursor] of [
    [true, "1:18"],
    [false, "1:2"],
  ] as const) {
    const { client, node } = await connected(t);
    const pending = client.history("a", { oldest });
    await node.send(subscribed(1, 20));
    for (let n = 1; n <= 20; n++) await node.send(`DATA channel=10 position=1:${n} size=60000`);
    const page = await pending;
    assert.deepEqual([page.events.length, page.cursor, page.more], [18, cursor, true]);
  }
});

test("full page at the largest limit reports that there may be more", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const page = client.history("a", { limit: 1000 });
  await node.expect("SUBSCRIBE start=recent 1000");
  await node.send(subscribed(1, 1000));
  for (let n = 1; n <= 1000; n++) await node.send(`DATA channel=10 position=1:${n}`);
  assert.deepEqual([(await page).events.length, (await page).more], [1000, true]);
});

test("history fails instead of returning a shorter page", OPTIONS, async (t) => {
  const { client, node } = await connected(t);
  const refused = assert.rejects(client.history("a"), { kind: "refused", number: 19 });
  await node.send("ERROR ref_seq=1 code=19 outcome=not_stored");
  const unreachable = assert.rejects(client.history("a.*"), { kind: "unreachable", retryable: true });
  await node.send(`${subscribed(2, 0)} channel=11 partition=1 waits=yes`);
  const replaced = assert.rejects(client.history("a.*"), { kind: "unreachable" });
  await node.send(subscribed(3, 0, 5), subscribed(3, 0));
  const controller = new AbortController();
  const aborted = assert.rejects(client.history("a", { signal: controller.signal }), /reason/);
  await node.expect("SUBSCRIBE subscription=4");
  controller.abort(new Error("reason"));
  await node.expect("UNSUBSCRIBE subscription=4");
  await Promise.all([refused, unreachable, replaced, aborted]);
  await Promise.all([assert.rejects(client.history("a"), { kind: "closed" }), client.close()]);
});

test("history rejects an invalid range", OPTIONS, async (t) => {
  const { client } = scripted(t);
  const limits = [0, 1001, 1.5].map((limit) => ({ limit }));
  const starts: HistoryRange[] = [{ before: "0/0=1:1" }, { after: "first" }, { before: "1:1", oldest: true }];
  for (const range of [...limits, ...starts])
    await assert.rejects(client.history("a", range), { kind: "invalid" });
});
