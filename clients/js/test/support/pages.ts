// Runs scenarios in the pages of one Chromium.

import { test, type TestContext } from "node:test";
import { type Client, connect } from "multibeam";
import type { Browser, BrowserContextOptions, Page } from "playwright-core";
import { launch } from "./chromium.js";
import { type Node, OPTIONS } from "./processes.js";

/** Only ends a wait that hangs; before the test does, so that the error names what was awaited. */
const WAIT_MS_MAX = OPTIONS.timeout / 2;

export type Scenarios = Record<string, (t: TestContext, browser: Browser) => Promise<void>>;

export function runScenarios(title: string, concurrency: number, scenarios: Scenarios): void {
  test(title, { concurrency }, async (t) => {
    const browser = await launch();
    t.after(() => browser.close());
    const all = Object.entries(scenarios);
    await Promise.all(all.map(([name, run]) => t.test(name, OPTIONS, (t) => run(t, browser))));
  });
}

export async function newPage(
  t: TestContext,
  browser: Browser,
  options?: BrowserContextOptions,
): Promise<Page> {
  const page = await browser.newPage(options);
  t.after(() => page.close());
  page.setDefaultTimeout(WAIT_MS_MAX);
  return page;
}

/** A client outside the browser, until the end of the test. */
export function open(t: TestContext, node: Node, token?: string): Client {
  const client = connect(node.clients, { token, publishDeadlineMs: Infinity });
  t.after(() => client.close());
  return client;
}
