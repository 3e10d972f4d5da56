// The network of a browser as a SOCKS5 proxy, so that a test can cut all its connections, to any node.
// Chromium's own offline mode leaves WebSockets open.

import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import type { TestContext } from "node:test";

const NO_AUTHENTICATION = Uint8Array.of(5, 0);
const CONNECTED = Uint8Array.of(5, 0, 0, 1, 0, 0, 0, 0, 0, 0);

export interface Network {
  proxy: { server: string };
  /** Ends all connections, and each new one until `restore`. */
  cut(): void;
  restore(): void;
}

/** Listens until the end of the test. All host names lead to 127.0.0.1. */
export async function network(t: TestContext): Promise<Network> {
  const sockets = new Set<Socket>();
  let isCut = false;
  const server = createServer((browser) => {
    if (isCut) return browser.destroy();
    sockets.add(browser);
    browser.on("error", () => {}).on("close", () => sockets.delete(browser));
    relay(browser).catch(() => browser.destroy());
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
  return { proxy: { server: `socks5://127.0.0.1:${port}` }, cut, restore: () => (isCut = false) };
}

/** Chromium writes its greeting and its request in one piece each. The request ends with the port. */
async function relay(browser: Socket): Promise<void> {
  await once(browser, "data");
  browser.write(NO_AUTHENTICATION);
  const [request] = (await once(browser, "data")) as [Buffer];
  const node = connect(request.readUInt16BE(request.length - 2), "127.0.0.1");
  node.on("error", () => browser.destroy());
  browser.on("close", () => node.destroy());
  await once(node, "connect");
  browser.write(CONNECTED);
  browser.pipe(node).pipe(browser);
}
