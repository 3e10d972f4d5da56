import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "multibeam";
import { signToken, topicSegment } from "multibeam/server";

const SECRET = readFileSync("../secret.key", "utf8");

const rights = { publish: ["answer.>"], subscribe: ["stop.>"], manage: ["backend"] };
const push = connect(["127.0.0.1:7400", "127.0.0.1:7410"], { token: () => signToken(SECRET, "back-end", rights) });

/** Stands for your language model, which should also stop when the signal is aborted. */
async function* generate(question, signal) {
  yield `You asked: ${question}`;
  for (let word = 1; word <= 150; word++) yield await sleep(100, ` word${word}`, { signal });
}

async function answer(id, question) {
  const stop = new AbortController();
  const requests = push.subscribe(`stop.${id}`, { start: "first" });
  (async () => {
    for await (const event of requests) if (event.type === "message") stop.abort();
  })().catch(console.error);

  let end = "done";
  try {
    for await (const text of generate(question, stop.signal)) {
      await push.publish(`answer.${id}`, JSON.stringify({ text }));
    }
  } catch (error) {
    end = stop.signal.aborted ? "stopped" : "failed";
    if (end === "failed") console.error(error);
  }
  requests.close();
  await push.publish(`answer.${id}`, JSON.stringify({ end }));
}

createServer(async (request, response) => {
  const user = "ann"; // Replace this with the login of your application.
  if (request.url === "/api/token") {
    response.end(await signToken(SECRET, user, { subscribe: ["answer.${sub}.*"], publish: ["stop.${sub}.*"] }));
  } else if (request.url === "/api/answers" && request.method === "POST") {
    const id = `${topicSegment(user)}.${randomUUID()}`;
    answer(id, await text(request)).catch(console.error);
    response.end(id);
  } else {
    response.writeHead(404).end();
  }
}).listen(8000, "127.0.0.1");
