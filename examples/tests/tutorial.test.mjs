import { join } from "node:path";
import { ROOT, expectTexts, follow } from "./reader.mjs";

async function say(page, text) {
  await page.getByLabel("Message").fill(text);
  await page.keyboard.press("Enter");
}

const expectLines = (page, ...lines) => expectTexts(page, "#messages li", lines);

follow("docs/guide/tutorial.md", { examples: "tutorial" }, async (reader) => {
  const open = (step, user) => reader.open(`http://127.0.0.1:8000/?step=${step}&user=${user}`, blank);
  const blank = await reader.open("about:blank");
  const close = (...pages) => Promise.all(pages.map((page) => page.close()));
  const fromRoot = (script) => script.replace("../chat", join(ROOT, "examples/chat"));

  // Step 1
  let node = await reader.startNode("multibeam serve");
  let web = await reader.startWebServer("http.server");
  let [ann, bob] = [await open(1, "ann"), await open(1, "bob")];
  for (const page of [ann, bob]) await expectLines(page, "You have joined the room.");
  await say(ann, "Hello");
  for (const page of [ann, bob]) await expectLines(page, "You have joined the room.", "ann: Hello");
  await close(ann, bob);

  // Step 2
  ann = await open(2, "ann");
  await expectLines(ann, "ann: Hello");
  await node.stop();
  node = await reader.startNode("multibeam serve");
  await expectLines(ann, "ann: Hello", "Some messages may be missing here.");
  await close(ann);

  // Step 3
  await Promise.all([node.stop(), web.stop()]);
  node = await reader.startNode("--token-key");
  web = await reader.startWebServer("step3:app");
  [ann, bob] = [await open(3, "ann"), await open(3, "bob")];
  await say(bob, "Is this private?");
  await expectLines(ann, "bob: Is this private?");
  const eve = await open(2, "eve");
  await say(eve, "Let me in");
  await eve.getByText("Not sent").waitFor();
  await expectTexts(eve, "#messages li:not(:text('Not sent'))", []);
  await close(eve);

  // Step 4
  const cleo = await open(4, "cleo");
  await expectTexts(cleo, "#online", ["Online: Ann, Bob, Cleo"]);
  await close(bob);
  await expectTexts(cleo, "#online", ["Online: Ann, Cleo"]);
  await close(ann, cleo);

  // Step 5
  await Promise.all([node.stop(), web.stop()]);
  node = await reader.startNode("--config", fromRoot);
  web = await reader.startWebServer("step5:app");
  ann = await open(5, "ann");
  await say(ann, "Hello");
  await expectLines(ann, "ann: Hello");
  await say(ann, "Buy spam");
  await expectLines(ann, "ann: Hello", 'Not sent: {"detail":"No spam, please."}');
  await close(ann);

  // Step 6. examples/chat/test covers the features of the chat.
  await Promise.all([node.stop(), web.stop()]);
  const chat = await reader.startWebServer("../chat/run", fromRoot);
  await chat.waitForUrl("http://127.0.0.1:7481/readyz");
  ann = await reader.open("http://127.0.0.1:8000/?user=ann", blank);
  await ann.locator('[data-room=general] .is-online:has-text("Ann Archer")').waitFor();
});
