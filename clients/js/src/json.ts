// The JSON form of a message, which is the same in the HTTP API and the command line.

import type { StoredMessage } from "./events.js";

/** A message as JSON, in the same form as in the HTTP API. Fields without a value are left out. */
export interface MessageJSON {
  type: "message";
  topic: string;
  partition: string;
  /** `GENERATION:OFFSET`. */
  position: string;
  /** An RFC 3339 time in UTC, with milliseconds. */
  time: string;
  sender?: string;
  headers?: Record<string, string>;
  last_value?: true;
  /** The body, if it is valid UTF-8. */
  text?: string;
  /** The body in Base64, if it is not valid UTF-8. */
  base64?: string;
}

const exactDecoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function messageToJSON(this: StoredMessage): MessageJSON {
  const { type, topic, partition, position, time, sender, headers, lastValue, body } = this;
  const json: MessageJSON = { type, topic, partition, position: `${position}`, time: time.toISOString() };
  if (sender !== undefined) json.sender = sender;
  if (Object.keys(headers).length > 0) json.headers = headers;
  if (lastValue) json.last_value = true;
  try {
    json.text = exactDecoder.decode(body);
  } catch {
    json.base64 = btoa(Array.from(body, (byte) => String.fromCharCode(byte)).join(""));
  }
  return json;
}
