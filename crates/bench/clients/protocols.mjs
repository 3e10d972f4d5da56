// The client libraries that loads.mjs uses, behind one interface. Each has only the calls that its loads need.

import assert from "node:assert/strict";
import { once } from "node:events";
import { get } from "node:http";

/**
 * @typedef {object} Client
 * @property {(topic: string, body: Buffer) => Promise<unknown>} publish
 * @property {(topic: string, body: Buffer) => Promise<unknown>} store Publishes a message that stays readable.
 * @property {(topic: string, take: (length: number) => void, group?: string) => Promise<unknown>} subscribe
 * @property {(topic: string, length: number) => Promise<number>} history Counts the newest page.
 * @property {(topic: string, length: number) => Promise<number>} scan Counts all pages, from the oldest on.
 */

/** @param {string} address */
async function native(address) {
  const { connect } = await import("../../../clients/js/dist/node.js");
  const client = connect(address);
  /** @type {Client["publish"]} */
  const publish = (topic, body) => client.publish(topic, body);
  /** @param {string} query */
  const page = async (query) => (await fetch(`http://${process.env.ADMIN}/v1/history?${query}`)).json();
  return {
    publish,
    store: publish,
    /** @type {Client["subscribe"]} */
    async subscribe(topic, take, group) {
      const started = Promise.withResolvers();
      const read = async () => {
        for await (const event of client.subscribe(topic, { group })) {
          assert.notEqual(event.type, "gap");
          if (event.type === "message") take(event.body.length);
          else started.resolve(undefined);
        }
      };
      await Promise.race([started.promise, read()]);
    },
    /** @type {Client["history"]} */
    history: async (topic, length) => (await page(`topic=${topic}&last=${length}`)).events.length,
    /** @type {Client["scan"]} */
    async scan(topic, length) {
      let last = await page(`topic=${topic}&limit=${length}`);
      let count = last.events.length;
      while (last.more) {
        last = await page(`topic=${topic}&after=${last.cursor}&limit=${length}`);
        count += last.events.length;
      }
      return count;
    },
  };
}

/** @type {Record<string, (address: string) => Promise<Partial<Client>>>} */
export const protocols = {
  native,

  async sse(address) {
    return {
      publish: lazyPublish(address),
      async subscribe(topic, take) {
        const [response] = await once(get(`http://${address}/v1/subscribe?topic=${topic}`), "response");
        let rest = "";
        response.setEncoding("utf8").on("data", (/** @type {string} */ text) => {
          const lines = text.split("\n");
          lines[0] = rest + lines[0];
          rest = lines.pop() ?? "";
          for (const line of lines) {
            if (line.startsWith('data: {"type":"message"')) take(JSON.parse(line.slice(6)).text.length);
          }
        });
      },
    };
  },

  async centrifuge(address) {
    const { Centrifuge } = await import("centrifuge/build/protobuf");
    return {
      publish: lazyPublish(address),
      async subscribe(topic, take) {
        const client = new Centrifuge(`ws://${address}/connection/websocket`);
        const subscription = client.newSubscription(topic).on("publication", ({ data }) => take(data.length));
        subscription.subscribe();
        client.connect();
        await subscription.ready();
      },
    };
  },

  async mqtt(address) {
    const client = await (await import("mqtt")).connectAsync(`mqtt://${address}`);
    client.stream.setNoDelay(true);
    return {
      publish: (topic, body) => client.publishAsync(topic.replaceAll(".", "/"), body, { qos: 1 }),
      subscribe(topic, take) {
        if (client.listenerCount("message") === 0) client.on("message", (_, body) => take(body.length));
        return client.subscribeAsync(topic.replaceAll(".", "/"), { qos: 1 });
      },
    };
  },

  async nats(address) {
    const client = await (await import("@nats-io/transport-node")).connect({ servers: address });
    return {
      publish: async (topic, body) => client.publish(topic, body),
      subscribe(topic, take) {
        const read = async () => {
          for await (const message of client.subscribe(topic)) take(message.data.length);
        };
        return Promise.race([read(), client.flush()]);
      },
    };
  },

  async valkey(address) {
    const client = await (await import("redis")).createClient({ url: `redis://${address}` }).connect();
    return {
      publish: (topic, body) => client.publish(topic, body),
      store: (topic, body) => client.xAdd(topic, "*", { body }),
      subscribe: (topic, take) => client.subscribe(topic, (body) => take(body.length), true),
      history: async (topic, length) => (await client.xRevRange(topic, "+", "-", { COUNT: length })).length,
    };
  },
};

/**
 * Publishes with the SDK, which only connects for the first message.
 * @param {string} address
 * @returns {Client["publish"]}
 */
function lazyPublish(address) {
  /** @type {ReturnType<typeof native> | undefined} */
  let client;
  return async (topic, body) => (await (client ??= native(address))).publish(topic, body);
}
