import { expectTexts, follow, until } from "./reader.mjs";

follow("docs/guide/cursors.md", { examples: "cursors" }, async (reader) => {
  await reader.startNode("multibeam serve");
  await reader.startWebServer("http.server");
  const ann = await reader.open("http://127.0.0.1:8000/?name=Ann");
  const bob = await reader.open("http://127.0.0.1:8000/?name=Bob");

  await ann.mouse.move(320, 180);
  await until("Bob sees the pointer of Ann", async () => {
    return (await bob.locator(".cursor").getAttribute("style")) === "left: 25%; top: 25%;";
  });
  await bob.getByLabel("Message").fill("hello");
  await expectTexts(ann, "#typing", ["Typing: Bob"]);
  await expectTexts(ann, "#typing", [""]);
  // Both have published several times by now.
  await expectTexts(ann, ".cursor", ["Bob"]);
  await expectTexts(bob, ".cursor", ["Ann"]);
  await bob.close();
  await expectTexts(ann, ".cursor", []);
});
