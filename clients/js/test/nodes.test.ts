// The public interface against real nodes.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { promisify } from "node:util";
import { type Client, type connect, ErrorCode, type HistoryRange } from "multibeam";
import { WebSocket } from "ws";
import { next, nextMessage, open, PATIENT, subscribed } from "./support/clients.js";
import { pathOf, read } from "./support/files.js";
import { balancer } from "./support/network.js";
import {
  BINARY,
  cluster,
  configuredCluster,
  OPTIONS,
  serve,
  serveWithoutBursts,
} from "./support/processes.js";
import { type Claims, Issuer, revoke, serveWithKeys } from "./support/tokens.js";

const run = promisify(execFile);

/** With this window a subscriber is far behind at a fault, so that the next node has to replay. */
const LAGGING = { ...PATIENT, windowBytes: 1024 };

/** A WebSocket class that trusts `ca`. After `cut`, the next message of the node is lost with its connection. */
function webSocketClass(ca: Buffer) {
  let isCutDue = false;
  class Breakable extends WebSocket {
    #isCut = false;

    constructor(url: string, protocol: string) {
      super(url, protocol, { ca });
    }

    override emit(name: string | symbol, ...args: unknown[]): boolean {
      if (name === "message" && isCutDue) {
        [isCutDue, this.#isCut] = [false, true];
        this.terminate();
      }
      return !(name === "message" && this.#isCut) && super.emit(name, ...args);
    }
  }
  return { WebSocket: Breakable, cut: () => (isCutDue = true) };
}

/**
 * Publishes numbered messages and reads them with the same client. `fault` comes while publishes are unanswered and
 * messages unread. Each number must arrive once, in order, unless the node refused it or left its outcome unknown.
 */
async function checkNothingIsLostOrRepeated(
  t: TestContext,
  client: Client,
  fault: () => void,
): Promise<void> {
  const alarms = await subscribed(client, "alarm.*");
  const results: Promise<string>[] = [];
  const publish = (count: number) => {
    for (let n = 0; n < count; n++) {
      const published = client.publish("alarm.fire", String(results.length));
      results.push(published.then(() => "stored").catch((error) => error.outcome));
    }
  };
  // The class retains 1,024 messages, so none is evicted.
  publish(600);
  assert.equal(await results[100], "stored");
  fault();
  publish(300);
  const outcomes = await Promise.all(results);
  while (!(await client.publish("alarm.end", "").catch(() => undefined)));
  t.diagnostic(`${outcomes.filter((outcome) => outcome === "stored").length} of ${outcomes.length} stored`);
  const numbers: number[] = [];
  for await (const event of alarms) {
    assert.notEqual(event.type, "gap");
    if (event.type !== "message") continue;
    if (event.topic === "alarm.end") break;
    numbers.push(Number(event.text()));
  }
  const isDue = (n: number) => outcomes[n] === "stored" || (outcomes[n] === "unknown" && numbers.includes(n));
  assert.deepEqual(numbers, [...outcomes.keys()].filter(isDue));
  const { connects, publishesResent, silentGaps, duplicatesDropped } = client.stats;
  assert.ok(connects > 1 && publishesResent > 0, "the fault has interrupted publishes");
  assert.deepEqual({ silentGaps, duplicatesDropped }, { silentGaps: 0, duplicatesDropped: 0 });
}

test("single node", OPTIONS, async (t) => {
  const node = await serve(t, "--tls-self-signed");
  const ca = readFileSync(join(node.dataDir, "tls.pem"));

  await t.test("message arrives with the position of its receipt", async (t) => {
    const client = open(t, node.clients);
    const chat = await subscribed(client, "chat.größe");
    const body = Uint8Array.of(0, 1, 255);
    const published = client.publish("chat.größe", body);
    body.fill(9);
    const [receipt, message] = [await published, await nextMessage(chat)];
    assert.deepEqual([message.body, message.position], [Uint8Array.of(0, 1, 255), receipt?.position]);
    assert.equal(chat.cursor, String(message.position));
  });

  await t.test("another client continues after the cursor of a filter", async (t) => {
    const [first, second] = [open(t, node.clients), open(t, node.clients)];
    const news = await subscribed(first, "news.>");
    const topics = Array.from({ length: 20 }, (_, n) => `news.${n}`);
    await Promise.all(topics.map((topic) => first.publish(topic, "")));
    const seen = [];
    for await (const event of news) if (event.type === "message" && seen.push(event.topic) === 7) break;
    const resumed = await subscribed(second, "news.>", { after: news.cursor });
    while (seen.length < topics.length) seen.push((await nextMessage(resumed)).topic);
    assert.deepEqual(seen.sort(), topics.sort());
  });

  await t.test("evicted messages are reported as a gap", async (t) => {
    const client = open(t, (await serveWithoutBursts(t)).clients);
    const from = String((await client.publish("old.topic", ""))?.position);
    await Promise.all(Array.from({ length: 300 }, () => client.publish("old.topic", "")));
    const gap = await next(await subscribed(client, "old.topic", { after: from }));
    assert.ok(gap?.type === "gap");
    assert.deepEqual([gap.reason, String(gap.from)], ["overflow", from]);
  });

  await t.test("messages, gaps and receipts have the JSON of the HTTP API", async (t) => {
    const node = await serveWithoutBursts(t);
    const client = open(t, node.clients);
    const api = async (path: string, init?: RequestInit) =>
      (await fetch(`http://${node.admin}/v1/${path}`, init)).json();
    const receipt = (await client.publish("json.topic", ""))!;
    const { generation, offset } = receipt.position;
    assert.deepEqual(await api("publish/json.topic", { method: "POST", body: "" }), {
      ...JSON.parse(JSON.stringify(receipt)),
      position: `${generation}:${offset + 1n}`,
    });
    await Promise.all(Array.from({ length: 300 }, () => client.publish("json.topic", "")));
    await client.publish("json.topic", "\ufeffé\n", { headers: { trace: "7" }, lastValue: true });
    await client.publish("json.topic", new Uint8Array([0xff, 0]));

    const from = String(receipt.position);
    const { events, history_since } = await api(`history?topic=json.topic&after=${from}&limit=1000`);
    assert.deepEqual([events[0].type, events.at(-1).base64], ["gap", "/wA="]);
    const received = [];
    for await (const event of client.subscribe("json.topic", { after: from }))
      if (received.push(event) > events.length) break;
    assert.equal(
      JSON.stringify(received),
      JSON.stringify([{ type: "subscribed", topic: "json.topic", history_since }, ...events]),
    );
  });

  await t.test("small window and small publish queue slow down but lose nothing", async (t) => {
    const client = open(t, node.clients, { windowBytes: 1024, publishQueueMessagesMax: 4 });
    const bulk = await subscribed(client, "bulk.topic");
    const results = [];
    for (let n = 0; n < 100; n++) {
      await client.waitForCapacity();
      results.push(client.publish("bulk.topic", String(n).padEnd(300)));
    }
    await Promise.all(results);
    for (let n = 0; n < 100; n++) assert.equal(Number((await nextMessage(bulk)).text()), n);
  });

  await t.test("publish with keys reaches each user, and nack repeats the message", async (t) => {
    const client = open(t, node.clients);
    const inbox = await subscribed(client, "user.43.msg", { manualAcks: true });
    const receipts = await client.publishEach("user.*.msg", ["42", "43"], "party");
    const message = await nextMessage(inbox);
    const repeated = nextMessage(inbox);
    message.nack();
    assert.deepEqual([(await repeated).attempt, (await repeated).text()], [2, "party"]);
    assert.notEqual(inbox.ackedCursor, inbox.cursor);
    (await repeated).ack();
    assert.equal(inbox.ackedCursor, String(receipts[1]?.position));
  });

  await t.test("headers, last values and history pass through the node", async (t) => {
    const client = open(t, node.clients);
    const topics = Array.from({ length: 20 }, (_, n) => `state.${n}`);
    const headers = { unit: "°C" };
    for (const body of ["old", "new"]) {
      await Promise.all(topics.map((topic) => client.publish(topic, body, { headers, lastValue: true })));
    }
    await client.publish("state.0", "", { lastValue: true });

    const states = await subscribed(client, "state.*", { start: "values" });
    const values = [];
    while (values.length < 19) values.push(await nextMessage(states));
    assert.deepEqual(values.map(({ topic }) => topic).sort(), topics.slice(1).sort());
    for (const value of values) {
      assert.deepEqual(
        [value.text(), value.headers, value.lastValue, value.sender],
        ["new", headers, true, undefined],
      );
      assert.ok(Math.abs(Date.now() - +value.time) < OPTIONS.timeout, `${value.time}`);
    }
    await client.publish("state.0", "live");
    const live = await nextMessage(states);
    assert.deepEqual([live.text(), live.lastValue], ["live", false]);
    states.close();

    const readAll = async (range: HistoryRange, direction: "before" | "after") => {
      const pages = [await client.history("state.*", { ...range, limit: 7 })];
      for (let page; (page = pages.at(-1)!).more;) {
        pages.push(await client.history("state.*", { [direction]: page.cursor, limit: 7 }));
      }
      if (direction === "before") pages.reverse();
      return pages.flatMap(({ events }) =>
        events.map((it) => (it.type === "message" ? `${it.topic} ${it.text()}` : "gap")),
      );
    };
    const all = await readAll({}, "before");
    assert.deepEqual([all.length, new Set(all).size], [42, 42]);
    assert.deepEqual(await readAll({ oldest: true }, "after"), all);
    assert.ok((await readAll({ since: live.time }, "after")).includes("state.0 live"));
    assert.deepEqual(await readAll({ since: new Date(+live.time + 60_000) }, "after"), []);
  });

  await t.test("refusals have the code of the node", async (t) => {
    const client = open(t, node.clients);
    const reserved = { name: "PublishError", number: ErrorCode.TOPIC_RESERVED, outcome: "not_stored" };
    await assert.rejects(client.publish("$notice.news", ""), reserved);
    const mismatch = { name: "SubscribeError", kind: "refused", number: ErrorCode.CURSOR_AHEAD };
    const { generation } = (await client.publish("ahead.topic", ""))!.position;
    await assert.rejects(next(client.subscribe("ahead.topic", { after: `${generation}:999999` })), mismatch);
  });

  await t.test("notice of the operator arrives", async (t) => {
    const notices = open(t, node.clients).subscribeSystem();
    assert.equal((await next(notices))?.type, "subscribed");
    await run(BINARY, ["notice", "$notice.news", "maintenance", "--admin", node.admin]);
    const { topic, text } = await nextMessage(notices);
    assert.deepEqual([topic, text()], ["$notice.news", "maintenance"]);
  });

  await t.test("example of the README prints its message and exits", async () => {
    const example = /```js\n([^]*?)```/.exec(read("clients/js/README.md"))![1]!;
    const args = ["--input-type=module", "--eval", example.replace("127.0.0.1:7400", node.clients)];
    const { stdout } = await run(process.execPath, args, { cwd: pathOf("clients/js") });
    assert.equal(stdout, "alarm.fire third floor\n");
  });

  for (const scheme of ["ws", "wss"]) {
    const url = `${scheme}://${node.clients}`;

    await t.test(`bundle for browsers loses and repeats nothing when ${scheme}: breaks`, async (t) => {
      const bundle: { connect: typeof connect } = await import(pathOf("clients/js/dist/multibeam.min.js"));
      const { WebSocket, cut } = webSocketClass(ca);
      const client = bundle.connect(url, { ...LAGGING, WebSocket });
      t.after(() => client.close());
      await checkNothingIsLostOrRepeated(t, client, cut);
    });

    await t.test(`longest messages pass ${scheme}:`, async (t) => {
      // The global WebSocket has no option for a certificate authority.
      const client = open(t, url, scheme === "wss" ? { WebSocket: webSocketClass(ca).WebSocket } : {});
      const files = await subscribed(client, "long.topic");
      const body = Uint8Array.from({ length: 1 << 20 }, (_, at) => at % 251);
      await Promise.all([client.publish("long.topic", body), client.publish("long.topic", body)]);
      assert.deepEqual([(await nextMessage(files)).body, (await nextMessage(files)).body], [body, body]);
    });
  }

  await t.test("certificate that is not trusted is named in the error", async (t) => {
    const client = open(t, `wss://${node.clients}`, { WebSocket });
    await assert.rejects(client.waitConnected(), { kind: "unreachable", message: /self.signed certificate/ });
  });
});

test("client loses and repeats nothing when its node is killed", OPTIONS, async (t) => {
  const [node] = await cluster(t);
  // The client learns the other nodes from WELCOME.
  const client = open(t, node!.clients, LAGGING);
  await checkNothingIsLostOrRepeated(t, client, () => process.kill(node!.pid, "SIGKILL"));
  assert.notEqual(client.status.server, node!.clients);
});

test("client of a load balancer keeps to its URL when its node drains", OPTIONS, async (t) => {
  const nodes = await configuredCluster(t);
  const front = await balancer(t, nodes);
  const dialled = new Set<string>();
  class Watched extends WebSocket {
    constructor(url: string, protocol: string) {
      super(url, protocol);
      dialled.add(url);
    }
  }
  const url = `ws://${front.address}/push?app=chat`;
  const client = open(t, url, { WebSocket: Watched });
  const chat = await subscribed(client, "chat.1");

  // The next connection reaches the draining node again, which rejects it.
  front.sendNextTo(nodes[0]!);
  process.kill(nodes[0]!.pid, "SIGTERM");
  await nodes[0]!.exited;
  await client.publish("chat.1", "after the drain");
  assert.equal((await nextMessage(chat)).text(), "after the drain");
  assert.ok(front.targets.length >= 3 && front.targets[1] === nodes[0]);

  const { connects } = client.stats;
  client.reconnect();
  await client.publish("chat.1", "after the reconnect");
  assert.equal((await nextMessage(chat)).text(), "after the reconnect");
  assert.ok(client.stats.connects > connects);
  assert.deepEqual([...dialled], [url]);
});

test("slow handler keeps its connection beyond the time for acknowledgements", OPTIONS, async (t) => {
  const node = await serve(t, "--set", "limits.ack_timeout_ms=3000");
  const [client, control] = [open(t, node.clients), open(t, node.clients)];
  const [slow, other] = [await subscribed(client, "jobs.slow"), await subscribed(client, "jobs.other")];
  await subscribed(control, "jobs.slow", { group: "control" });
  await client.publish("jobs.slow", "first");
  await nextMessage(slow);
  // A member of a group loses its connection for the same delay. The second time, the limit has certainly passed.
  while (control.stats.connects < 3) await once(control, "status");
  await Promise.all([client.publish("jobs.other", "other"), client.publish("jobs.slow", "second")]);
  assert.deepEqual(
    [(await nextMessage(other)).text(), (await nextMessage(slow)).text()],
    ["other", "second"],
  );
  assert.equal(client.stats.connects, 1);
});

test("node with keys", OPTIONS, async (t) => {
  const algorithms = ["EdDSA", "ES256", "RS256"] as const;
  const inFiles = [...algorithms, "HS256" as const].map((alg) => new Issuer(alg));
  const inSet = algorithms.map((alg) => new Issuer(alg, `set-${alg}`));
  const issuer = new Issuer("EdDSA", "named");
  const node = await serveWithKeys(t, {
    ...Object.fromEntries(
      inFiles.map(({ alg, keyFile }) => [alg === "HS256" ? "secret" : `${alg}.pem`, keyFile]),
    ),
    "set.json": JSON.stringify({ keys: inSet.map(({ jwk }) => jwk) }),
    "named.pem": issuer.keyFile,
  });
  const all = { publish: ["chat.*", "user.*.msg"], subscribe: ["chat.*"] };
  const publisher = open(t, node.clients, { token: issuer.token({ ...all, sub: "backend" }) });

  for (const signer of [...inFiles, ...inSet]) {
    const { alg, kid } = signer;
    await t.test(`${alg} is verified with ${kid ? "a JWKS file" : "a file of its own"}`, async (t) => {
      const client = open(t, node.clients, { token: signer.token(all) });
      const chat = await subscribed(client, "chat.1");
      await client.publish("chat.1", alg);
      const { text, sender } = await nextMessage(chat);
      assert.deepEqual([text(), sender], [alg, "42"]);
      const forged = open(t, node.clients, { token: new Issuer(alg, kid).token(all) });
      await assert.rejects(forged.waitConnected(), { kind: "bye", code: "TOKEN_INVALID", number: 601 });
    });
  }

  await t.test("missing and expired tokens close the client", async (t) => {
    for (const [token, number] of [
      [undefined, 600],
      [issuer.token(all, -3600), 602],
    ] as const) {
      const client = open(t, node.clients, { token });
      await assert.rejects(client.waitConnected(), { kind: "bye", number, retryable: false });
      assert.equal(client.status.state, "closed");
    }
  });

  await t.test("request without the right is forbidden", async (t) => {
    const client = open(t, node.clients, { token: issuer.token({ subscribe: ["user.${sub}.msg"] }) });
    const forbidden = { kind: "refused", number: ErrorCode.FORBIDDEN, retryable: false };
    await assert.rejects(client.publish("user.42.msg", ""), { ...forbidden, outcome: "not_stored" });
    await assert.rejects(next(client.subscribe("user.43.msg")), forbidden);
    await subscribed(client, "user.42.msg");
  });

  await t.test("revocation closes a client with a fixed token; one with a function resumes", async (t) => {
    const claims = { sub: "revoked", subscribe: ["chat.*"] };
    const token = issuer.token(claims);
    const fixed = await subscribed(open(t, node.clients, { token }), "chat.2");
    const renewing = open(t, node.clients, { token: () => issuer.token(claims) });
    const chat = await subscribed(renewing, "chat.2");
    await revoke(node, issuer.token({ manage: ["revoke"] }), claims.sub);
    assert.equal(await next(fixed), undefined);
    await assert.rejects(open(t, node.clients, { token }).waitConnected(), { number: 603 });
    await publisher.publish("chat.2", "after");
    assert.equal((await nextMessage(chat)).text(), "after");
    assert.deepEqual([renewing.status.lastError?.number, renewing.stats.connects], [603, 2]);
  });

  await t.test("subscriptions of a token resume in a new client", async (t) => {
    const token = issuer.token({ sub: "away", topics: ["user.${sub}.>"] });
    const take = async (after: () => string | undefined) =>
      (await open(t, node.clients, { token }).tokenSubscriptions({ after }).next()).value!;
    const before = await take(() => undefined);
    assert.equal((await next(before))?.type, "subscribed");
    before.close();
    await publisher.publish("user.away.msg", "while the page was closed");
    const after = await take(() => before.cursor);
    assert.equal((await next(after))?.type, "subscribed");
    assert.equal((await nextMessage(after)).text(), "while the page was closed");
    await assert.rejects(next(await take(() => "no cursor")), /can't begin at "no cursor"/);
  });

  await t.test("subscriptions follow the topics of the renewed token", async (t) => {
    let claims: Claims = { topics: ["user.${sub}.msg", "chat.3"] };
    const client = open(t, node.clients, { token: () => issuer.token(claims, 4) });
    const subscriptions = client.tokenSubscriptions();
    const take = async (topic: string) => {
      const subscription = (await subscriptions.next()).value!;
      assert.deepEqual([subscription.topic, (await next(subscription))?.type], [topic, "subscribed"]);
      return subscription;
    };
    const [own, removed] = [await take("user.42.msg"), await take("chat.3")];
    claims = { topics: ["user.${sub}.msg", "chat.4"] };
    const added = await take("chat.4");
    assert.equal(await next(removed), undefined);
    await Promise.all([publisher.publish("user.42.msg", "own"), publisher.publish("chat.4", "added")]);
    assert.deepEqual([(await nextMessage(own)).text(), (await nextMessage(added)).text()], ["own", "added"]);
  });
});

test("publishes of one user with the same idempotency key are stored once", OPTIONS, async (t) => {
  const node = await serve(t);
  const [first, second] = [open(t, node.clients), open(t, node.clients)];
  await first.publish("order.1", "before");
  const after = await second.currentCursor("order.*");
  const receipt = await first.publish("order.1", "paid", { idempotencyKey: "k" });
  assert.deepEqual(await second.publish("order.1", "paid", { idempotencyKey: "k" }), receipt);
  const request = { method: "POST", body: "paid", headers: { "idempotency-key": "k" } };
  assert.ok((await fetch(`http://${node.admin}/v1/publish/order.1`, request)).ok);
  await assert.rejects(first.publish("order.1", "other", { idempotencyKey: "k" }), { code: "NUMBER_REUSED" });
  const { events } = await first.history("order.*", { after });
  assert.deepEqual(
    events.map((event) => event.type === "message" && event.text()),
    ["paid"],
  );
});

test("subscription with noEcho leaves out only the messages of its own client", OPTIONS, async (t) => {
  const node = await serve(t);
  const [client, other] = [open(t, node.clients), open(t, node.clients)];
  const quiet = await subscribed(client, "room", { noEcho: true, manualAcks: true });
  const all = await subscribed(client, "room");
  await subscribed(other, "room", { noEcho: true });
  await client.publish("room", "own");
  await other.publish("room", "foreign");
  const message = await nextMessage(quiet);
  message.ack();
  assert.deepEqual([message.text(), quiet.ackedCursor], ["foreign", String(message.position)]);
  assert.equal((await nextMessage(all)).text(), "own");
});

test("marks for noEcho do not show which messages come from one client", OPTIONS, async (t) => {
  const client = open(t, (await serve(t)).clients);
  await subscribed(client, "room", { noEcho: true });
  const votes = await subscribed(client, "vote");
  await client.publish("vote", "yes");
  await client.publish("vote", "yes");
  assert.notDeepEqual((await nextMessage(votes)).headers, (await nextMessage(votes)).headers);
});
