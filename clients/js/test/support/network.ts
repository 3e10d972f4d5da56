// What lies between clients and nodes: a load balancer, and the network of a browser as a SOCKS5 proxy, so that a
// test can cut all its connections, to any node. Chromium's own offline mode leaves WebSockets open.

import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { pipeline } from "node:stream";
import type { TestContext } from "node:test";
import type { Node } from "./processes.js";

const NO_AUTHENTICATION = Uint8Array.of(5, 0);
const CONNECTED = Uint8Array.of(5, 0, 0, 1, 0, 0, 0, 0, 0, 0);

export interface Network {
  proxy: { server: string };
  /** Ends all connections, and each new one until `restore`. */
  cut(): void;
  restore(): void;
  /** The present connections pass no more bytes but stay open, as after a change of the network. */
  silence(): void;
}

/** Listens until the end of the test. All host names lead to 127.0.0.1. */
export async function network(t: TestContext): Promise<Network> {
  const sockets = new Set<Socket>();
  const relays: (() => void)[] = [];
  let isCut = false;
  const server = createServer((browser) => {
    if (isCut) return browser.destroy();
    sockets.add(browser);
    browser.on("error", () => {}).on("close", () => sockets.delete(browser));
    relay(browser).then(
      (stop) => relays.push(stop),
      () => browser.destroy(),
    );
  });
  const cut = () => {
    isCut = true;
    for (const socket of sockets) socket.destroy();
  };
  t.after(() => {
    cut();
    server.close();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  const silence = () => relays.splice(0).forEach((stop) => stop());
  return { proxy: { server: `socks5://127.0.0.1:${port}` }, cut, restore: () => (isCut = false), silence };
}

/** A round-robin load balancer without health checks, until the end of the test. It begins with the first node. */
export async function balancer(t: TestContext, nodes: Node[]) {
  /** The node of each connection so far. */
  const targets: Node[] = [];
  const relays: Socket[][] = [];
  let nextIndex = 0;
  const server = createServer((client) => {
    const target = nodes[nextIndex++ % nodes.length]!;
    targets.push(target);
    const node = connect(Number(target.clients.split(":")[1]), "127.0.0.1");
    relays.push([client, node]);
    pipeline(client, node, client, () => [client, node].forEach((socket) => socket.destroy()));
  });
  t.after(() => {
    server.close();
    for (const socket of relays.flat()) socket.destroy();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const address = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  return {
    address,
    targets,
    sendNextTo: (node: Node) => (nextIndex = nodes.indexOf(node)),
    /** The present connections pass no more bytes but stay open, as after a change of the network. */
    silence: () => relays.flat().forEach((socket) => socket.unpipe()),
  };
}

/**
 * Chromium writes its greeting and its request in one piece each. The request ends with the port. The returned
 * function stops the bytes in both directions.
 */
async function relay(browser: Socket): Promise<() => void> {
  await once(browser, "data");
  browser.write(NO_AUTHENTICATION);
  const [request] = (await once(browser, "data")) as [Buffer];
  const node = connect(request.readUInt16BE(request.length - 2), "127.0.0.1");
  node.on("error", () => browser.destroy());
  browser.on("close", () => node.destroy());
  await once(node, "connect");
  browser.write(CONNECTED);
  browser.pipe(node).pipe(browser);
  return () => [browser, node].forEach((socket) => socket.unpipe());
}
