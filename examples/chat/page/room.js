// One room: its messages with their history, the number of unread ones, who is online, and who is typing.

import { avatar, call, clock, element, me, settings } from "./shared.js";

const { listen, messagesAfter, messagesStore, presenceStore, valuesStore } = await import(settings.sdkUrl);
const PAGE_MESSAGES = 30;
/** A page repeats its typing indicator at this interval, and the others show it for twice as long. */
const TYPING_INTERVAL_MS = 2000;
const NOTICES = { joined: "joined", removed: "was removed", cleared: "deleted all messages" };

export class Room {
  #client;
  #name;
  #reload;
  #details;
  #section = document.getElementById("room").content.firstElementChild.cloneNode(true);
  #link;
  #badge = element("b", "unread");
  /** The functions that end the subscriptions. It is empty unless the user is a member. */
  #stops = [];
  /** The last snapshots of the room's messages, and of the user's read cursors. */
  #shown;
  #read;
  /** The cursor that this page has last published as read. */
  #savedCursor;
  /** The element of each message that is shown. */
  #rows = new Map();
  /** The names of the users who are online, and the timers of those who are typing, each by user. */
  #online = new Map();
  #typing = new Map();
  #typedAtMs = -Infinity;

  /** `reload` asks the back end for the members, and passes them to `update`. */
  constructor(client, name, reload) {
    this.#client = client;
    this.#name = name;
    this.#reload = reload;
    this.#link = Object.assign(element("a", "", name, this.#badge), { href: `#${name}` });
    this.#section.dataset.room = this.#find(".title").textContent = name;
    this.#find(".join").onclick = () => this.#changeMember("PUT", me);
    this.#find(".older").onclick = () => this.#shown.loadOlder();
    this.#find(".clear").onclick = () => call("DELETE", `/rooms/${name}/messages`);
    this.#find("input").oninput = () => this.#sendTyping();
    this.#find("form").onsubmit = (event) => this.#send(event);
    document.getElementById("rooms").append(this.#link);
    document.querySelector("main").append(this.#section);
  }

  update(details) {
    this.#details = details;
    const isMember = details.members.includes(me);
    const isRemoved = details.removed.includes(me);
    for (const part of [this.#section, this.#link]) part.classList.toggle("member", isMember);
    this.#find(".outside p").textContent = isRemoved ? "You were removed from this room." : "You are not in this room.";
    this.#find(".join").hidden = isRemoved;
    this.#showPeople();
    this.#find(".clear").hidden = details.owner !== me;
    if (isMember && this.#stops.length === 0) this.#follow();
  }

  show(isCurrent) {
    this.#section.hidden = !isCurrent;
    this.#link.classList.toggle("current", isCurrent);
    this.#updateUnread();
  }

  /** Follows the room until the user is removed. The SDK resumes after reconnects, and renews the tokens. */
  #follow() {
    const client = this.#client;
    const topic = `chat.${this.#name}.messages`;
    const token = this.#token;
    const messages = messagesStore(client, topic, { limit: PAGE_MESSAGES, token });
    this.#stops = [
      messages.subscribe((shown) => this.#handleMessages(shown)),
      valuesStore(client, `read.${me}.*`).subscribe((read) => this.#handleReadCursors(read)),
      presenceStore(client, topic, { token }).subscribe(({ members }) => this.#handlePresence(members)),
      listen(client, `chat.${this.#name}.typing`, (event) => this.#handleTyping(event), { token, onError() {} }),
    ];
  }

  /** The node has ended the subscription to the messages, and those to the rest of the room with it. */
  async #leave(error) {
    for (const stop of this.#stops.splice(0)) stop();
    this.#online.clear();
    if (error.code !== "FORBIDDEN") throw error;
    await this.#reload();
  }

  // region: room-token
  /** An empty token tells the SDK that the user is no member. After an exception, the SDK tries again. */
  #token = async (signal) => {
    try {
      return await (await call("GET", `/rooms/${this.#name}/token`, { signal })).text();
    } catch (error) {
      if (error.status === 403) return "";
      throw error;
    }
  };
  // endregion

  #handleMessages(shown) {
    this.#shown = shown;
    this.#section.dataset.state = shown.state;
    const added = shown.messages.filter((message) => !this.#rows.has(message)).map((message) => message.json());
    for (const { user } of added) this.#setTyping(user, false);
    if (added.some(({ kind }) => kind !== "message")) this.#reload();
    this.#showMessages(shown);
    this.#updateUnread();
    if (shown.error) this.#leave(shown.error);
  }

  // region: history
  #showMessages({ messages, hasOlder, isLoadingOlder, hasGap }) {
    this.#rows = new Map(messages.map((message) => [message, this.#rows.get(message) ?? render(message)]));
    this.#find(".messages").replaceChildren(...this.#rows.values());
    this.#find(".older").hidden = !hasOlder;
    this.#find(".older").disabled = isLoadingOlder;
    this.#find(".gap").hidden = !hasGap;
  }
  // endregion

  #handleReadCursors(read) {
    // Another device may have overwritten the saved cursor with an older one, which then has to be saved again.
    const topic = `read.${me}.${this.#name}`;
    if (read.values.get(topic) !== this.#read?.values.get(topic)) this.#savedCursor = undefined;
    this.#read = read;
    this.#updateUnread();
  }

  /** Shows the number of unread messages. If the user is looking at them, it saves the cursor for all their devices. */
  #updateUnread() {
    if (!this.#read || this.#read.state === "loading") return;
    const topic = `read.${me}.${this.#name}`;
    const { messages, cursor, hasOlder, state } = this.#shown;
    const unseen = messagesAfter(messages, this.#read.values.get(topic)?.text());
    const isLooking = !this.#section.hidden && !document.hidden;
    const count = isLooking ? 0 : unseen.filter((message) => message.json().user !== me).length;
    const mayBeMore = hasOlder && unseen.length === messages.length;
    this.#badge.textContent = count === 0 ? "" : `${count}${mayBeMore ? "+" : ""}`;
    if (!isLooking || state !== "live" || unseen.length === 0 || cursor === this.#savedCursor) return;
    this.#savedCursor = cursor;
    // A cursor that arrived much later could overwrite a newer one of another device.
    const options = { lastValue: true, deadlineMs: 2000 };
    this.#client.publish(topic, cursor, options).catch(() => (this.#savedCursor = undefined));
  }

  #handlePresence(members) {
    this.#online = new Map(members.map(({ sub, info }) => [sub, info.name]));
    this.#showPeople();
  }

  #handleTyping(event) {
    // The node sets the sender, so a page can't type in the name of another user.
    if (event.type === "message" && event.sender !== me) this.#setTyping(event.sender, true);
  }

  // region: typing
  #sendTyping() {
    if (performance.now() < this.#typedAtMs + TYPING_INTERVAL_MS) return;
    this.#typedAtMs = performance.now();
    const expiry = { ttlMs: TYPING_INTERVAL_MS, deadlineMs: TYPING_INTERVAL_MS };
    // An indicator that is late or refused is not worth an error message.
    this.#client.publish(`chat.${this.#name}.typing`, "", expiry).catch(() => {});
  }
  // endregion

  #setTyping(user, isTyping) {
    clearTimeout(this.#typing.get(user));
    this.#typing.delete(user);
    if (isTyping)
      this.#typing.set(
        user,
        setTimeout(() => this.#setTyping(user, false), 2 * TYPING_INTERVAL_MS),
      );
    const sentences = [...this.#typing.keys()].map((typist) => `${settings.users[typist]} is typing…`);
    this.#find(".typing").textContent = sentences.join(" ");
  }

  async #send(event) {
    event.preventDefault();
    const text = this.#find("input").value;
    event.target.reset();
    this.#typedAtMs = -Infinity;
    await call("POST", `/rooms/${this.#name}/messages`, { body: { text } });
  }

  async #changeMember(method, user) {
    await call(method, `/rooms/${this.#name}/members/${user}`);
    await this.#reload();
  }

  #showPeople() {
    const { owner, members } = this.#details;
    const rows = Object.entries(settings.users).map(([user, name]) => {
      const state = !members.includes(user) ? "outside" : this.#online.has(user) ? "online" : "offline";
      const label = element("small", "", state === "outside" ? "not in this room" : state);
      const row = element("li", `is-${state}`, avatar(user), element("div", "", this.#online.get(user) ?? name, label));
      if (me === owner && user !== me) {
        const [text, method] = state === "outside" ? ["Add", "PUT"] : ["Remove", "DELETE"];
        row.append(Object.assign(element("button", "", text), { onclick: () => this.#changeMember(method, user) }));
      }
      return row;
    });
    this.#find(".people").replaceChildren(...rows);
  }

  #find(selector) {
    return this.#section.querySelector(selector);
  }
}

function render(message) {
  const { kind, user, text } = message.json();
  const name = settings.users[user];
  if (kind !== "message") return element("li", "notice", `${name} ${NOTICES[kind]}.`);
  const content = element("div", "", element("b", "", name), clock(message.time), element("p", "text", text));
  return element("li", "message", avatar(user), content);
}
