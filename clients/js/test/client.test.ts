// The public interface without a node: options, signals, status events, and the package itself.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { type AddressInfo, createServer } from "node:net";
import { test } from "node:test";
import { gzipSync } from "node:zlib";
import { connect } from "multibeam";
import { Line } from "./support/line.js";
import { read } from "./support/files.js";
import { OPTIONS } from "./support/processes.js";
import { scripted, settled } from "./support/scripted.js";

// The README says 27 KB.
const BUNDLE_GZIPPED_BYTES_MAX = 27_500;

test("bundle for browsers is small and imports nothing", (t) => {
  const bundle = read("clients/js/dist/multibeam.min.js");
  const bytes = gzipSync(bundle, { level: 9 }).length;
  t.diagnostic(`${bytes} bytes gzipped`);
  assert.ok(bytes < BUNDLE_GZIPPED_BYTES_MAX, `${bytes} bytes`);
  assert.doesNotMatch(bundle, /\bimport\b|\brequire\b|\bBuffer\b|\bprocess\./);
  assert.equal(JSON.parse(read("clients/js/package.json")).dependencies, undefined);
});

test("bundle renames no property of the public interface or of the runtime", () => {
  const renamed = new Set(read("clients/js/internal-properties.txt").replace(/#.*/g, "").match(/\w+/g));
  const ofStores = ["stores", "stores/listening", "stores/messages", "stores/snapshots"];
  const ofClient = ["client", "config", "errors", "events", "presence", "subscription", "wire/position"];
  const files = [...ofClient, ...ofStores];
  const declarations = files.map((file) => read(`clients/js/dist/${file}.d.ts`)).join("");
  const visible = declarations.replace(/^export interface (Owner|Config|News|Reporter)\b[^]*?^}/gm, "");
  const members = [...visible.matchAll(/^ +(?:readonly |get )?(\w+)[?:(]/gm)].map(([, name]) => name!);
  assert.ok(members.includes("ackedCursor"));
  const classes = [
    Object,
    Array,
    String,
    Map,
    Set,
    Promise,
    Error,
    RegExp,
    Uint8Array,
    DataView,
    TextEncoder,
  ];
  const webClasses = [URL, EventTarget, AbortController, AbortSignal];
  const objects = [Math, JSON, ...[...classes, ...webClasses].flatMap((it) => [it, it.prototype])];
  const builtIn = [...objects, Object.getPrototypeOf(Uint8Array.prototype)].flatMap(
    Object.getOwnPropertyNames,
  );
  assert.deepEqual(
    [...members, ...builtIn].filter((name) => renamed.has(name)),
    [],
  );
});

test("bundle renames no property that the code tests with `in`", () => {
  const renamed = new Set(read("clients/js/internal-properties.txt").replace(/#.*/g, "").match(/\w+/g));
  const tested = [...read("clients/js/dist/multibeam.min.js").matchAll(/"(\w+)"in\b/g)].map(
    ([, name]) => name!,
  );
  assert.ok(tested.length > 0);
  assert.deepEqual(
    tested.filter((name) => renamed.has(name)),
    [],
  );
});

test("reading the history or the current cursor does not make the user present", async (t) => {
  const { client, socket } = scripted(t);
  for (const call of [client.history("room"), client.currentCursor("room")]) call.catch(() => {});
  client.subscribe("room");
  const node = await socket(0);
  await node.answer("WELCOME");
  const requests = node.frames.filter(({ words }) => words[0] === "SUBSCRIBE");
  assert.deepEqual(
    requests.map((request) => request.flag("presence", true)),
    [false, false, true],
  );
});

test("invalid servers and options throw", () => {
  for (const urls of [[], "http://node:1", ["ws://node:1", "node:2"], "node:port"]) {
    assert.throws(() => connect(urls), TypeError);
  }
  for (const options of [
    { windowBytes: 0 },
    { connectTimeoutMs: NaN },
    { backoffMsMax: 99 },
    { token: "ö".repeat(8193) },
  ]) {
    assert.throws(() => connect("node:1", options), RangeError);
  }
});

test("last event of a group is acknowledged by close, but not by leaving the loop", OPTIONS, async (t) => {
  for (const closes of [true, false]) {
    const { client, socket } = scripted(t);
    const node = await socket(0);
    assert.throws(() => client.subscribe("a.b", { group: "g", start: "first" }), { kind: "invalid" });
    const member = client.subscribe("a.b", { group: "g" });
    await node.answer("WELCOME");
    await node.answer("SUBSCRIBED ack=1 subscription=1 channel=5 from=1:0");
    for (const offset of [1, 2, 3]) await node.answer(`DATA channel=5 position=1:${offset}`);
    for await (const event of member) {
      if (event.type !== "message" || event.position.offset < 2n) continue;
      if (closes) member.close();
      break;
    }
    await settled();
    const unsubscribe = node.frames.find(({ words }) => words[0] === "UNSUBSCRIBE");
    Line.parse(`UNSUBSCRIBE ack=${closes ? 2 : 1}`).assertMatches(unsubscribe);
  }
});

test("named nodes take the scheme of the configured servers", OPTIONS, async (t) => {
  const { socket } = scripted(t, ["wss://push.example/path", "wss://[::1]:7400/"]);
  await (await socket(0)).answer("WELCOME try=[::1]:7400 try=n3:7400");
  (await socket(0)).close();
  (await socket(1)).close();
  const urls = await Promise.all([0, 1, 2].map(async (index) => (await socket(index)).url));
  assert.deepEqual(urls, ["wss://push.example:443/path", "wss://[::1]:7400", "wss://n3:7400"]);
});

test("publishes of one turn share a write, in WebSocket messages of at most 64 KiB", OPTIONS, async (t) => {
  const { client, socket } = scripted(t);
  const first = await socket(0);
  await first.answer("WELCOME");
  const published = Promise.all([1, 2, 3].map(() => client.publish("a", new Uint8Array(30_000))));
  await first.answer("ACK ack=3");
  await published;
  assert.deepEqual(first.sizes.slice(1), [65_536, 3 * 30_020 - 65_536]);
});

test("refreshToken resolves after a new token, and rejects if the function fails", OPTIONS, async (t) => {
  const calls = [() => "one", () => "two", () => assert.fail("backend is down")];
  const token = async () => (calls.shift() ?? (() => new Promise<string>(() => {})))();
  const { client, socket } = scripted(t, undefined, { token });
  const first = await socket(0);
  await first.answer("WELCOME features=15");
  await client.refreshToken();
  client.subscribe("a");
  await settled();
  assert.deepEqual(
    first.frames.map((frame) => frame.field("token") ?? frame.field("topic")),
    ["one", "two", "a"],
  );
  await assert.rejects(client.refreshToken(), { kind: "token", message: /backend is down/ });
  const pending = assert.rejects(client.refreshToken(), { kind: "closed" });
  await client.close();
  await pending;
});

test("refreshToken rejects also if the next attempt is already due", OPTIONS, async (t) => {
  let nowMs = 0;
  t.mock.method(performance, "now", () => (nowMs += 2));
  const calls = [() => "one", () => assert.fail("backend is down")];
  const token = async () => (calls.shift() ?? (() => new Promise<string>(() => {})))();
  const { client, socket } = scripted(t, undefined, { token });
  await (await socket(0)).answer("WELCOME features=15");
  const outcome = await Promise.race([client.refreshToken().catch((error) => error.message), settled()]);
  assert.match(outcome ?? "still pending", /backend is down/);
});

test("call of the token function of a subscription is aborted when that ends", OPTIONS, async (t) => {
  const { client } = scripted(t, undefined, { tokenTimeoutMs: Infinity });
  assert.throws(() => client.subscribe("a", { token: 42 as never }), RangeError);
  const signals: AbortSignal[] = [];
  const token = (signal: AbortSignal) => new Promise<string>(() => signals.push(signal));
  const aborted = async () => (await settled(), signals.map((signal) => signal.aborted));
  const [first] = [client.subscribe("a", { token }), client.presence("b", { token })];
  assert.deepEqual(await aborted(), [false, false]);
  first.close();
  assert.deepEqual(await aborted(), [true, false]);
  await client.close();
  assert.deepEqual(await aborted(), [true, true]);
});

test("each change of the status is an event", OPTIONS, async (t) => {
  const { client, socket } = scripted(t);
  const states: string[] = [];
  client.addEventListener("status", ({ status }) => states.push(status.state));
  const first = await socket(0);
  await first.answer("WELCOME");
  await client.waitConnected();
  await first.answer("GOAWAY reason=2 retry_after_ms=3600000");
  first.onmessage({ data: "text" });
  await settled();
  assert.equal(client.status.lastError?.message, "node:1 is disconnected: it sent a text message");
  await client.close();
  assert.deepEqual(states, ["connecting", "connected", "stale", "waiting", "closed"]);
});

test("aborted publish counts as not stored only if it was not sent", OPTIONS, async (t) => {
  const { client, socket } = scripted(t);
  await (await socket(0)).answer("WELCOME requests=1");
  const controller = new AbortController();
  const { signal } = controller;
  const [sent, unsent] = [client.publish("a", "", { signal }), client.publish("b", "", { signal })];
  await settled();
  controller.abort("reason");
  await assert.rejects(sent, { kind: "unconfirmed", outcome: "unknown", cause: "reason" });
  await assert.rejects(unsent, { kind: "aborted", outcome: "not_stored", cause: "reason" });
  await (await socket(0)).answer("ACK ack=1");
  await assert.rejects(client.publish("c", "", { signal }), { kind: "aborted" });
  assert.deepEqual(
    (await socket(0)).frames.flatMap((frame) => frame.all("topic")),
    ["a"],
  );
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

test(
  "publish ends at its deadline, and rejects a body that is neither text nor bytes",
  OPTIONS,
  async (t) => {
    const { client } = scripted(t);
    await assert.rejects(client.publish("a", "", { deadlineMs: 5 }), { kind: "timed_out" });
    await assert.rejects(client.publish("a", { some: "object" } as never), { kind: "invalid" });
  },
);

test("signal, close and break end a subscription and unsubscribe", OPTIONS, async (t) => {
  const { client, socket } = scripted(t);
  const first = await socket(0);
  await first.answer("WELCOME");
  const controller = new AbortController();
  const aborted = client.subscribe("a", { signal: controller.signal })[Symbol.asyncIterator]().next();
  const [closed, left] = [client.subscribe("b"), client.subscribe("c")];
  const pending = closed[Symbol.asyncIterator]().next();
  await first.answer("SUBSCRIBED subscription=3 channel=1 from=1:5");
  controller.abort(new Error("reason"));
  await assert.rejects(aborted, /reason/);
  closed.close();
  assert.equal((await pending).done, true);
  for await (const _ of left) break;
  await settled();
  const unsubscribed = first.frames.filter(({ words }) => words[0] === "UNSUBSCRIBE");
  assert.deepEqual([unsubscribed.length, left.cursor], [3, "1:5"]);
});

test("close ends waiting subscriptions and calls", OPTIONS, async (t) => {
  const { client } = scripted(t);
  const pending = client.subscribe("a")[Symbol.asyncIterator]().next();
  const waiting = assert.rejects(client.waitConnected(), { kind: "closed" });
  await settled();
  await client.close();
  assert.equal((await pending).done, true);
  await waiting;
});

test(
  "token function that throws, hangs or returns no string is aborted and called again",
  OPTIONS,
  async (t) => {
    // Time passes only between turns of the event loop, so that a busy machine cannot make the other calls late.
    let nowMs = 0;
    t.mock.method(performance, "now", () => nowMs);
    const clock = setInterval(() => nowMs++, 1);
    t.after(() => clearInterval(clock));
    const signals: AbortSignal[] = [];
    let finishLate!: (token: string) => void;
    const calls = [
      () => assert.fail("backend is down"),
      () => new Promise<string>((resolve) => (finishLate = resolve)),
      async () => {
        finishLate("too late");
        await null;
        await null;
        return undefined as never;
      },
      () => "good",
    ];
    const token = (signal: AbortSignal) => calls[signals.push(signal) - 1]!();
    const { client, socket } = scripted(t, undefined, { token, tokenTimeoutMs: 5 });
    const errors = new Set<string | undefined>();
    client.addEventListener("status", ({ status }) => errors.add(status.lastError?.message));
    await assert.rejects(client.waitConnected(), { kind: "token", retryable: true });
    await (await socket(0)).answer("WELCOME features=15");
    assert.equal((await socket(0)).frames[0]!.field("token"), "good");
    assert.deepEqual(
      signals.map(({ aborted }) => aborted),
      [false, true, false, false],
    );
    assert.deepEqual(
      [...errors],
      [
        "token function failed: AssertionError [ERR_ASSERTION]: backend is down",
        "token function failed: no result within 5 ms",
        "token function failed: token must be a string of at most 16384 bytes",
      ],
    );
  },
);

test("topics of the token are subscribed while a loop asks for them", OPTIONS, async (t) => {
  const { client, socket } = scripted(t, undefined, { token: "one" });
  const first = await socket(0);
  const subscribed = () => first.frames.flatMap((frame) => frame.all("topic"));
  await first.answer("WELCOME features=15");
  await first.answer("AUTHORIZED valid_ms=60000 topic=a");
  assert.deepEqual(subscribed(), []);
  const subscriptions = client.tokenSubscriptions();
  const ended = (await subscriptions.next()).value![Symbol.asyncIterator]().next();
  const second = subscriptions.next();
  await first.answer("AUTHORIZED valid_ms=60000 topic=b");
  assert.deepEqual([(await ended).done, (await second).value?.topic], [true, "b"]);
  await subscriptions.return(undefined);
  await first.answer("AUTHORIZED valid_ms=60000 topic=b topic=c");
  assert.deepEqual(subscribed(), ["a", "b"]);
});

test("waitConnected rejects when no server is reachable", OPTIONS, async (t) => {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  const client = connect(`127.0.0.1:${port}`);
  t.after(() => client.close());
  await assert.rejects(client.waitConnected(), {
    kind: "unreachable",
    retryable: true,
    message: /ECONNREFUSED/,
  });
});

test("bundle that nodes serve is the current one", () => {
  const isCurrent = read("node/src/http/page/multibeam.min.js") === read("clients/js/dist/multibeam.min.js");
  assert.ok(isCurrent, "the copy in node/src/http/page differs; run `npm run embed`");
});
