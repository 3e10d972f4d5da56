// Situations from the issue trackers of Centrifugo's SDKs whose outcome depends on the server. Each comment names an
// issue or a pull request of a repository under github.com/centrifugal.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import type { Options, StreamPosition } from "centrifuge/build/protobuf";
import { sdkClient, urlOf, watchedSockets } from "../support/centrifuge.js";
import { nodeWithTokens, tokenOf, untilSubscribers } from "../support/deployment.js";
import { balancer } from "../support/network.js";
import { OPTIONS } from "../support/processes.js";

/** Resolves with the next such event of an SDK. Unlike `once`, it is not ended by the errors that an SDK reports. */
function next(emitter: object, name: string): Promise<any> {
  return new Promise((resolve) => (emitter as NodeJS.EventEmitter).once(name, resolve));
}

test("trackers", { ...OPTIONS, concurrency: true }, async (t) => {
  const { node, publish } = await nodeWithTokens(t);
  const situations: Promise<void>[] = [];
  const situation = (name: string, run: (t: TestContext) => Promise<void>) =>
    situations.push(t.test(name, run));
  const connect = (t: TestContext, options: Partial<Options> = {}, url = urlOf(node.clients)) => {
    const ann = sdkClient(t, url, { getToken: async () => tokenOf("ann"), ...options });
    ann.client.connect();
    return ann;
  };

  // centrifuge-js#23. At a reconnect, the SDK sends all these commands in one WebSocket message with its `connect`.
  situation("350 private channels are subscribed and resumed at once", async (t) => {
    const { client, events, subscribe } = connect(t, { token: tokenOf("many", { subscribe: [] }) });
    const channels = Array.from({ length: 350 }, (_, n) => `many.${n}`);
    for (const subscription of channels) {
      subscribe(subscription, { token: tokenOf("many", { subscription, subscribe: [], publish: [] }) });
    }
    await events.expectUnordered(...channels.map((channel) => `subscribed ${channel}`));
    client.disconnect();
    await publish("many.349", "last");
    client.connect();
    await events.expectUnordered(...channels.map((it) => `recovered ${it}`), "message many.349 last");
  });

  // centrifuge-js#163
  situation("history gives a position from which a restarted application resumes", async (t) => {
    await publish("position.1", "old");
    const { publications, epoch, offset } = await connect(t).client.history("position.1", { limit: 0 });
    assert.deepEqual(publications, []);
    await publish("position.1", "new");
    const { events, subscribe } = connect(t);
    subscribe("position.1", { since: { epoch, offset } });
    await events.expect("recovered position.1", "message position.1 new");
  });

  // centrifuge-js#128
  situation("history is read in pages in both directions", async (t) => {
    const texts = ["1", "2", "3", "4", "5"];
    for (const text of texts) await Promise.all([publish("pages.1", text), publish("pages.2", "other")]);
    const { client } = connect(t);
    for (const reverse of [false, true]) {
      const read = [];
      let since: StreamPosition | undefined;
      for (;;) {
        const { publications, epoch } = await client.history("pages.1", { limit: 2, since, reverse });
        if (publications.length === 0) break;
        read.push(...publications.map(({ data }) => Buffer.from(data).toString()));
        since = { epoch, offset: publications.at(-1)!.offset! };
      }
      assert.deepEqual(reverse ? read.reverse() : read, texts);
    }
  });

  // centrifuge-js#202. After the close, the SDK comes back with its old token, and needs the error 109 to replace it.
  situation("token expires while the back end does not answer", async (t) => {
    let isReachable = false;
    const getToken = () => (isReachable ? Promise.resolve(tokenOf("ann")) : new Promise<string>(() => {}));
    const { client, events, subscribe } = connect(t, { token: tokenOf("ann", {}, 8), getToken });
    subscribe("expiry.1");
    await events.expect("subscribed expiry.1");
    assert.equal((await next(client, "connecting")).code, 3005);
    isReachable = true;
    await publish("expiry.1", "meanwhile");
    await events.expect("recovered expiry.1", "message expiry.1 meanwhile");
  });

  // centrifuge-js#219
  situation("logout keeps the public subscriptions and ends the private ones", async (t) => {
    const { client, events, subscribe } = connect(t, { token: tokenOf("ann"), getToken: async () => "" });
    subscribe("news.logout");
    subscribe("private.logout");
    await events.expectUnordered("subscribed news.logout", "subscribed private.logout");
    client.disconnect();
    client.setToken("");
    await publish("private.logout", "secret");
    await publish("news.logout", "public");
    client.connect();
    await events.expectUnordered(
      "recovered news.logout",
      "message news.logout public",
      "unsubscribed private.logout 103",
    );
  });

  // centrifuge-js#425. Messages of the old subscription are still on their way when the new one is requested.
  situation("handler that subscribes again gets each message of a backlog once", async (t) => {
    const { position } = await publish("again.1", "start");
    const texts = Array.from({ length: 20 }, (_, n) => String(n));
    await publish("again.1", ...texts);
    const { events, subscribe } = connect(t);
    const since = { epoch: String(position.generation), offset: Number(position.offset) };
    const subscription = subscribe("again.1", { since });
    subscription.on("publication", () => {
      subscription.unsubscribe();
      subscription.subscribe();
    });
    await events.expect(...texts.flatMap((text) => ["recovered again.1", `message again.1 ${text}`]));
  });

  // centrifuge-go#139. An SDK that gets an error for an `unsubscribe` drops its whole connection.
  situation("unsubscribe of a channel that the node has refused is accepted", async (t) => {
    const { sockets, websocket } = watchedSockets();
    const { client, subscribe } = connect(t, { token: tokenOf("ann", { subscribe: [] }), websocket });
    await client.ready();
    subscribe("forbidden.1").unsubscribe();
    await subscribe("news.cleanup").ready();
    await client.publish("news.cleanup", Buffer.from("still connected"));
    assert.equal(sockets.length, 1);
  });

  // centrifuge-java#90 and centrifuge-swift#127. With `getState`, the SDKs reload only if they get the error 112.
  situation("application that loads its state is asked again after a gap", async (t) => {
    const { client, events, subscribe } = connect(t);
    let loads = 0;
    const getState = () => {
      loads++;
      return client.history("short.state", { limit: 0 });
    };
    await client.ready();
    subscribe("short.state", { getState });
    await events.expect("recovered short.state");
    client.disconnect();
    await publish("short.state", "1", "2", "3");
    client.connect();
    await events.expect("recovered short.state");
    await publish("short.state", "4");
    await events.expect("message short.state 4");
    assert.equal(loads, 2);
  });

  // centrifuge-swift#103, where the events were missing without any error.
  situation("request for joins and leaves names the missing setting", async (t) => {
    const { code, reason } = await next(connect(t).subscribe("lobby.1", { joinLeave: true }), "unsubscribed");
    assert.equal(code, 108);
    assert.match(reason, /presence/i);
  });

  // centrifuge-js#203. The node still holds the old connection when the new one arrives.
  situation("change of the network loses no message, and its user is listed once", async (t) => {
    const front = await balancer(t, [node]);
    const token = tokenOf("roaming", { info: { name: "Ro" } });
    const { client, events, subscribe } = connect(t, { token }, urlOf(front.address));
    subscribe("room.roaming");
    await events.expect("subscribed room.roaming");
    front.silence();
    await publish("room.roaming", "into the void");
    client.disconnect();
    client.connect();
    await events.expect("recovered room.roaming", "message room.roaming into the void");
    await untilSubscribers(node, "room.roaming", 2);

    // centrifuge-js#221
    let members;
    do members = Object.values((await client.presence("room.roaming")).clients);
    while (members.length === 0);
    const shown = members.map(({ user, connInfo }) => [user, JSON.parse(Buffer.from(connInfo).toString())]);
    assert.deepEqual(shown, [["roaming", { name: "Ro" }]]);
  });

  // centrifuge-dart#145 and centrifuge-java#65
  situation("suspended application is dropped by the node, and resumes when it wakes", async (t) => {
    const { node, publish } = await nodeWithTokens(t, "--set", "limits.heartbeat_interval_ms=1000");
    const { sockets, websocket } = watchedSockets();
    const { events, subscribe } = connect(t, { websocket }, urlOf(node.clients));
    subscribe("room.1");
    await events.expect("subscribed room.1");
    sockets[0]!.pause();
    await untilSubscribers(node, "room.1", 0);
    await publish("room.1", "while asleep");
    sockets[0]!.resume();
    await events.expectAmongRecoveries("message room.1 while asleep");
  });

  // centrifuge-dart#39. The WebSocket libraries of phones send these pings on their own.
  situation("pings of WebSocket itself are answered", async (t) => {
    const { sockets, websocket } = watchedSockets();
    const { client } = connect(t, { websocket });
    await client.ready();
    sockets[0]!.ping();
    await once(sockets[0]!, "pong");
    await client.publish("ping.1", Buffer.from("still connected"));
    assert.equal(sockets.length, 1);
  });

  // centrifuge-java#31 for the query, and centrifuge-js#299 for the headers.
  situation("leftovers of a Centrifugo setup in the URL and in `connect` do no harm", async (t) => {
    const url = `${urlOf(node.clients)}?format=protobuf&cf_protocol_version=v2`;
    const options = { headers: { "X-Device": "phone" }, data: Buffer.from("{}"), version: "1.2.3" };
    const { events, subscribe } = connect(t, options, url);
    subscribe("leftovers.1", { data: Buffer.from("{}") });
    await events.expect("subscribed leftovers.1");
  });

  // centrifuge-swift#120, where an SDK sent Protobuf without naming the subprotocol, and the cause was hard to find.
  situation("SDK that omits the subprotocol is told what is missing", async (t) => {
    class WithoutSubprotocol extends WebSocket {
      constructor(url: string) {
        super(url);
      }
    }
    const { code, reason } = await next(connect(t, { websocket: WithoutSubprotocol }).client, "disconnected");
    assert.equal(code, 3501);
    assert.match(reason, /protobuf/i);
  });

  await Promise.all(situations);
});
