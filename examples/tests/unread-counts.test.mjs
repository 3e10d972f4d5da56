import { join } from "node:path";
import { ROOT, expectTexts, follow } from "./reader.mjs";

/** examples/test has installed the same packages for examples/answers, because a test has no network. */
const useInstalled = (script) =>
  script.replace(/npm install.*/, `ln -s ${join(ROOT, "target/examples/answers/node_modules")} .`);

const spam = (first, last) => Array.from({ length: last - first + 1 }, (_, index) => `bob: spam ${first + index}`);

follow("docs/guide/unread-counts.md", { examples: "unread" }, async (reader) => {
  await reader.startNode("multibeam serve");
  await reader.start("node server.js", useInstalled).waitForUrl("http://127.0.0.1:8000/api/token?user=ann");
  await reader.start("npx vite").waitForUrl("http://127.0.0.1:5173/");

  // Each has a browser profile of its own.
  const phone = await reader.open("http://127.0.0.1:5173/?user=ann");
  const laptop = await reader.open("http://127.0.0.1:5173/?user=ann");
  const expectCounts = async (counts) => {
    for (const page of [phone, laptop]) await expectTexts(page, "nav b", counts);
  };
  await reader.run("room.design");
  await expectCounts(["", "3", ""]);
  await phone.reload();
  await expectCounts(["", "3", ""]);

  // Ann's pages count the messages of the room, but she is not in it.
  const bob = await reader.open("http://127.0.0.1:5173/?user=bob#design");
  await expectTexts(bob, "#here", ["Here: bob"]);
  await phone.getByRole("link", { name: "design" }).click();
  await expectTexts(bob, "#here", ["Here: ann, bob"]);
  await expectCounts(["", "", ""]);
  await phone.getByRole("link", { name: "general" }).click();
  await expectTexts(bob, "#here", ["Here: bob"]);
  await bob.getByLabel("Message").fill("draft 4");
  await bob.keyboard.press("Enter");
  await laptop.reload();
  await expectCounts(["", "1", ""]);

  await reader.run("room.lunch");
  await expectCounts(["", "1", "20+"]);
  await bob.getByRole("link", { name: "lunch" }).click();
  await expectTexts(bob, "li", spam(6, 25));
  await bob.getByRole("button", { name: "Show older" }).click();
  await expectTexts(bob, "li", spam(1, 25));

  await reader.run("multibeam purge");
  await expectCounts(["", "1", ""]);
  await expectTexts(bob, "li", []);
});
