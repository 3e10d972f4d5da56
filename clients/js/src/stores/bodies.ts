// Messages that are not content, and bodies that a page does not expect. An exception in a render unmounts the whole
// page, and would do so again after each reload for as long as the message is retained.

import type { StoredMessage } from "../events.js";

/** Whether the message has deleted the last value of its topic. The marker of a purge does that too. */
export function isDeletion({ lastValue, body }: StoredMessage): boolean {
  return lastValue && body.length === 0;
}

/** Only a node can set a header that begins with `$`. */
export function isPurge({ headers }: StoredMessage): boolean {
  return headers["$purged"] !== undefined;
}

/** Returns a copy whose `json` gives an empty object, and one warning, for a body that is not JSON. */
export function withSafeJson<Message extends StoredMessage>(message: Message): Message {
  let isReported = message.body.length === 0;
  const json = () => {
    try {
      return message.json();
    } catch {
      if (!isReported)
        console.warn(`multibeam: message ${message.position} of "${message.topic}" is not JSON`);
      isReported = true;
      return {};
    }
  };
  const properties = { ...Object.getOwnPropertyDescriptors(message), json: { value: json } };
  return Object.create(Object.getPrototypeOf(message), properties) as Message;
}
