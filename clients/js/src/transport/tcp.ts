// TCP transport, for Node.js only.

import { connect } from "node:net";
import type { Transport } from "../transport.js";

export const tcpTransport: Transport = (server, events) => {
  const colon = server.lastIndexOf(":");
  const host = server.slice(0, colon).replace(/^\[|\]$/g, "");
  const socket = connect({ host, port: Number(server.slice(colon + 1)), noDelay: true });
  socket.on("connect", () => events.open());
  socket.on("data", (bytes: Buffer) => events.data(bytes));
  // The error for a host with several addresses has a code but no message.
  socket.on("error", (error: NodeJS.ErrnoException) => events.close(error.code ?? error.message));
  socket.on("close", () => events.close("the node closed the connection"));
  return {
    send: (bytes) => socket.write(bytes),
    end: () => (socket.connecting ? socket.destroy() : socket.end()),
    destroy: () => socket.destroy(),
  };
};
