// WebSocket transport. Binary messages carry the byte stream; their borders need not be those of frames.

import type { Transport } from "../transport.js";

const SUBPROTOCOL = "mb.v1";

/** Proxies limit the size of a message, so a large batch of frames is split. */
const MESSAGE_BYTES_MAX = 64 * 1024;

/** The standard `WebSocket`, or a class with its interface. */
export type WebSocketClass = new (url: string, protocol: string) => unknown;

export function webSocketTransport(scheme: string, Class: WebSocketClass = globalThis.WebSocket): Transport {
  if (!Class)
    throw new TypeError(
      "this runtime has no WebSocket; pass one in the option WebSocket, such as that of the package ws",
    );
  return (server, events) => {
    const socket = new Class(`${scheme}//${server}`, SUBPROTOCOL) as WebSocket & { terminate?(): void };
    // Only the package `ws` can close without a handshake.
    const destroy = () => (socket.terminate ? socket.terminate() : socket.close());
    socket.binaryType = "arraybuffer";
    socket.onopen = () => events.open();
    socket.onmessage = ({ data }) => {
      if (typeof data !== "string") return events.data(new Uint8Array(data));
      events.close("it sent a text message");
      destroy();
    };
    // Browsers do not tell the cause of an error.
    socket.onerror = (event) => events.close((event as ErrorEvent).message || "the WebSocket failed");
    socket.onclose = ({ code }) => events.close(`the WebSocket closed with code ${code}`);
    return {
      send(bytes) {
        for (let at = 0; at < bytes.length; at += MESSAGE_BYTES_MAX) {
          socket.send(bytes.subarray(at, at + MESSAGE_BYTES_MAX) as Uint8Array<ArrayBuffer>);
        }
      },
      end: () => socket.close(1000),
      destroy,
    };
  };
}
