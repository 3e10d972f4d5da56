// Transports carry the byte stream of the protocol.

export interface SocketEvents {
  open(): void;
  /** The receiver owns the bytes. */
  data(bytes: Uint8Array): void;
  /** The connection could not be opened, or has ended. May be called more than once. */
  close(detail: string): void;
}

export interface Socket {
  send(bytes: Uint8Array): void;
  /** Closes the sending direction after what was sent. */
  end(): void;
  /** Closes the connection at once. */
  destroy(): void;
}

/** Begins to open a connection. It calls no event before it returns, and may throw for an invalid address. */
export type Transport = (server: string, events: SocketEvents) => Socket;

const DEFAULT_PORTS: Record<string, number> = { "ws:": 80, "wss:": 443, "tcp:": 7400 };

/**
 * Splits server URLs into their common scheme and `host:port`, the form in which nodes name each other. A path
 * stays with its server. Without a scheme, a server is reached by TCP.
 */
export function parseServers(urls: string | readonly string[]): { scheme: string; servers: string[] } {
  const schemes = new Set<string>();
  const servers = [urls].flat().map((text) => {
    const { protocol, hostname, port, pathname, search } = new URL(
      text.includes("://") ? text : `tcp://${text}`,
    );
    schemes.add(protocol);
    const path = pathname + search;
    return `${hostname}:${port || DEFAULT_PORTS[protocol]}${path === "/" ? "" : path}`;
  });
  const [scheme] = schemes;
  if (!scheme || schemes.size > 1 || !DEFAULT_PORTS[scheme]) {
    throw new TypeError(
      `servers "${urls}" are invalid; use URLs that all have the same scheme: ws://, wss:// or tcp://`,
    );
  }
  return { scheme, servers };
}
