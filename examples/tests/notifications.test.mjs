import assert from "node:assert/strict";
import { expectTexts, follow } from "./reader.mjs";

const SITE = "http://127.0.0.1:8000";

follow("docs/guide/notifications.md", { examples: "notifications" }, async (reader) => {
  await reader.startNode("multibeam serve");
  await reader.startWebServer("uvicorn");
  const ann = await reader.open(`${SITE}/login?user=ann`);
  const bob = await reader.open(`${SITE}/login?user=bob`);

  await reader.run("orders/1");
  await expectTexts(ann, "li", ["Order 1 has been shipped."]);
  await ann.goto("about:blank");
  await reader.run("orders/2");
  await ann.goto(SITE);
  await expectTexts(ann, "li", ["Order 2 has been shipped."]);

  // Bob has received neither, although his page works.
  await fetch(`${SITE}/orders/3/ship?customer=bob`, { method: "POST" });
  await expectTexts(bob, "li", ["Order 3 has been shipped."]);
  await reader.run("user=bob", { status: 1 });
  assert.match(await reader.run("multibeam why"), /acknowledged/);

  // The node and the SDK escape a name in the same way.
  await bob.goto(`${SITE}/login?user=bob@example.org`);
  await fetch(`${SITE}/orders/4/ship?customer=bob@example.org`, { method: "POST" });
  await expectTexts(bob, "li", ["Order 4 has been shipped."]);
});
