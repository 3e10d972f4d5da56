// Entry point for Node.js.

import { randomBytes } from "node:crypto";
import { Client, type ClientOptions } from "./client.js";
import { configure } from "./config.js";
import { parseServers } from "./transport.js";
import { tcpTransport } from "./transport/tcp.js";
import { webSocketTransport } from "./transport/websocket.js";

export * from "./api.js";

/**
 * Creates a client, which connects in the background. `urls` is one server or a list of servers, each as `host:port`
 * (TCP), `ws://host:port` or `wss://host:port`. Throws a `TypeError` or `RangeError` for an invalid URL or option.
 */
export function connect(urls: string | readonly string[], options: ClientOptions = {}): Client {
  const { scheme, servers } = parseServers(urls);
  const transport = scheme === "tcp:" ? tcpTransport : webSocketTransport(scheme, options.WebSocket);
  return new Client(configure(servers, options), transport, randomBytes(16));
}
