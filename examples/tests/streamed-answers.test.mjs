import { join } from "node:path";
import { ROOT, expectTexts, follow, until } from "./reader.mjs";

const WORDS = Array.from({ length: 150 }, (_, index) => ` word${index + 1}`);

/** examples/install has installed the packages, because a test has no network. */
const useInstalled = (script) =>
  script.replace(/npm install.*/, `ln -s ${join(ROOT, "target/examples/answers/node_modules")} .`);

follow("docs/guide/streamed-answers.md", { examples: "answers" }, async (reader) => {
  const cluster = reader.start("multibeam dev");
  await cluster.prints("Ctrl-C stops all nodes");
  await reader.start("node server.js", useInstalled).waitForUrl("http://127.0.0.1:8000/api/token");
  await reader.start("npx vite").waitForUrl("http://127.0.0.1:5173/");

  const page = await reader.open("http://127.0.0.1:5173/");
  await page.getByRole("button", { name: "Ask" }).click();
  await page.getByText("word3").waitFor();
  await page.reload();
  const tab = await reader.open(page.url(), page);
  const [, process] = /(\d+) +node-1$/m.exec(cluster.output);
  await reader.run("kill -9", { edit: (script) => script.replace("PROCESS", process) });
  for (const each of [page, tab]) {
    await expectTexts(each, "small", ["done"]);
    await expectTexts(each, "#text", [`You asked: Why is the sky blue?${WORDS.join("")}`]);
  }

  await page.getByRole("button", { name: "Ask" }).click();
  await page.getByRole("button", { name: "Stop" }).click();
  await expectTexts(page, "small", ["stopped"]);
  await until("the answer is short", async () => !(await page.locator("#text").textContent()).includes("word150"));
  await cluster.stop();
});
