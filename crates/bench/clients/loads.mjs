// The loads of `multibeam-bench table` that need the client library of a protocol.
//
// Usage: node loads.mjs LOAD PROTOCOL ADDRESS NUMBER...
// A load prepares itself, and returns a round. See src/table/script.rs for how rounds are started.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { protocols } from "./protocols.mjs";

/** @typedef {import("./protocols.mjs").Client} Client */
/** @typedef {() => Promise<number>} Round Does the work once, and returns the number of operations. */

const USERS = 1000;
const OUTSTANDING = 200;
const BODY = body(128);

/** Text with as many quotes as JSON usually has. @param {number} bytes */
function body(bytes) {
  return Buffer.alloc(bytes, '{"name":"some value","count":12345},');
}

/**
 * Calls `work` with each number below `count`, some at a time.
 * @param {number} count
 * @param {number} outstanding
 * @param {(number: number) => Promise<unknown>} work
 */
async function pipeline(count, outstanding, work) {
  let next = 0;
  const worker = async () => {
    while (next < count) await work(next++);
  };
  await Promise.all(Array.from({ length: outstanding }, worker));
  return count;
}

/** Counts deliveries, and checks their length. @param {number} bytes */
function deliveries(bytes) {
  let missing = 0;
  let done = Promise.withResolvers();
  return {
    /** @param {number} length */
    take(length) {
      assert.equal(length, bytes);
      if (--missing === 0) done.resolve(undefined);
    },
    /** @param {number} count */
    expect(count) {
      missing = count;
      done = Promise.withResolvers();
      return done.promise;
    },
  };
}

/** @type {Record<string, (open: () => Promise<Client>, ...numbers: number[]) => Promise<Round>>} */
const loads = {
  async publish(open, count, bytes) {
    const [client, message] = [await open(), body(bytes)];
    return () => pipeline(count, OUTSTANDING, () => client.publish("bench.published", message));
  },

  async feed(open, count, bytes) {
    const [client, message] = [await open(), body(bytes)];
    return () => pipeline(count, OUTSTANDING, () => client.publish("bench.received", message));
  },

  // Another process runs `feed`.
  async receive(open, count, bytes) {
    const received = deliveries(bytes);
    await (await open()).subscribe("bench.received", received.take);
    let all = received.expect(count);
    return async () => {
      await all;
      all = received.expect(count);
      return count;
    };
  },

  async broadcast(open, subscribers, count, bytes) {
    const [publisher, message, received] = [await open(), body(bytes), deliveries(bytes)];
    await pipeline(subscribers, 16, async () => (await open()).subscribe("bench.broadcast", received.take));
    return async () => {
      for (let sent = 0; sent < count; sent++) {
        await Promise.all([received.expect(subscribers), publisher.publish("bench.broadcast", message)]);
      }
      return count * subscribers;
    };
  },

  // Each round has a new connection.
  async subscribe(open, count) {
    let rounds = 0;
    return async () => {
      const [client, round] = [await open(), rounds++];
      return pipeline(count, 50, (number) => client.subscribe(`room.${round}-${number}.state`, () => {}));
    };
  },

  async fill(open, count) {
    const client = await open();
    return () => pipeline(count, OUTSTANDING, (number) => client.store(`user.${number % USERS}.msg`, BODY));
  },

  // The users take turns, so that no page is read again while it may be in a cache.
  async inboxes(open, pages, length) {
    const client = await open();
    let user = 0;
    const read = async () => {
      user = (user + 331) % USERS;
      assert.equal(await client.history(`user.${user}.msg`, length), length);
    };
    return () => pipeline(pages, 1, read);
  },

  async filter(open, pages, length) {
    const client = await open();
    return () => pipeline(pages, 1, async () => assert.equal(await client.history("user.*.msg", length), length));
  },

  async scan(open, length) {
    const client = await open();
    return () => client.scan("user.*.msg", length);
  },

  // Each round has a new group, which begins with the oldest message.
  async group(open, count) {
    let rounds = 0;
    return async () => {
      const received = deliveries(BODY.length);
      const client = await open();
      await Promise.all([received.expect(count), client.subscribe("user.*.msg", received.take, `workers-${rounds++}`)]);
      return count;
    };
  },
};

const [load, protocol, address, ...numbers] = process.argv.slice(2);
const round = await loads[load](() => protocols[protocol](address), ...numbers.map(Number));
console.log(0);
for await (const _ of createInterface({ input: process.stdin })) console.log(await round());
process.exit(0);
