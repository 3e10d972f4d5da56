// A client without a node, for tests of the public interface.

import type { TestContext } from "node:test";
import { type ClientOptions, connect } from "multibeam";
import { Line } from "./line.js";
import { NodeEnd } from "./node-end.js";

/** A client whose WebSockets are in the hands of the test. */
export function scripted(t: TestContext, urls: string | string[] = "ws://node:1", options?: ClientOptions) {
  const sockets: Socket[] = [];
  class Socket {
    readonly node = new NodeEnd();
    readonly frames: Line[] = [];
    readonly sizes: number[] = [];
    onopen!: () => void;
    onmessage!: (event: { data: ArrayBufferLike | string }) => void;
    onclose!: (event: { code: number }) => void;

    constructor(readonly url: string) {
      sockets.push(this);
    }

    send(bytes: Uint8Array) {
      this.sizes.push(bytes.length);
      this.frames.push(...this.node.decode(bytes));
    }

    close() {
      setImmediate(() => this.onclose({ code: 1000 }));
    }

    async answer(frame: string) {
      if (this.frames.length === 0) this.onopen();
      await settled();
      this.onmessage({ data: this.node.encode(Line.parse(frame)).slice().buffer });
      await settled();
    }
  }
  const client = connect(urls, { WebSocket: Socket, backoffMsMin: 1, backoffMsMax: 1, ...options });
  t.after(() => client.close());
  const socket = async (index: number) => {
    while (!sockets[index]) await settled();
    return sockets[index];
  };
  return { client, socket };
}

export function settled(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}
