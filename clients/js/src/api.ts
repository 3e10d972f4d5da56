// What both entry points export beside `connect`.

export type {
  Body,
  Client,
  ClientOptions,
  HistoryOptions,
  PresenceOptions,
  PublishOptions,
  StatusEvent,
  SubscribeOptions,
  TokenSubscriptionOptions,
} from "./client.js";
export type { Token, TokenFunction } from "./config.js";
export { ConnectionError, MultibeamError, PublishError, SubscribeError } from "./errors.js";
export type * from "./events.js";
export type { MessageJSON } from "./json.js";
export type { Presence } from "./presence.js";
export type { ReadOptions, Subscription } from "./subscription.js";
export { ErrorCode } from "./wire/codes.js";
export type { Outcome } from "./wire/node-frames.js";
export type { Position } from "./wire/position.js";
export { topicSegment } from "./wire/topic.js";
