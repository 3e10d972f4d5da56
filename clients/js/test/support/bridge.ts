// A WebSocket server in front of the TCP port of a node.

import { once } from "node:events";
import { type AddressInfo, connect } from "node:net";
import type { TestContext } from "node:test";
import { WebSocketServer } from "ws";

/** Not a divisor of any usual frame size, so that messages end inside headers and payloads. */
const MESSAGE_BYTES = 37;

/** Listens until the end of the test. After `cut`, the next bytes of the node are lost with their connection. */
export async function bridge(t: TestContext, node: string): Promise<{ url: string; cut(): void }> {
  const [host, port] = node.split(":");
  const server = new WebSocketServer({ host, port: 0, maxPayload: 64 * 1024 });
  let isCutDue = false;
  server.on("connection", (webSocket) => {
    if (webSocket.protocol !== "mb.v1") return webSocket.close(1002);
    const socket = connect({ host, port: Number(port), noDelay: true });
    webSocket.on("message", (bytes: Buffer, isBinary) =>
      isBinary ? socket.write(bytes) : webSocket.close(1003),
    );
    webSocket.on("close", () => socket.end());
    socket.on("data", (bytes) => {
      if (isCutDue) {
        isCutDue = false;
        return webSocket.terminate();
      }
      for (let at = 0; at < bytes.length; at += MESSAGE_BYTES)
        webSocket.send(bytes.subarray(at, at + MESSAGE_BYTES));
    });
    socket.on("error", () => webSocket.terminate());
    socket.on("close", () => webSocket.close());
  });
  t.after(() => {
    for (const webSocket of server.clients) webSocket.terminate();
    server.close();
  });
  await once(server, "listening");
  return { url: `ws://${host}:${(server.address() as AddressInfo).port}/`, cut: () => (isCutDue = true) };
}
