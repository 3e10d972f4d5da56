// The views of the console for operators, in a real Chromium against real nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createConnection } from "node:net";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Client, Subscription } from "multibeam";
import type { Browser, BrowserContextOptions, Page } from "playwright-core";
import { read } from "../support/files.js";
import { newPage, open, runScenarios } from "../support/pages.js";
import { cluster, type Node, serve } from "../support/processes.js";
import { Issuer, serveWithKeys } from "../support/tokens.js";

const TOPIC = "user.42.msg";
const LAPTOP = { viewport: { width: 1280, height: 640 } };

runScenarios("console", 2, {
  async "with one node, a first message is sent and received without scrolling"(t, browser) {
    const page = await openConsole(t, browser, await serve(t), "", LAPTOP);
    await page.locator("#followed").getByText("0 messages").waitFor();
    await page.getByRole("button", { name: "Publish" }).click();
    await page.locator("#events").getByText("third floor").waitFor();
    const [form, charts] = [
      await page.locator("#try-it").boundingBox(),
      await page.locator("#charts").boundingBox(),
    ];
    assert.equal(await page.evaluate(() => scrollY), 0);
    assert.ok(form!.y + form!.height < Math.min(LAPTOP.viewport.height, charts!.y));
  },

  async "charts show messages that were published before the page was opened"(t, browser) {
    const node = await serve(t);
    const rates = async (): Promise<number[]> => {
      const { points } = await (await fetch(`http://${node.admin}/timeseries`)).json();
      return points.map((point: { published_per_second: number }) => point.published_per_second);
    };
    while (!(await rates()).length) await sleep(200);
    await publish(open(t, node), TOPIC, 100);
    // Until the messages are further in the past than an update of the charts reaches.
    while (!(await rates()).slice(0, -5).some(Boolean)) await sleep(200);
    const page = await openConsole(t, browser, node);
    await page.getByRole("img", { name: /^Published: between 0 and [1-9]/ }).waitFor();
    await page.getByRole("img", { name: /^Latency \(p99\): between \d/ }).waitFor();
    await page.getByRole("img", { name: /^Memory per node: between .* MiB/ }).waitFor();
  },

  async "failed node is one entry with its consequences and a remedy, and has the name that dev has shown"(
    t,
    browser,
  ) {
    const [node, other, failing] = await cluster(t);
    const page = await openConsole(t, browser, node!, "", { viewport: { width: 1440, height: 900 } });
    await page.getByText("All 3 nodes are healthy").waitFor();
    assert.ok(await page.locator("#try-it").isHidden());
    await page.locator("#nodes").getByText("Disk free").waitFor();
    assert.equal(await overflowOfNodes(page), 0);
    process.kill(failing!.pid, "SIGKILL");
    await page.getByText("1 of 3 nodes is down").waitFor();
    const problems = page.locator("#problems li");
    await problems.first().getByText(`Node ${failing!.name} stopped responding`).waitFor();
    await problems.first().getByText(`multibeam cluster remove ${failing!.name}`).waitFor();
    await problems.first().getByText("One more failure will stop the cluster").waitFor();
    assert.equal(await problems.getByText("MultibeamVoterBehind").count(), 0);
    await page.locator("#nodes tr", { hasText: failing!.name }).getByText("failed").waitFor();

    process.kill(other!.pid, "SIGKILL");
    await problems.first().getByText("cannot reach a majority").waitFor();
    assert.equal(await problems.getByText("One more failure").count(), 0);
  },

  async "console shows traffic, topics and warnings of other nodes"(t, browser) {
    const [node, other] = await cluster(t);
    const page = await openConsole(t, browser, node!);
    await page.locator("#picture .node").nth(2).waitFor();
    const client = open(t, other!);
    await events(client.subscribe("quiet.topic")).next();
    const load = setInterval(() => client.publish(TOPIC, "x".repeat(5000)).catch(() => {}), 20);
    t.after(() => clearInterval(load));
    await page.locator("#picture .flow").first().waitFor({ state: "attached" });
    await fetch(`http://${other!.clients}/`);
    await page.locator("#warnings tr", { hasText: other!.name }).getByText("client refused").waitFor();

    await page.getByRole("link", { name: "Topics" }).click();
    await page.locator("#topic-list").getByText(TOPIC).waitFor();
    await page.getByLabel("Name begins with").fill("quiet");
    await page.keyboard.press("Enter");
    await page.locator("#topic-list").getByText(TOPIC).waitFor({ state: "detached" });
    assert.deepEqual((await cells(page, "#topic-list")).slice(0, 4), ["quiet.topic", "default", "1", "0"]);
  },

  async "internal topics are listed only on request"(t, browser) {
    const node = await serve(t, "--set", "presence=room");
    await events(open(t, node).subscribe("room")).next();
    const page = await openConsole(t, browser, node, "#topics");
    const names = page.locator("#topic-list td:first-child");
    await names.getByText("room", { exact: true }).waitFor();
    assert.equal(await names.getByText("$").count(), 0);
    await page.getByRole("link", { name: "Show internal topics" }).click();
    await names.getByText("$notice.>").waitFor();
  },

  async "console with a token that may only monitor causes no warning"(t, browser) {
    const issuer = new Issuer();
    const node = await serveWithKeys(t, { "issuer.pem": issuer.keyFile });
    const page = await openConsole(t, browser, node);
    await page.getByLabel("Token", { exact: true }).fill(issuer.token({ manage: ["monitor"] }));
    await page.keyboard.press("Enter");
    await page.locator("#connection").getByText("Connected to").waitFor();
    // This warning follows any that the page has caused.
    await assert.rejects(open(t, node, "no token").waitConnected());
    await page
      .locator("#warnings")
      .getByText(/TOKEN_(INVALID|MALFORMED)/)
      .waitFor();
    assert.doesNotMatch(await page.locator("#warnings").innerText(), /FORBIDDEN|TOKEN_MISSING/);
    assert.equal(await page.locator("#follow-result").textContent(), "");
  },

  async "topic is a link to its latest messages"(t, browser) {
    const node = await serve(t);
    const client = open(t, node);
    for (const text of ["older", "<b>newer</b>"]) await client.publish("door.7", text);
    const page = await openConsole(t, browser, node, "#topics");
    await page.locator("#topic-list").getByRole("link", { name: "door.7" }).click();
    await page.locator("#topic-messages").getByText("older").waitFor();
    assert.deepEqual(await page.locator("#topic-messages td.wide").allTextContents(), [
      "<b>newer</b>",
      "older",
    ]);
  },

  async "delayed acknowledgements are explained, and are not shown as latency"(t, browser) {
    const node = await serve(t);
    const client = open(t, node);
    const subscription = events(client.subscribe(TOPIC));
    const load = setInterval(
      () =>
        client
          .publish(TOPIC, "x")
          .then(() => subscription.next())
          .catch(() => {}),
      100,
    );
    t.after(() => clearInterval(load));
    const page = await openConsole(t, browser, node, "#performance");
    await page
      .locator("#acknowledgements")
      .getByText(/up to 500 ms.*acknowledge after \d/)
      .waitFor();
    await page
      .locator("#slowest li", { hasText: TOPIC })
      .getByText("multibeam why --message")
      .first()
      .waitFor();
    const stages = await page.locator("#latencies td:first-child").allTextContents();
    assert.deepEqual(stages, ["From publish to stored", "From stored to sent"]);
    assert.equal(await page.locator("#slowest li").count(), 2);
  },

  async "flame graph of an idle node says that it has too few samples"(t, browser) {
    const page = await openConsole(t, browser, await serve(t), "#performance");
    await page.getByRole("button", { name: "Slowest 1 %" }).click();
    const [flame, warning] = [page.locator("#flame"), "Too few samples"];
    await flame
      .getByAltText(warning)
      .or(flame.getByText(warning))
      .or(flame.getByText("perf_event_open"))
      .waitFor();
  },

  async "session is listed with its unread messages, and deleted"(t, browser) {
    const node = await serve(t);
    const [host, port] = node.clients.split(":");
    // A persistent session with the client id "panel" subscribes to "bell" at QoS 1, and disconnects.
    const device = createConnection(Number(port), host);
    device.write("\x10\x11\0\x04MQTT\x04\0\0\0\0\x05panel", "latin1");
    await once(device, "data");
    device.write("\x82\x09\0\x01\0\x04bell\x01", "latin1");
    // The subscription is stored when the SUBACK comes.
    await once(device, "data");
    device.resume().write("\xe0\0", "latin1");
    await once(device, "close");
    await publish(open(t, node), "bell", 3);
    const page = await openConsole(t, browser, node, "#sessions");
    await page.locator("#session-list tr", { hasText: /bell\s*1\s*3/ }).waitFor();
    page.on("dialog", (dialog) => dialog.accept());
    await page.getByRole("button", { name: "Delete the session panel" }).click();
    await page.getByText("No persistent sessions found").waitFor();
  },

  async "groups are listed with their lag"(t, browser) {
    const node = await serve(t);
    const page = await openConsole(t, browser, node, "#groups");
    await page.getByText("No consumer groups yet").waitFor();
    const client = open(t, node);
    await events(client.subscribe("jobs", { group: "workers" })).next();
    await publish(client, "jobs", 7);
    const row = page.locator("#group-list tr", { hasText: "workers" });
    // Messages that were published before the group had opened its lane count as an upper bound.
    await row.getByRole("cell", { name: /^(at most )?7$/ }).waitFor();
    await row.getByText("1 member").waitFor();
  },

  async "search for a user by keyboard shows its subscriptions, and why it missed a message"(t, browser) {
    const issuer = new Issuer();
    const node = await serveWithKeys(t, { "issuer.pem": issuer.keyFile }, 'anonymous = "manage monitor"');
    const backend = open(t, node, issuer.token({ sub: "backend", publish: [TOPIC] }));
    await publish(backend, TOPIC, 1);
    const user = open(t, node, issuer.token({ sub: "42", subscribe: [TOPIC] }));
    const subscription = events(user.subscribe(TOPIC));
    await subscription.next();
    await publish(backend, TOPIC, 1);
    await subscription.next();

    const page = await openConsole(t, browser, node, "#connections");
    await page.locator("#connection-list").getByRole("link", { name: "backend" }).waitFor();
    await page.keyboard.type("/42\n");
    await page.locator("#user-connections").getByRole("link", { name: TOPIC }).waitFor();
    await page.locator("#why .state").first().waitFor();
    assert.match((await page.locator("#why .state").allTextContents()).join(), /^(Delivered|Sent),Not sent$/);

    await page.getByLabel("Find a user").fill("nobody");
    await page.keyboard.press("Enter");
    await page.getByText("Not connected", { exact: true }).waitFor();
  },

  async "all views fit a phone, ask no other host, and cause no error"(t, browser) {
    const node = await serve(t);
    const page = await newPage(t, browser, { viewport: { width: 375, height: 700 } });
    const [hosts, errors] = [new Set<string>(), [] as string[]];
    page.on("request", (request) => hosts.add(new URL(request.url()).host));
    page.on("pageerror", (error) => errors.push(error.message));
    page.on(
      "console",
      (message) => message.text().includes("Content Security") && errors.push(message.text()),
    );
    await page.goto(`http://${node.admin}/`);
    await page.getByRole("img", { name: /^Connections: between/ }).waitFor();
    for (const tab of await page.locator("nav a").all()) {
      await tab.click();
      await tab.and(page.locator("[aria-current]")).waitFor();
      await page.locator("[aria-busy=true]").first().waitFor({ state: "detached" });
      assert.ok(
        await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth),
        await tab.innerText(),
      );
    }
    assert.deepEqual([[...hosts], errors], [[node.admin], []]);
  },

  async "embedded chart library is the version in package.json, with its license"() {
    const version = JSON.parse(read("clients/js/package.json")).devDependencies.uplot;
    const [embedded, license] = [
      read("node/src/http/page/uplot.min.js"),
      read("clients/js/node_modules/uplot/LICENSE"),
    ];
    assert.ok(
      embedded.startsWith(`/*! uPlot ${version},`) && embedded.includes(license),
      "run `npm run embed`",
    );
  },
});

async function openConsole(
  t: TestContext,
  browser: Browser,
  node: Node,
  view = "",
  options?: BrowserContextOptions,
): Promise<Page> {
  const page = await newPage(t, browser, options);
  await page.goto(`http://${node.admin}/${view}`);
  return page;
}

/** The pixels by which the table of nodes is too wide if the busiest thread has a long name. */
function overflowOfNodes(page: Page): Promise<number> {
  return page.locator("#nodes").evaluate((nodes) => {
    const column = [...nodes.querySelectorAll("th")].findIndex((it) => it.textContent === "Busiest thread");
    nodes.querySelector("table")!.rows[1]!.cells[column]!.textContent = "write-messages: 100 %";
    const { scrollWidth, clientWidth } = nodes.querySelector(".scrolling")!;
    return scrollWidth - clientWidth;
  });
}

async function publish(client: Client, topic: string, count: number): Promise<void> {
  await Promise.all(Array.from({ length: count }, () => client.publish(topic, "x")));
}

function cells(page: Page, table: string): Promise<string[]> {
  return page.locator(`${table} td`).allTextContents();
}

function events(subscription: Subscription): AsyncIterator<unknown> {
  return subscription[Symbol.asyncIterator]();
}
