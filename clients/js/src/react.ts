"use client";

// Entry point `multibeam/react`: hooks on top of the stores. Only effects open anything, so a render on a server or one
// that React discards has no effect.

import {
  createContext,
  createElement,
  type ReactElement,
  type ReactNode,
  useContext,
  useEffect,
  useMemo,
  useRef,
  useState,
  useSyncExternalStore,
} from "react";
import { connect } from "./browser.js";
import type { Client, ClientOptions } from "./client.js";
import type { Token } from "./config.js";
import type { Status, SubscriptionState } from "./events.js";
import {
  listen,
  type ListenEvent,
  type ListenOptions,
  type MessagesOptions,
  messagesStore,
  presenceStore,
  statusStore,
  type Store,
  type StoreOptions,
  type TopicOptions,
  valuesStore,
} from "./stores.js";
import { type Messages, NO_MESSAGES } from "./stores/messages.js";
import { type Members, NO_MEMBERS, NO_VALUES, type Values } from "./stores/snapshots.js";

export { messagesAfter } from "./stores.js";

/** The props of `MultibeamProvider`. The options of the client are read when it is created. */
export interface ProviderProps extends ClientOptions {
  /** One server or several, as for `connect`. */
  url: string | readonly string[];
  children?: ReactNode;
}

const NOT_CONNECTED: Status = { state: "connecting", failuresInRow: 0 };

/** It is `null` outside of a provider, and `undefined` until the provider has created its client. */
const ClientContext = createContext<Client | undefined | null>(null);

/**
 * Gives the hooks in its children a client, which is connected while the provider is mounted. Another `url`, or another
 * string as `token`, creates a new client. If `token` is a function, call `refreshToken` after a login or a logout.
 * The hooks then start afresh. Import it from `multibeam/react`.
 */
export function MultibeamProvider(props: ProviderProps): ReactElement {
  const { url, children, ...options } = props;
  const token = useStableToken(options.token);
  const [client, setClient] = useState<Client>();
  useEffect(() => {
    const created = connect(url, { ...options, token });
    setClient(created);
    return () => void created.close();
  }, [String(url), token]);
  return createElement(ClientContext.Provider, { value: client }, children);
}

/**
 * Returns the client of the provider, for example to publish. It is `undefined` on a server and in the first render.
 * Import it from `multibeam/react`.
 */
export function useClient(): Client | undefined {
  const client = useContext(ClientContext);
  if (client === null)
    throw new Error("a hook of Multibeam has no client; wrap the component in <MultibeamProvider>");
  return client;
}

/** Returns the state of the connection. Import it from `multibeam/react`. */
export function useStatus(): Status {
  const client = useClient();
  return useStore(
    useMemo(() => client && statusStore(client), [client]),
    NOT_CONNECTED,
  );
}

/**
 * Returns the messages of a topic or filter, by default all retained ones. Components with the same
 * arguments share one subscription. Without a topic, the hook waits. Import it from `multibeam/react`.
 */
export function useMessages(topic: string | null | undefined, options: MessagesOptions = {}): Messages {
  const client = useClient();
  const token = useStableToken(options.token, topic);
  const { start, after, limit, presence } = options;
  const create = () =>
    client && topic ? messagesStore(client, topic, { start, after, limit, presence, token }) : undefined;
  return useStore(
    useMemo(create, [client, topic, start?.valueOf(), after, limit, presence, token]),
    NO_MESSAGES,
  );
}

/** Returns the last values of a topic or filter. Without a topic, the hook waits. Import it from `multibeam/react`. */
export function useValues(topic: string | null | undefined, options: TopicOptions = {}): Values {
  const client = useClient();
  const token = useStableToken(options.token, topic);
  const { presence } = options;
  const create = () => (client && topic ? valuesStore(client, topic, { presence, token }) : undefined);
  return useStore(useMemo(create, [client, topic, presence, token]), NO_VALUES);
}

/** Returns the users who are subscribed to a topic. Without a topic, the hook waits. Import it from `multibeam/react`. */
export function usePresence(topic: string | null | undefined, options: StoreOptions = {}): Members {
  const client = useClient();
  const token = useStableToken(options.token, topic);
  const create = () => (client && topic ? presenceStore(client, topic, { token }) : undefined);
  return useStore(useMemo(create, [client, topic, token]), NO_MEMBERS);
}

/**
 * Calls `onEvent` for each new event of a topic or filter while the component is mounted. It keeps no messages and
 * causes no render. The callback may be another function in each render. Import it from `multibeam/react`.
 */
export function useSubscription(
  topic: string | null | undefined,
  onEvent: (event: ListenEvent) => void,
  options: ListenOptions = {},
): void {
  const client = useClient();
  const token = useStableToken(options.token, topic);
  const { noEcho, presence, onState } = options;
  const callbacks = useLatest({ onEvent, onState, onError: options.onError ?? console.error });
  useEffect(() => {
    if (!client || !topic) return;
    const onError = (error: Error) => callbacks.current.onError(error);
    const onState = (state: SubscriptionState) => callbacks.current.onState?.(state);
    const listening = { token, noEcho, presence, onError, onState };
    const stop = listen(client, topic, (event) => callbacks.current.onEvent(event), listening);
    return () => {
      stop();
      // The component must not take the state of this topic for that of the next one.
      onState("loading");
    };
  }, [client, topic, token, noEcho, presence]);
}

function useStore<Value>(store: Store<Value> | undefined, initial: Value): Value {
  return useSyncExternalStore(
    store?.subscribe ?? subscribeToNothing,
    store?.get ?? (() => initial),
    () => initial,
  );
}

function subscribeToNothing(): () => void {
  return () => {};
}

function useLatest<Value>(value: Value): { current: Value } {
  const latest = useRef(value);
  useEffect(() => void (latest.current = value));
  return latest;
}

/**
 * Replaces a token function, which may be another one in each render, by one that stays the same for a topic. Other
 * components may still use the subscription to the previous topic, which keeps the last function that it had.
 */
function useStableToken(token: Token | undefined, topic?: string | null): Token | undefined {
  const stable = useMemo(() => {
    const call = (signal: AbortSignal): string | Promise<string> =>
      typeof stable.latest === "function" ? stable.latest(signal) : (stable.latest ?? "");
    const stable = { latest: token, call };
    return stable;
  }, [topic]);
  useEffect(() => void (stable.latest = token));
  return typeof token === "function" ? stable.call : token;
}
