import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { follow } from "./reader.mjs";

const API = "http://127.0.0.1:7480";

/** Has each kind of character that is escaped in a topic or in a URL. */
const USER = "$ö. *>~\u00a0/?#%+";

/** A proxy that loses the answer to the first request, refuses the second, and passes all others. */
async function startUnreliableProxy() {
  const proxy = { requests: 0, receipts: [] };
  const server = createServer(async (request, response) => {
    const number = ++proxy.requests;
    if (number === 2) return response.writeHead(503).end();
    const headers = Object.entries(request.headers).filter(([name]) => /authorization|idempotency/.test(name));
    const answer = await fetch(API + request.url, { method: "POST", headers, body: await text(request) });
    const receipt = await answer.json();
    proxy.receipts.push(receipt);
    if (number === 1) return response.destroy();
    response.writeHead(answer.status).end(JSON.stringify(receipt));
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return Object.assign(proxy, { url: `http://127.0.0.1:${server.address().port}` });
}

async function checkRetries(reader, language, program) {
  const proxy = await startUnreliableProxy();
  const run = (user) => reader.terminal(`LC_ALL=C.UTF-8 PUSH_URL=${proxy.url} ${language} ${program} '${user}'`);
  const backEnd = run(USER + language);
  assert.equal(await backEnd.exited, 0);
  assert.equal(proxy.requests, 3);

  // Only the topic that the node derives from the user's name can be read with the user's token.
  const headers = { authorization: `Bearer ${backEnd.output.trim()}` };
  const query = new URLSearchParams({ topic: proxy.receipts[0].topic });
  const history = await fetch(`${API}/v1/history?${query}`, { headers });
  assert.equal(history.status, 200);
  assert.equal((await history.json()).events.length, 1);

  // The topic of this user is too long, which no retry can change.
  const refused = run("x".repeat(300));
  assert.notEqual(await refused.exited, 0);
  assert.match(refused.output, /failed: 400 /);
  assert.equal(proxy.requests, 4);
}

follow("docs/guide/php-and-ruby.md", { examples: "php-and-ruby" }, async (reader) => {
  const node = await reader.startNode("multibeam serve");
  await reader.run("backend.php");
  await reader.run("backend.rb");

  // The programs always use the same keys, which this node knows already.
  await node.stop();
  await reader.terminal("multibeam serve --token-key secret.key --data-dir data").waitForUrl(`${API}/readyz`);
  await Promise.all([checkRetries(reader, "php", "backend.php"), checkRetries(reader, "ruby", "backend.rb")]);
});
