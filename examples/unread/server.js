import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { signToken } from "multibeam/server";

const SECRET = readFileSync("../secret.key", "utf8");

const RIGHTS = {
  publish: ["room.*", "read.${sub}.*"],
  subscribe: ["room.*", "read.${sub}.*", "$presence.room.>"],
};

createServer(async (request, response) => {
  // Replace this with the login of your application.
  const user = new URL(request.url, "http://localhost").searchParams.get("user");
  if (user) response.end(await signToken(SECRET, user, RIGHTS));
  else response.writeHead(401).end();
}).listen(8000, "127.0.0.1");
