import assert from "node:assert/strict";
import { follow } from "./reader.mjs";

follow("docs/guide/command-line.md", {}, async (reader) => {
  let node = await reader.startNode("multibeam serve");
  const subscriber = reader.start("multibeam sub");
  for (const _topic of [1, 2]) await subscriber.prints("subscribed to");
  await reader.run("pub alarm.fire hello", { isShown: false });
  await subscriber.shows();
  await reader.run("--keys");
  await subscriber.prints("user.43.msg…party at eight");
  await reader.run("printf");
  await reader.run("--since");
  assert.match(await reader.run("history"), /listening[^]*--before/);
  const curl = reader.start("curl");
  await curl.shows();
  await curl.stop();
  await reader.run("multibeam why");
  await reader.run("multibeam presence");
  await reader.run("notice");
  await reader.run("bench");
  await Promise.all([subscriber.stop(), node.stop()]);

  node = await reader.startNode("--tls-self-signed");
  await reader.run("--tls-ca");
  await node.stop();

  const cluster = reader.start("multibeam dev");
  await cluster.prints("Ctrl-C");
  await reader.run("cluster status");
  await reader.terminal(/kill -9 \d+/.exec(cluster.output)[0]).exited;
  await reader.run("--server");
  await cluster.stop();
});
