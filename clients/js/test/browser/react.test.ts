// The React hooks, in a real Chromium against a real node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import type { TestContext } from "node:test";
import { build } from "esbuild";
import { newPage, open, runScenarios } from "../support/pages.js";
import { serve, temporaryFile } from "../support/processes.js";
import { purge } from "../support/stores.js";

/** Serves the page with the development build of React, in which StrictMode runs each effect twice. Returns its URL. */
async function servePage(t: TestContext): Promise<string> {
  const entryPoints = [join(import.meta.dirname, "react-page.js")];
  const { outputFiles } = await build({ entryPoints, bundle: true, write: false });
  const server = createServer(({ url }, response) =>
    response.end(
      url === "/page.js"
        ? outputFiles[0]!.text
        : '<!doctype html><div></div><script src="/page.js"></script>',
    ),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => void server.close().closeAllConnections());
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}/`;
}

runScenarios("react", 1, {
  async "hooks share subscriptions under StrictMode, and survive a reload"(t, browser) {
    const node = await serve(t, "--config", temporaryFile(t, "node.toml", 'presence = ["answer.*"]'));
    const backend = open(t, node);
    await backend.publish("answer.1", "Hello");
    await backend.publish("door.1", "open", { lastValue: true });
    const page = await newPage(t, browser);
    const errors: Error[] = [];
    page.on("pageerror", (error) => errors.push(error));
    const shows = (id: string, text: string) =>
      page.locator(`#${id}`).getByText(text, { exact: true }).waitFor();
    await page.goto(`${await servePage(t)}#ws://${node.clients}`);
    await Promise.all([
      shows("status", "connected"),
      shows("door", "open"),
      shows("members", "1 here"),
      shows("rings", "0 rings"),
    ]);

    await backend.publish("answer.1", "world");
    await Promise.all([shows("first", "Hello world"), shows("second", "Hello world")]);
    const received = () => page.evaluate(() => globalThis.client!.stats.messages);
    const before = await received();
    await Promise.all(Array.from({ length: 10 }, () => backend.publish("answer.1", " ")));
    await backend.publish("answer.1", "again");
    await backend.publish("bell", "ring");
    await Promise.all([shows("second", "Hello world again"), shows("rings", "1 rings")]);
    // With a subscription for each component, the 11 pieces would arrive twice.
    assert.ok((await received()) - before < 22);

    await page.reload();
    await Promise.all([shows("first", "Hello world again"), shows("members", "1 here")]);
    await page.getByRole("button", { name: "Hide" }).click();
    await shows("members", "0 here");
    assert.deepEqual(errors, []);
  },

  async "room loads older messages, and survives a purge and a body that is not JSON"(t, browser) {
    const node = await serve(t);
    const backend = open(t, node);
    const say = (topic: string, text: string) => backend.publish(topic, JSON.stringify({ text }));
    for (const text of "abcde") await say("room.1", text);
    for (const text of "xyz") await say("room.2", text);
    const page = await newPage(t, browser);
    const errors: Error[] = [];
    page.on("pageerror", (error) => errors.push(error));
    const shows = (text: string) => page.locator("#room").getByText(text, { exact: true }).waitFor();
    const press = (name: string) => page.getByRole("button", { name }).click();
    await page.goto(`${await servePage(t)}#ws://${node.clients}`);
    await shows("live: d,e");
    await press("Older");
    await shows("live: b,c,d,e");
    await page.evaluate(() => globalThis.client!.reconnect());
    await say("room.1", "f");
    await press("Older");
    await shows("live: a,b,c,d,e,f");

    await press("Switch");
    await shows("live: y,z");
    await backend.publish("room.2", "<html>");
    await shows("live: z,?");
    await purge(node, "room.2");
    await shows("live:");
    await press("Switch");
    await purge(node, "room.1");
    await say("room.1", "g");
    await shows("live: g");
    await page.reload();
    await shows("live: g");
    process.kill(node.pid, "SIGKILL");
    await shows("interrupted: g");
    assert.deepEqual(errors, []);
  },
});
