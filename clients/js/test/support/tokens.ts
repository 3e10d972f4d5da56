// Keys and tokens for tests. They are made with node:crypto, which shares no code with the node's verifier.

import assert from "node:assert/strict";
import { createHmac, generateKeyPairSync, type KeyObject, randomBytes, sign } from "node:crypto";
import type { TestContext } from "node:test";
import { type Node, serve, type SingleNode, temporaryFile } from "./processes.js";

export type Algorithm = "EdDSA" | "ES256" | "RS256" | "HS256";

export interface Claims {
  sub?: string;
  publish?: string[];
  subscribe?: string[];
  topics?: string[];
  manage?: string[];
  subscription?: string;
  info?: unknown;
}

const KEY_PAIRS = {
  EdDSA: () => generateKeyPairSync("ed25519"),
  ES256: () => generateKeyPairSync("ec", { namedCurve: "P-256" }),
  RS256: () => generateKeyPairSync("rsa", { modulusLength: 2048 }),
};

export class Issuer {
  readonly #secret = randomBytes(32).toString("hex");
  readonly #pair: { publicKey: KeyObject; privateKey: KeyObject } | undefined;

  constructor(
    readonly alg: Algorithm = "EdDSA",
    readonly kid?: string,
  ) {
    if (alg !== "HS256") this.#pair = KEY_PAIRS[alg]();
  }

  /** The content of a key file: the public key as PEM, or the secret. */
  get keyFile(): string {
    return this.#pair?.publicKey.export({ type: "spki", format: "pem" }).toString() ?? `${this.#secret}\n`;
  }

  get jwk(): object {
    return { ...this.#pair!.publicKey.export({ format: "jwk" }), kid: this.kid };
  }

  token(claims: Claims, validSeconds = 3600): string {
    const encode = (value: object) => Buffer.from(JSON.stringify(value)).toString("base64url");
    const iat = Math.floor(Date.now() / 1000);
    const header = encode({ alg: this.alg, typ: "JWT", kid: this.kid });
    const signed = `${header}.${encode({ sub: "42", iat, exp: iat + validSeconds, ...claims })}`;
    return `${signed}.${this.#sign(Buffer.from(signed)).toString("base64url")}`;
  }

  #sign(bytes: Buffer): Buffer {
    if (!this.#pair) return createHmac("sha256", this.#secret).update(bytes).digest();
    const digest = this.alg === "EdDSA" ? null : "sha256";
    return sign(digest, bytes, { key: this.#pair.privateKey, dsaEncoding: "ieee-p1363" });
  }
}

/** Starts a single node with these key files, by name, and further lines of the section `[auth]`. */
export function serveWithKeys(t: TestContext, files: Record<string, string>, more = ""): Promise<SingleNode> {
  const paths = Object.entries(files).map(([name, text]) => temporaryFile(t, name, text));
  return serve(
    t,
    "--config",
    temporaryFile(t, "node.toml", `[auth]\nkeys = ${JSON.stringify(paths)}\n${more}`),
  );
}

/** The options of a node that accepts the tokens of this issuer. */
export function keyOptions(t: TestContext, issuer: Issuer): string[] {
  return ["--token-key", temporaryFile(t, "issuer.pem", issuer.keyFile)];
}

/** Revokes the tokens that `sub` has got so far, by the clock of the issuer. `token` needs the right for that. */
export function revoke(node: Node, token: string, sub: string): Promise<void> {
  return post(node, token, "/v1/disconnect", { sub });
}

/** The same for the rights to one topic or filter. */
export function removeFromTopic(node: Node, token: string, sub: string, topic: string): Promise<void> {
  return post(node, token, "/v1/unsubscribe", { sub, topic });
}

async function post(node: Node, token: string, path: string, fields: object): Promise<void> {
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  const body = JSON.stringify({ ...fields, issued_up_to: Math.floor(Date.now() / 1000) });
  const request = { method: "POST", headers, body };
  const response = await fetch(`http://${node.admin}${path}`, request);
  assert.ok(response.ok, await response.text());
}
