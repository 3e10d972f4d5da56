// The user of a session, as far as the client can tell. A publish is sent only as the user who made it.
//
// The client notices another user in two ways. A new token names another subject, which it sees also while it is
// offline. Or a WELCOME names another user than the last one did, as happens if a cookie says who the user is.

import type { Credentials } from "./credentials.js";
import type { Publishes } from "./publishes.js";

export class User {
  /** Counts the users, so that a connection can tell whether its HELLO was for the present one. */
  login = 0;
  readonly #credentials: Credentials;
  readonly #publishes: Publishes;
  /** The token that was last looked at, and the request that it has answered. */
  #tokenNumber = 0;
  #tokenRefresh = 0;
  #claim: string | undefined;
  /** The user in the last WELCOME of this login. */
  #confirmed: string | undefined;

  constructor(credentials: Credentials, publishes: Publishes) {
    this.#credentials = credentials;
    this.#publishes = publishes;
  }

  /** Checks whether a new token is for another user. The first token always is. */
  poll(): void {
    const { token, tokenNumber, tokenRefresh } = this.#credentials;
    if (tokenNumber === this.#tokenNumber) return;
    const claim = token && `sub ${subjectOf(token)}`;
    if (claim !== this.#claim) {
      this.login++;
      this.#claim = claim;
      this.#confirmed = undefined;
      // The new user has only the publishes that were made since the application asked for this token.
      this.#publishes.endOfFormerUser(Math.max(this.#tokenRefresh, tokenRefresh - 1));
    }
    this.#tokenNumber = tokenNumber;
    this.#tokenRefresh = tokenRefresh;
  }

  handleWelcome(user: string): void {
    if (user !== (this.#confirmed ?? user)) this.#publishes.endOfFormerUser(this.#tokenRefresh);
    this.#confirmed = user;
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
