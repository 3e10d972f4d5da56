import { createHmac } from "node:crypto";
import { readFileSync } from "node:fs";

const secret = readFileSync("secret.key", "utf8").trim();
const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");

function sign(subject, rights) {
  const now = Math.floor(Date.now() / 1000);
  const claims = { sub: subject, iat: now, exp: now + 3600, ...rights };
  const content = `${encode({ alg: "HS256", typ: "JWT" })}.${encode(claims)}`;
  return `${content}.${createHmac("sha256", secret).update(content).digest("base64url")}`;
}

async function publish(topic, body) {
  const headers = { authorization: `Bearer ${sign("back-end", { publish: ["user.*.msg"] })}` };
  const response = await fetch(`http://127.0.0.1:7480/v1/publish/${topic}`, { method: "POST", headers, body });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

await publish("user.42.msg", "Hello from Node.js");
console.log(sign("42", { subscribe: ["user.${sub}.msg"] }));
