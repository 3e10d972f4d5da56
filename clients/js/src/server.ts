// Entry point `multibeam/server`: what only a back end may do. It uses only web APIs, so that it runs in edge runtimes.

export { topicSegment } from "./wire/topic.js";

/** A node refuses shorter secrets. */
const SECRET_BYTES_MIN = 32;

const utf8 = (text: string) => new TextEncoder().encode(text);

/** The claims of a token, and how it is signed. */
export interface SignOptions {
  /** The time until the token expires, in seconds. Default 3,600. */
  lifetimeSeconds?: number;
  /** The topics and filters that the user may publish to. */
  publish?: readonly string[];
  /** The topics and filters that the user may subscribe to. */
  subscribe?: readonly string[];
  /** The topics and filters that `Client.tokenSubscriptions` yields. */
  topics?: readonly string[];
  /** The management rights. */
  manage?: readonly ("monitor" | "revoke" | "backend" | "admin")[];
  /** Makes a token for one subscription to this topic or filter, instead of one for a connection. */
  subscription?: string;
  /** JSON data that other users see in presence lists. */
  info?: unknown;
  /** Limits for this user, in place of those of the node. */
  limits?: { publishes_per_second?: number; bytes?: number; connections?: number };
  /** When the token was issued. The default is now. */
  issuedAt?: Date;
  /** The claim `iss`. */
  issuer?: string;
  /** The claim `aud`. */
  audience?: string;
  /** The id of the key. */
  kid?: string;
}

const OPTION_NAMES: readonly (keyof SignOptions)[] = [
  "lifetimeSeconds",
  "publish",
  "subscribe",
  "topics",
  "manage",
  "subscription",
  "info",
  "limits",
  "issuedAt",
  "issuer",
  "audience",
  "kid",
];

/**
 * Resolves with a token for the user `sub`, signed with HS256. `secret` is the content of a key file that the nodes
 * use, so never call this in a browser. It uses Web Crypto, so it runs in Node.js and in edge runtimes.
 *
 * Rejects with a `RangeError` if the secret is too short or is a PEM key, and with a `TypeError` for an unknown option
 * or a user that is neither a string nor an integer. Import it from `multibeam/server`.
 */
export async function signToken(
  secret: string,
  sub: string | number,
  options: SignOptions = {},
): Promise<string> {
  const key = secret.trim();
  if (utf8(key).length < SECRET_BYTES_MIN || key.includes("-----BEGIN")) {
    throw new RangeError(
      `the secret must be one line of at least ${SECRET_BYTES_MIN} characters, and not a PEM key`,
    );
  }
  // Otherwise all visitors who are not logged in could become the user "undefined".
  if (!Number.isSafeInteger(sub) && !(typeof sub === "string" && sub))
    throw new TypeError(`the user is ${sub}; pass a non-empty string or an integer below 2^53`);
  checkOptions(options);
  const { lifetimeSeconds = 3600, issuedAt = new Date(), issuer, audience, kid, ...rest } = options;
  const iat = Math.floor(issuedAt.getTime() / 1000);
  const exp = iat + Math.floor(lifetimeSeconds);
  const claims = { ...rest, sub: String(sub), iat, exp, iss: issuer, aud: audience };
  const signed = `${encode({ alg: "HS256", typ: "JWT", kid })}.${encode(claims)}`;
  return `${signed}.${base64url(await hmac(key, signed))}`;
}

/** A node ignores unknown claims, so a misspelled `lifetimeSeconds` or `subscription` would widen the token. */
function checkOptions(options: SignOptions): void {
  const unknown = Object.keys(options).find((name) => !OPTION_NAMES.includes(name as keyof SignOptions));
  if (unknown !== undefined)
    throw new TypeError(`"${unknown}" is not an option of signToken; use ${OPTION_NAMES.join(", ")}`);
  if (options.lifetimeSeconds !== undefined && !Number.isFinite(options.lifetimeSeconds))
    throw new TypeError(`lifetimeSeconds is ${options.lifetimeSeconds}; pass a number`);
}

function encode(fields: object): string {
  return base64url(utf8(JSON.stringify(fields)));
}

async function hmac(secret: string, text: string): Promise<Uint8Array> {
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const key = await crypto.subtle.importKey("raw", utf8(secret), algorithm, false, ["sign"]);
  return new Uint8Array(await crypto.subtle.sign(algorithm, key, utf8(text)));
}

function base64url(bytes: Uint8Array): string {
  const base64 = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  return base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}
