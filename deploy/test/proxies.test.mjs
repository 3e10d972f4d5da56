// Runs nginx.conf and haproxy.cfg in front of real nodes. `.ci/scan proxies` installs what this needs.
// The tests of one proxy share a site, and run in their order. The clients use the SDK that the nodes serve.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ROOT, Site, load, until } from "./site.mjs";

const WebSocket = load("ws");
const OPTIONS = { timeout: 180_000 };

/** Three times what the nodes admit at once, and more than they can queue. */
const CROWD = 90;

/** A client with an address of its own, which claims to have another one. */
const LIAR = {
  localAddress: "127.0.0.77",
  headers: { "x-forwarded-for": "192.0.2.1", forwarded: "for=192.0.2.2" },
};

for (const proxy of ["nginx", "haproxy"]) {
  describe(proxy, () => {
    let site, application, sdk, token;
    const crowd = [];

    before(async () => {
      site = new Site(join(ROOT, "target/scan/proxies", proxy));
      application = createServer((_, response) => response.end("application")).listen(8000, site.applicationAddress);
      await site.start(proxy, join(ROOT, "deploy/test/node.toml"));
      token = site.token("ann", "--publish", "news.*", "--subscribe", "news.*", "--manage", "admin");
      const { body } = await site.request("/push/multibeam.min.js");
      sdk = await import(`data:text/javascript,${encodeURIComponent(body)}`);
    });

    after(async () => {
      await Promise.all(crowd.map(({ client }) => client.close()));
      await site.stop();
      application.close();
    });

    /** Follows a topic over WebSocket. A gap appears in `received` as "gap". */
    function subscribe(topic, options = {}) {
      const url = `wss://${site.proxyAddress}:${Site.PORT}/push`;
      const subscriber = { received: [], dialledOthers: [], isSubscribed: false };
      class ToProxy extends WebSocket {
        constructor(target, protocol) {
          if (target !== url) subscriber.dialledOthers.push(target);
          super(target, protocol, { ...site.tls, origin: Site.ORIGIN, ...options });
        }
      }
      subscriber.client = sdk.connect(url, { token, WebSocket: ToProxy });
      (async () => {
        for await (const event of subscriber.client.subscribe(topic)) {
          if (event.type === "subscribed") subscriber.isSubscribed = true;
          if (event.type === "message") subscriber.received.push(event.text());
          if (event.type === "gap") subscriber.received.push("gap");
        }
      })();
      return subscriber;
    }

    /** Follows a topic as EventSource does: it resumes after each stream, and gives up after an error status. */
    function stream(topic, options = {}) {
      const state = { received: [], status: undefined, isClosed: false };
      let response, id, type;
      (async () => {
        for (; !state.isClosed; await sleep(200)) {
          const headers = { ...options.headers, ...(id && { "last-event-id": id }) };
          response = await site.open(`/push/v1/subscribe?topic=${topic}&start=first`, { ...options, token, headers });
          if ((state.status = response.statusCode) !== 200) return;
          try {
            for await (const line of createInterface(response)) {
              const [, field, value] = /^(\w+): ?(.*)/.exec(line) ?? [];
              if (field === "id") id = value;
              if (field === "data") ({ type } = JSON.parse(value));
              if (field === "data" && type === "message") state.received.push(JSON.parse(value).text);
              if (field === "data" && type === "gap") state.received.push("gap");
            }
          } catch {
            // The stream broke, and is resumed.
          }
        }
      })();
      state.close = () => ((state.isClosed = true), response?.destroy());
      return state;
    }

    /** Publishes through the HTTP API, with retries. Returns the statuses of the attempts that failed. */
    async function publish(topic, body) {
      const failures = [];
      await until(`"${body}" is stored`, async () => {
        const headers = { "idempotency-key": `${topic}-${body}` };
        const { status } = await site.request(`/push/v1/publish/${topic}`, { token, body, headers });
        if (status !== 200) failures.push(status);
        return status === 200;
      });
      return failures;
    }

    const metrics = (name) => Promise.all(site.nodes.map((node) => site.metric(node, name)));
    const clientCounts = () =>
      Promise.all(site.nodes.map(async (node) => JSON.parse(await site.admin(node, "/connections")).count));
    const logs = () => site.nodes.map(({ name }) => readFileSync(join(site.folder, `${name}.log`), "utf8")).join("");

    test(
      "a publish over HTTP reaches WebSocket and an event stream, which have the client's address",
      OPTIONS,
      async (t) => {
        const [socket, events] = [subscribe("news.first", LIAR), stream("news.first", LIAR)];
        t.after(() => (events.close(), socket.client.close()));
        await until("the client has subscribed", () => socket.isSubscribed);
        await publish("news.first", "hello");
        await until("both have the message", () => socket.received.length && events.received.length);
        assert.deepEqual([socket.received, events.received], [["hello"], ["hello"]]);

        const { connections } = JSON.parse(await site.admin(site.nodes[0], "/why?client=ann&topic=news.first"));
        assert.deepEqual(new Set(connections.map(({ address }) => address)), new Set([LIAR.localAddress]));
      },
    );

    test("the HTTP API sees the client's address", OPTIONS, async () => {
      const { status } = await site.request("/push/v1/disconnect", { ...LIAR, token, body: '{"sub": "bob"}' });
      assert.equal(status, 200);
      const line = await until("the audit log has the request", () => /^.*audit.*disconnect.*$/m.exec(logs())?.[0]);
      assert.match(line, /from=127\.0\.0\.77\b/);
    });

    test("admin endpoints are unreachable, even with the right admin", OPTIONS, async () => {
      for (const endpoint of ["/metrics", "/cluster", "/connections"]) {
        await site.admin(site.nodes[0], endpoint);
        assert.equal((await site.request(endpoint, { token })).body, "application");
        for (const prefix of ["/push", "/push/v1/..", "/push/v1/%2e%2e", "/push/v1/subscribe/../.."]) {
          assert.equal((await site.request(prefix + endpoint, { token })).status, 404, prefix + endpoint);
        }
      }
      assert.equal((await site.request("/push/v1/metrics", { token })).status, 404);
    });

    test("an event stream with a wrong token keeps its error status", OPTIONS, async () => {
      assert.equal((await site.request("/push/v1/subscribe?topic=news.x", { token: "wrong" })).status, 401);
    });

    test("the clients of a surge are told to come back, and all get in", OPTIONS, async () => {
      const isRejected = async () => (await metrics("multibeam_rejected_total")).some(Boolean);
      // On a slow machine the clients arrive over a longer time, so it takes more of them.
      do {
        crowd.push(...Array.from({ length: CROWD }, () => subscribe("news.all")));
        await until("all have subscribed", () => crowd.every(({ isSubscribed }) => isSubscribed));
      } while (crowd.length < 4 * CROWD && !(await isRejected()));
      assert.ok(await isRejected());
    });

    test("a rolling restart loses and repeats nothing, and clients return to the last node", OPTIONS, async (t) => {
      await Promise.all(crowd.splice(21).map(({ client }) => client.close()));
      const streams = [1, 2, 3].map(() => stream("news.all"));
      const [sent, failures] = [[], []];
      let isRestarting = true;
      const publishing = (async () => {
        for (; isRestarting; await sleep(100)) {
          sent.push(String(sent.length));
          failures.push(...(await publish("news.all", sent.at(-1))));
        }
      })();
      t.after(() => ((isRestarting = false), streams.forEach(({ close }) => close())));
      for (const node of site.nodes) await site.restart(node);
      // The last node has lost all its clients. The streams may return by chance, but the others only by rebalancing.
      await until("the last node has its share again", async () => (await clientCounts())[2] > streams.length);
      isRestarting = false;
      await publishing;

      for (const { received } of [...crowd, ...streams]) {
        await until("the last message has arrived", () => received.includes(sent.at(-1)));
        assert.deepEqual(received, sent);
      }
      assert.doesNotMatch(logs(), /not drained in time/);
      assert.deepEqual(
        crowd.flatMap(({ dialledOthers }) => dialledOthers),
        [],
      );
      t.diagnostic(`${sent.length} publishes; retries after the statuses [${failures}]`);
      t.diagnostic(`clients of the nodes: ${await clientCounts()}`);
    });

    test("without any node, an event stream ends in a way that EventSource retries", OPTIONS, async () => {
      await Promise.all(crowd.splice(0).map(({ client }) => client.close()));
      await Promise.all(site.nodes.map((node) => site.end(node.process, "SIGKILL")));
      // The first request finds the nodes dead, and the second one finds them marked as dead.
      for (const _ of [1, 2]) {
        const { status, headers, body } = await site.request("/push/v1/subscribe?topic=news.x", { token });
        assert.deepEqual([status, headers["content-type"], body], [200, "text/event-stream", "retry: 2000\n\n"]);
      }
      assert.ok((await site.request("/push/v1/history?topic=news.x", { token })).status >= 502);
    });
  });
}
