// Signing tokens, in Node.js and in a runtime that has only web APIs.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { build } from "esbuild";
import { signToken } from "multibeam/server";
import { pathOf } from "./support/files.js";

const SECRET = "ü".repeat(16);

test("token is signed without the modules and globals of Node.js", async () => {
  // For this platform, esbuild refuses to import a module of Node.js.
  const { outputFiles } = await build({
    stdin: { contents: 'export * from "multibeam/server";', resolveDir: pathOf("clients/js") },
    platform: "neutral",
    bundle: true,
    format: "iife",
    globalName: "server",
    write: false,
  });
  const webApis = { crypto, TextEncoder, TextDecoder, btoa };
  const edge: { signToken: typeof signToken } = runInNewContext(`${outputFiles[0]!.text}; server`, webApis);
  // In Base64, this name has the two characters that Base64url replaces.
  const info = { name: "Zoë ???>>>~~~ 🙂" };
  const token = await edge.signToken(`${SECRET}\n`, 42, { info, issuedAt: new Date(5000), kid: "k" });

  assert.match(token, /^[\w-]+\.[\w-]+\.[\w-]+$/);
  const [header, claims, signature] = token.split(".");
  const decode = (part: string) => JSON.parse(Buffer.from(part, "base64url").toString());
  assert.deepEqual(decode(header!), { alg: "HS256", typ: "JWT", kid: "k" });
  assert.deepEqual(decode(claims!), { sub: "42", iat: 5, exp: 3605, info });
  assert.equal(signature, createHmac("sha256", SECRET).update(`${header}.${claims}`).digest("base64url"));
});

test("unsuitable secrets, users and options are refused", async () => {
  await assert.rejects(signToken("short", 42), RangeError);
  await assert.rejects(signToken(SECRET, undefined as never), TypeError);
  await assert.rejects(signToken(SECRET, 2 ** 53), TypeError);
  await assert.rejects(signToken(SECRET, 42, { expiresIn: 60 } as never), /expiresIn/);
});
