// Entry point for browsers and other runtimes with web APIs.

import { Client, type ClientOptions } from "./client.js";
import { configure } from "./config.js";
import { parseServers } from "./transport.js";
import { webSocketTransport } from "./transport/websocket.js";

export * from "./api.js";

/**
 * Creates a client, which connects in the background. `urls` is one server or a list of servers, each as
 * `ws://host:port` or `wss://host:port`. Throws a `TypeError` or `RangeError` for an invalid URL or option.
 */
export function connect(urls: string | readonly string[], options: ClientOptions = {}): Client {
  const { scheme, servers } = parseServers(urls);
  if (scheme === "tcp:")
    throw new TypeError(
      `servers "${urls}" need TCP, which is only available in Node.js; begin each URL with ws:// or wss://`,
    );
  const transport = webSocketTransport(scheme, options.WebSocket);
  return new Client(configure(servers, options), transport, crypto.getRandomValues(new Uint8Array(16)));
}
