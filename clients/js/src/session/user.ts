// The user of a session, as far as the client can tell. A publish is sent only as the user who made it.
//
// The client notices another user in two ways. A new token names another subject, which it sees also while it is
// offline. Or a WELCOME names another user than the last one did, as happens if a cookie says who the user is.

import { type Context, OutputKind } from "./context.js";
import type { Credentials } from "./credentials.js";
import type { Publishes } from "./publishes.js";

export class User {
  /** Counts the users, so that a connection can tell whether its HELLO was for the present one. */
  login = 0;
  readonly #context: Context;
  readonly #credentials: Credentials;
  readonly #publishes: Publishes;
  #claim: string | undefined;
  /** The user in the last WELCOME of this login. */
  #confirmed: string | undefined;

  constructor(context: Context, credentials: Credentials, publishes: Publishes) {
    this.#context = context;
    this.#credentials = credentials;
    this.#publishes = publishes;
    credentials.onToken = this.#handleToken.bind(this);
  }

  /** Whether a message with this sender may be one of the user's. A class may hide the sender. */
  mayBe(sender: string | undefined): boolean {
    return !sender || sender === this.#confirmed;
  }

  handleWelcome(user: string): void {
    if (user !== (this.#confirmed ?? user))
      this.#publishes.endOfFormerUser((madeIn) => madeIn <= this.#credentials.tokenRefresh);
    this.#confirmed = user;
  }

  /** Ends the publishes that do not belong to the user of a new token. The first token is always for another user. */
  #handleToken(token: string, previous: number, current: number, hadFailed: boolean): void {
    const claim = token && `sub ${subjectOf(token)}`;
    const hasChanged = claim !== this.#claim;
    if (hasChanged) {
      if (this.login++ > 0) this.#context.outputs.push({ kind: OutputKind.USER });
      this.#claim = claim;
      this.#confirmed = undefined;
    }
    // No token tells who the user was between two refreshes. If they were within one call, it is taken to be the user
    // before and after them, so that an application may refresh several times in a row.
    this.#publishes.endOfFormerUser((madeIn) =>
      madeIn <= previous ? hasChanged : madeIn < current && (hasChanged || hadFailed),
    );
  }
}

/** The claim `sub` of a JWT, which only a node can verify. */
function subjectOf(token: string): unknown {
  try {
    return JSON.parse(atob(token.split(".")[1]!.replaceAll("-", "+").replaceAll("_", "/"))).sub;
  } catch {
    return undefined;
  }
}
