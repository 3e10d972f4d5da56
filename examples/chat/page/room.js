// One room: its messages with their history, who is online, and who is typing.

import { avatar, call, clock, element, me, settings } from "./shared.js";

const { ErrorCode } = await import(settings.sdkUrl);
const PAGE_MESSAGES = 30;
/** A page repeats its typing indicator at this interval, and the others show it for twice as long. */
const TYPING_INTERVAL_MS = 2000;

export class Room {
  #client;
  #name;
  #reload;
  #details;
  #section = document.getElementById("room").content.firstElementChild.cloneNode(true);
  #link;
  #isFollowing = false;
  #olderCursor;
  /** The names of the users who are online, and the timers of those who are typing, each by user. */
  #online = new Map();
  #typing = new Map();
  #typedAtMs = -Infinity;

  /** `reload` asks the back end for the members, and passes them to `update`. */
  constructor(client, name, reload) {
    this.#client = client;
    this.#name = name;
    this.#reload = reload;
    this.#link = Object.assign(element("a", "", name), { href: `#${name}` });
    this.#section.dataset.room = this.#find(".title").textContent = name;
    this.#find(".join").onclick = () => this.#changeMember("PUT", me);
    this.#find(".older").onclick = () => this.#showOlder();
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
    if (isMember && !this.#isFollowing) this.#follow();
  }

  show(isCurrent) {
    this.#section.hidden = !isCurrent;
    this.#link.classList.toggle("current", isCurrent);
    if (isCurrent) this.#link.classList.remove("unread");
  }

  /** Follows the room until the user is removed. The SDK resumes after reconnects, and renews the tokens. */
  async #follow() {
    this.#isFollowing = true;
    const ending = new AbortController();
    const options = { token: this.#token, signal: ending.signal };
    try {
      await Promise.all([this.#followMessages(options), this.#followPresence(options), this.#followTyping(options)]);
    } catch (error) {
      if (error.number !== ErrorCode.FORBIDDEN) throw error;
    } finally {
      ending.abort();
      this.#online.clear();
      this.#isFollowing = false;
    }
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

  async #followMessages(options) {
    const messages = this.#client.subscribe(`chat.${this.#name}.messages`, options);
    this.#olderCursor = undefined;
    this.#find(".messages").replaceChildren();
    for await (const event of messages) {
      if (event.type === "subscribed" && !this.#olderCursor) {
        // The history ends exactly where the subscription begins.
        this.#olderCursor = messages.cursor;
        await this.#showOlder();
      }
      if (event.type === "gap" || event.type === "message") this.#find(".messages").append(render(event));
      if (event.type === "message") {
        const { kind, user } = JSON.parse(event.text());
        this.#setTyping(user, false);
        this.#link.classList.toggle("unread", this.#section.hidden);
        if (kind !== "message") this.#reload();
      }
    }
  }

  // region: history
  async #showOlder() {
    this.#find(".older").hidden = true;
    const range = { limit: PAGE_MESSAGES, before: this.#olderCursor, token: this.#token };
    const page = await this.#client.history(`chat.${this.#name}.messages`, range);
    this.#find(".messages").prepend(...page.events.map(render));
    this.#find(".older").hidden = !page.more;
    this.#olderCursor = page.cursor;
  }
  // endregion

  async #followPresence(options) {
    const presence = this.#client.presence(`chat.${this.#name}.messages`, options);
    for await (const _ of presence) {
      this.#online = new Map(presence.members.map(({ sub, info }) => [sub, info.name]));
      this.#showPeople();
    }
  }

  async #followTyping(options) {
    for await (const event of this.#client.subscribe(`chat.${this.#name}.typing`, options)) {
      // The node sets the sender, so a page can't type in the name of another user.
      if (event.type === "message" && event.sender !== me) this.#setTyping(event.sender, true);
    }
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

function render(event) {
  if (event.type === "gap") return element("li", "notice gap", "Some messages are no longer available.");
  const { kind, user, text } = JSON.parse(event.text());
  const name = settings.users[user];
  if (kind !== "message") return element("li", "notice", `${name} ${kind === "joined" ? "joined" : "was removed"}.`);
  const content = element("div", "", element("b", "", name), clock(event.time), element("p", "text", text));
  return element("li", "message", avatar(user), content);
}
