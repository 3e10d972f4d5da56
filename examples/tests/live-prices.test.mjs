import { follow, until } from "./reader.mjs";

const expectRows = (page, symbols) =>
  until(`the table has ${symbols}`, async () => {
    return String((await page.locator("td:first-child").allTextContents()).sort()) === String(symbols);
  });

follow("docs/guide/live-prices.md", { examples: "prices" }, async (reader) => {
  await reader.startNode("multibeam serve");
  const feed = reader.start("feed.py");
  await reader.startWebServer("http.server");
  const page = await reader.open("http://127.0.0.1:8000/");
  const pages = [page, await reader.open("http://127.0.0.1:8000/without-sdk.html", page)];
  for (const page of pages) {
    const gold = page.locator("[id='price.gold']");
    const before = await gold.textContent();
    await until("the price changes", async () => (await gold.textContent()) !== before);
  }

  await feed.stop();
  for (const page of pages) await page.reload();
  for (const page of pages) await expectRows(page, ["gold", "oil", "wheat"]);
  await reader.run("price.wheat");
  for (const page of pages) await expectRows(page, ["gold", "oil"]);
});
