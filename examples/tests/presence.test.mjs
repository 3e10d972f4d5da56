import { follow } from "./reader.mjs";

follow("docs/guide/presence.md", { examples: "presence" }, async (reader) => {
  await reader.startNode("multibeam serve");
  const watcher = reader.start("watch.py");
  await watcher.waitForOutput();
  const ann = reader.start("sub room.7");
  await watcher.shows();
  await reader.run("summary");
  await reader.run("/v1/presence");
  await ann.stop();
  await watcher.shows();
  await reader.run("$connections");
});
