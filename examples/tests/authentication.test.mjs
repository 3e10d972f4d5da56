import assert from "node:assert/strict";
import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { follow } from "./reader.mjs";

/** Stands in for the identity provider of provider.toml. */
async function startProvider() {
  const { publicKey, privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const keys = [{ ...publicKey.export({ format: "jwk" }), kid: "1", alg: "RS256", use: "sig" }];
  const server = createServer((_, response) => response.end(JSON.stringify({ keys })));
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const token = (claims) => {
    const iat = Math.floor(Date.now() / 1000);
    const standard = { sub: "ann", iss: "https://login.example.org/", aud: "multibeam", iat, exp: iat + 600 };
    const content = `${encode({ alg: "RS256", kid: "1" })}.${encode({ ...standard, ...claims })}`;
    return `${content}.${sign("sha256", Buffer.from(content), privateKey).toString("base64url")}`;
  };
  return { url: `http://127.0.0.1:${server.address().port}/`, token };
}

async function publishStatus(topic, token) {
  const request = { method: "POST", body: "hello", headers: { authorization: `Bearer ${token}` } };
  return (await fetch(`http://127.0.0.1:7480/v1/publish/${topic}`, request)).status;
}

follow("docs/guide/authentication.md", { examples: "authentication" }, async (reader) => {
  const node = await reader.startNode("multibeam serve");
  for (const program of ["backend.py", "backend.mjs", "backend.go"]) await reader.run(program);

  const subscriber = reader.start("sub chat.design.messages");
  await subscriber.prints("subscribed");
  await reader.run("/v1/unsubscribe");
  await subscriber.prints("TOKEN_REVOKED");
  await reader.run("/v1/disconnect");
  await node.stop();

  const provider = await startProvider();
  const serve = `multibeam serve --config provider.toml --set auth.jwks_url=${provider.url}`;
  await reader.terminal(serve).waitForUrl("http://127.0.0.1:7480/readyz");
  assert.equal(await publishStatus("feedback.ann", provider.token()), 200);
  assert.equal(await publishStatus("feedback.bob", provider.token({ publish: [">"] })), 403);
  assert.equal(await publishStatus("feedback.ann", provider.token({ aud: "another application" })), 401);
});
