import { follow } from "./reader.mjs";

follow("docs/guide/concepts.md", {}, async (reader) => {
  await reader.startNode("multibeam serve");
  await reader.run("pub alarm.fire");
  await reader.run("sub 'alarm.*'");
  await reader.run("purge");
  await reader.run("classes");
  await reader.run("fire.cursor");
  await reader.run("news.cursor");
  await reader.run("history");
  await reader.run("--last-value");
});
