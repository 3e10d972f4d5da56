// Topic names and filters.

import { utf8, utf8Length } from "./bytes.js";
import { GROUP_BYTES_MAX, TOPIC_BYTES_MAX, TOPIC_SEGMENTS_MAX } from "./limits.js";

/** A lone surrogate (Cs) has no encoding in UTF-8. */
const SEGMENT = /^[^\p{White_Space}\p{Cc}\p{Cs}*>]+$/u;

export function hasWildcard(text: string): boolean {
  return /[*>]/.test(text);
}

export function isGroupName(name: string): boolean {
  return SEGMENT.test(name) && !name.includes(".") && utf8(name).length <= GROUP_BYTES_MAX;
}

/**
 * Escapes a text so that it is one segment of a topic, as a node does for `${sub}` in a token. For example,
 * `ann@example.org` becomes `ann@example~2Eorg`.
 */
export function topicSegment(text: string | number): string {
  const escape = (byte: number) => `~${byte.toString(16).toUpperCase().padStart(2, "0")}`;
  return String(text).replace(/^\$|[\p{White_Space}\p{Cc}.*>~]/gu, (it) =>
    Array.from(utf8(it), escape).join(""),
  );
}

/** The rule that a topic name or filter breaks, if any. */
export function topicFault(topic: string, isFilter = false): string | undefined {
  const segments = topic.split(".");
  if (utf8Length(topic) > TOPIC_BYTES_MAX) return `use at most ${TOPIC_BYTES_MAX} bytes`;
  if (segments.length > TOPIC_SEGMENTS_MAX) return `use at most ${TOPIC_SEGMENTS_MAX} segments`;
  for (const [at, segment] of segments.entries()) {
    const isWildcard = segment === "*" || (segment === ">" && at === segments.length - 1);
    if (SEGMENT.test(segment) || (isFilter && isWildcard)) continue;
    if (isFilter && hasWildcard(segment)) return "'*' must be a whole segment, '>' the last segment";
    return "a segment must not be empty or contain white space, control characters, '*' or '>'";
  }
}

/** Whether a valid filter matches a valid topic. */
export function matches(filter: string, topic: string): boolean {
  const [patterns, segments] = [filter.split("."), topic.split(".")];
  const fits =
    patterns.at(-1) === ">" ? segments.length >= patterns.length : segments.length === patterns.length;
  return (
    fits && patterns.every((pattern, at) => pattern === "*" || pattern === ">" || pattern === segments[at])
  );
}
