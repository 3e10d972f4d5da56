// The chat in Chromium, behind the proxy configuration of deploy/ and three nodes. `test` installs what this needs.
// The tests are the steps of one story, and run in their order.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ROOT, Site, load, until } from "../../deploy/test/site.mjs";

const ABSENCE_MS_MAX = 2000;
const OPTIONS = { timeout: 180_000 };

const site = new Site(join(ROOT, "target/chat/test"));
const pageErrors = [];
let browser, ann, bob;

/** One user with a browser profile of their own. */
class User {
  /** The URLs of all WebSockets of the user, and all bytes that they have received. */
  dialled = new Set();
  received = "";

  static async open(name) {
    const options = { ignoreHTTPSErrors: true, viewport: { width: 1180, height: 700 } };
    const user = Object.assign(new User(), { name, context: await browser.newContext(options) });
    user.context.setDefaultTimeout(60_000);
    await user.openPage();
    return user;
  }

  async openPage() {
    this.page = await this.context.newPage();
    this.page.on("pageerror", (error) => pageErrors.push(`${this.name}: ${error.stack}`));
    this.page.on("websocket", (socket) => {
      this.dialled.add(socket.url());
      socket.on("framereceived", ({ payload }) => (this.received += payload.toString("latin1")));
    });
    await this.page.goto(`${Site.ORIGIN}/?user=${this.name}`);
  }

  find(room, selector) {
    return this.page.locator(`[data-room=${room}] ${selector}`);
  }

  async enter(room) {
    await this.page.click(`#rooms a[href="#${room}"]`);
    await this.find(room, ".title").waitFor();
  }

  /** Submits a message, and waits until it has come back. */
  async say(room, text) {
    await this.find(room, "input").evaluate((input, text) => {
      input.value = text;
      input.form.requestSubmit();
    }, text);
    await this.waitForMessage(room, text);
  }

  waitForMessage(room, text) {
    return this.find(room, `.message .text:text-is("${text}")`).first().waitFor({ state: "attached" });
  }

  /** Includes the notice of a gap. */
  messages(room) {
    return this.find(room, ":is(.message .text, .gap:not([hidden]))").allTextContents();
  }

  /** Loads the older messages of the room that is open, and returns all. */
  async allMessages(room) {
    while (await this.find(room, ".older").isVisible()) {
      const { length } = await this.messages(room);
      await this.find(room, ".older").click();
      await until("more messages are shown", async () => (await this.messages(room)).length > length);
    }
    return this.messages(room);
  }

  waitForUnread(room, count) {
    const badge = this.page.locator(`#rooms a[href="#${room}"] .unread`);
    return until(`${room} has "${count}" unread`, async () => (await badge.textContent()) === count);
  }

  waitForPerson(room, name, state) {
    return this.find(room, `.people .is-${state}:has-text("${name}")`).waitFor({ state: "attached" });
  }

  waitForNotification(text) {
    return this.page.locator("#notifications .text", { hasText: text }).waitFor();
  }

  screenshot(name) {
    return this.page.screenshot({ path: join(site.folder, `${name}.png`) });
  }
}

/**
 * Runs in a page, and records each period in which the SDK is not connected.
 *
 * `wallMs` grows with the load of the machine. `waitingMs` is the part in which the SDK pauses between its attempts. It is
 * counted in ticks of a timer, so time in which the page gets no CPU does not count.
 */
function recordAbsences() {
  const TICK_MS = 20;
  const status = document.getElementById("connection");
  let absence;
  window.absences = [];
  new MutationObserver(() => {
    if (absence) absence.wallMs = Math.round(performance.now() - absence.beganMs);
    if (status.className === "connected") absence = undefined;
    else if (!absence) window.absences.push((absence = { beganMs: performance.now(), wallMs: 0, waitingMs: 0 }));
  }).observe(status, { attributes: true });
  setInterval(() => status.className === "waiting" && absence && (absence.waitingMs += TICK_MS), TICK_MS);
}

/** Runs in a page, and counts how often it shows Ann or Bob as offline. */
function countFalseLeaves() {
  const people = document.querySelector("[data-room=general] .people");
  window.falseLeaves = 0;
  new MutationObserver(() => {
    if (people.querySelectorAll(".is-online").length < 2) window.falseLeaves++;
  }).observe(people, { childList: true });
}

async function startBackEnd() {
  const [inside, outside] = [site.proxyAddress, Site.HOST].map((host) => `${host}:${Site.PORT}/push`);
  const env = {
    CHAT_KEY_FILE: site.keyFile,
    CHAT_CA_FILE: site.certificateFile,
    CHAT_PUSH_URL: `wss://${inside}`,
    CHAT_API_URL: `https://${inside}`,
    CHAT_PUBLIC_PUSH_URL: `wss://${outside}`,
    CHAT_PUBLIC_API_URL: `https://${outside}`,
  };
  const args = ["-B", "-m", "uvicorn", "app:app", "--host", site.applicationAddress];
  site.run("back-end", join(ROOT, "target/examples/venv/bin/python"), args, { env, cwd: join(ROOT, "examples/chat") });
  await until("the back end answers", async () => (await site.request("/api/settings")).status === 200);
}

function startBrowser() {
  const executablePath = execFileSync("which", [process.env.CHROMIUM ?? "chromium"], { encoding: "utf8" }).trim();
  // The rules also apply to IP addresses in URLs, so the browser reaches nothing but the proxy.
  const rules = `--host-resolver-rules=MAP ${Site.HOST} ${site.proxyAddress}, MAP * ~NOTFOUND`;
  return load("playwright-core").chromium.launch({
    executablePath,
    args: [rules, "--no-proxy-server", "--disable-gpu"],
  });
}

describe("chat", () => {
  before(async () => {
    await site.start(process.env.PROXY ?? "nginx", join(ROOT, "examples/chat/multibeam.toml"));
    await startBackEnd();
    browser = await startBrowser();
  });

  after(async () => {
    await browser?.close();
    await site.stop();
  });

  test("the browser reaches the proxy and none of the nodes", OPTIONS, async () => {
    const page = await browser.newPage({ ignoreHTTPSErrors: true });
    await page.goto(Site.ORIGIN);
    await page.getByText("Cleo Carter").waitFor();
    await page.screenshot({ path: join(site.folder, "1-login.png") });
    for (const { address } of site.nodes) {
      await assert.rejects(page.goto(`http://${address}:7400/v1/subscribe`), /ERR_NAME_NOT_RESOLVED/);
    }
    await page.close();
  });

  test("a user who joins a room gets its history, and sees who is online and who is typing", OPTIONS, async () => {
    ann = await User.open("ann");
    await ann.enter("design");
    await ann.say("design", "The new logo is ready for review.");

    bob = await User.open("bob");
    await bob.enter("design");
    await bob.find("design", ".join").click();
    await bob.waitForMessage("design", "The new logo is ready for review.");
    await bob.waitForPerson("design", "Ann Archer", "online");
    await ann.waitForPerson("design", "Bob Baker", "online");
    await ann.waitForPerson("general", "Cleo Carter", "offline");
    await bob.say("design", "I like the colours. Could the beam be a little wider?");
    await ann.say("design", "Of course. How much wider?");

    await until("Ann sees that Bob is typing", async () => {
      await bob.find("design", "input").press("a");
      return (await ann.find("design", ".typing").textContent()) === "Bob Baker is typing…";
    });
    await ann.screenshot("2-typing");
  });

  test(
    "two users chat while each node is restarted, without a loss, a repetition or a long absence",
    OPTIONS,
    async (t) => {
      const users = [ann, bob];
      for (const user of users) await user.enter("general");
      for (const user of users) await user.page.evaluate(recordAbsences);
      for (const user of users) await user.page.evaluate(countFalseLeaves);
      const sent = [];
      let roundTripMsMax = 0;
      const chat = async (user) => {
        const [text, beganMs] = [`Message ${sent.length + 1}`, Date.now()];
        sent.push(text);
        await user.say("general", text);
        roundTripMsMax = Math.max(roundTripMsMax, Date.now() - beganMs);
      };

      for (const node of site.nodes) {
        let isRestarting = true;
        const restart = site.restart(node).finally(() => (isRestarting = false));
        // The minimum makes the room longer than one page of history, however fast the restarts are.
        for (let round = 0; isRestarting || round < 6; round++, await sleep(50)) {
          for (const user of users) await chat(user);
        }
        await restart;
      }

      const absences = [];
      for (const user of users) {
        await user.waitForMessage("general", sent.at(-1));
        assert.deepEqual(await user.allMessages("general"), sent);
        assert.deepEqual([...user.dialled], [`wss://${Site.HOST}:${Site.PORT}/push`]);
        for (const name of ["Ann Archer", "Bob Baker"]) await user.waitForPerson("general", name, "online");
        t.diagnostic(`${user.name} saw a user as offline ${await user.page.evaluate(() => window.falseLeaves)} times`);
        absences.push(...(await user.page.evaluate(() => window.absences)));
      }
      await bob.screenshot("3-after-restarts");
      const longest = (key) => Math.max(0, ...absences.map((absence) => absence[key]));
      t.diagnostic(`${sent.length} messages; the slowest came back to its author after ${roundTripMsMax} ms`);
      t.diagnostic(
        `${absences.length} absences; longest ${longest("wallMs")} ms, longest waiting ${longest("waitingMs")} ms`,
      );
      assert.ok(longest("waitingMs") <= ABSENCE_MS_MAX);
    },
  );

  test("a page that was closed gets its notifications once, and pages through the history", OPTIONS, async () => {
    await ann.say("general", "@bob Are you there?");
    await bob.waitForNotification("Are you there?");
    await bob.page.close();
    await ann.waitForPerson("general", "Bob Baker", "offline");
    await ann.say("general", "@bob The review begins at three.");

    await bob.openPage();
    await bob.waitForNotification("The review begins at three.");
    const notifications = await bob.page.locator("#notifications .text").allTextContents();
    assert.deepEqual(notifications, ["Ann Archer in #general: @bob The review begins at three."]);
    await bob.waitForMessage("general", "@bob The review begins at three.");
    await bob.waitForPerson("general", "Bob Baker", "online");
    await bob.screenshot("4-notification");

    assert.equal((await bob.messages("general")).length, 30);
    assert.deepEqual(await bob.allMessages("general"), await ann.messages("general"));
  });

  test("a user who is removed from a room gets nothing more from it, and stays online elsewhere", OPTIONS, async () => {
    for (const user of [ann, bob]) await user.enter("design");
    await ann.waitForPerson("design", "Bob Baker", "online");
    const asBob = { headers: { "x-user": "bob" } };
    const oldToken = (await site.request("/api/rooms/design/token", asBob)).body;
    await bob.page.evaluate(recordAbsences);

    await ann.find("design", '.people li:has-text("Bob Baker") button').click();
    await ann.find("design", '.notice:text("Bob Baker was removed.")').waitFor();
    await ann.say("design", "This is confidential.");
    await ann.say("general", "This is for everybody.");
    await bob.waitForMessage("general", "This is for everybody.");
    await bob.say("general", "I am still here.");
    await ann.waitForMessage("general", "I am still here.");
    await ann.waitForPerson("general", "Bob Baker", "online");

    // A page that ignores the removal, and presents the old token, does not get in either.
    const outcome = await bob.page.evaluate(async (token) => {
      const { call, settings } = await import("/shared.js");
      const { ErrorCode, connect } = await import(settings.sdkUrl);
      const client = connect(settings.pushUrl, { token: await (await call("GET", "/token")).text() });
      const error = await client.history("chat.design.messages", { token }).catch((error) => error);
      await client.close();
      return Object.keys(ErrorCode).find((name) => ErrorCode[name] === error.number);
    }, oldToken);
    assert.equal(outcome, "TOKEN_REVOKED");
    assert.equal((await site.request("/api/rooms/design/token", asBob)).status, 403);
    assert.equal((await site.request("/api/rooms/design/members/bob", { ...asBob, method: "PUT" })).status, 403);

    assert.ok(bob.received.includes("This is for everybody."));
    assert.ok(!bob.received.includes("This is confidential."));
    assert.deepEqual(await bob.page.evaluate(() => window.absences), []);
    await bob.page.getByText("You were removed from this room.").waitFor();
    await bob.waitForNotification("Ann Archer removed you from #design.");
    await bob.screenshot("5-removed");
  });

  test("a user who is added again gets back in", OPTIONS, async () => {
    await ann.find("design", '.people li:has-text("Bob Baker") button:text("Add")').click();
    await ann.waitForPerson("design", "Bob Baker", "online");
    await ann.say("design", "Welcome back.");
    await bob.waitForMessage("design", "Welcome back.");
    // A new message can arrive before the history does.
    await until("the history is shown", async () => (await bob.messages("design")).length > 1);
    assert.deepEqual(await bob.messages("design"), await ann.messages("design"));
    await bob.page.emulateMedia({ colorScheme: "dark" });
    await bob.screenshot("6-added-again");
  });

  test("unread counts survive a reload, and end on all devices when the room is opened", OPTIONS, async () => {
    const phone = await User.open("bob");
    await bob.enter("general");
    for (const text of ["Here is the second draft.", "And here is the third."]) await ann.say("design", text);
    await bob.page.reload();
    for (const device of [bob, phone]) await device.waitForUnread("design", "2");
    await phone.screenshot("7-unread");
    await bob.enter("design");
    await phone.waitForUnread("design", "");
    await phone.context.close();
  });

  test("messages that the owner deletes disappear from open pages, and stay away", OPTIONS, async () => {
    await ann.find("design", ".clear").click();
    const notice = '.notice:text("Ann Archer deleted all messages.")';
    await bob.find("design", notice).waitFor();
    assert.deepEqual(await bob.messages("design"), []);
    await bob.page.reload();
    await bob.find("design", notice).waitFor();
    assert.deepEqual(await bob.messages("design"), []);
    await ann.screenshot("8-cleared");
  });

  test("no page has reported an error", () => {
    assert.deepEqual(pageErrors, []);
  });
});
