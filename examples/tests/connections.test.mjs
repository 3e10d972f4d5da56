import assert from "node:assert/strict";
import { expectTexts, follow } from "./reader.mjs";

follow("docs/guide/connections.md", { examples: "connections" }, async (reader) => {
  const node = await reader.startNode("multibeam serve");
  await reader.startWebServer("http.server");
  const page = await reader.open("http://127.0.0.1:8000/");
  await expectTexts(page, "#state", ["connected"]);

  const first = reader.start("order.1");
  await first.shows();
  await first.stop();
  const second = reader.start("order.2");
  await second.shows();
  await second.stop();
  assert.doesNotMatch(second.output, /apple/);

  await reader.terminal("python publish.py").prints("stored at");
  await node.stop();
  await expectTexts(page, "#state", ["waiting"]);
  await reader.run("publish.py");
});
