// A reader who follows one document from top to bottom, with terminals and a browser.
//
// A test names the beginning of each `sh` block in order, and says in which terminal it is pasted. The commands and the
// expected outputs come from the document itself. The test fails if it leaves out a block, or if a block of source code
// is not included from a file.
//
// An output has to match its `text` block, except for generations, times, ids and white space. In the block, `…` stands
// for any text within a line, or for any number of lines if it is on a line of its own.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { test } from "node:test";
import { ROOT, load, until } from "../../deploy/test/site.mjs";

export { ROOT, until };

const BINARY = resolve(process.env.MULTIBEAM ?? join(ROOT, "target/debug/multibeam"));

/** Values that differ between runs, as patterns. Each may replace any other value that the same pattern matches. */
const VARYING = [/\d{4}-\d\d-\d\dT[\d:.]+Z/, /\b[0-9a-f]{12,}\b/];

/** Defines the test of a document. `examples` is the folder in examples/ in which its commands are run. */
export function follow(document, { examples } = {}, story) {
  test(document, { timeout: 240_000 }, async () => {
    const reader = new Reader(document, examples);
    try {
      await story(reader);
      reader.assertFinished();
    } catch (error) {
      console.error(reader.transcript());
      throw error;
    } finally {
      await reader.close();
    }
  });
}

class Reader {
  #home = mkdtempSync(join(tmpdir(), "multibeam-guide-"));
  #blocks;
  #terminals = [];
  #browser;
  #pageErrors = [];

  /** The working directory of all commands. It has a copy of the example. */
  folder = join(this.#home, "work");

  /** The environment of a reader who has followed docs/guide/setup.md. */
  environment = {
    ...Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^MULTIBEAM_|_proxy$/i.test(name))),
    CURL_HOME: this.#home,
    MULTIBEAM: BINARY,
    PATH: [join(this.#home, "bin"), join(ROOT, "target/examples/venv/bin"), process.env.PATH].join(":"),
    PYTHONUNBUFFERED: "1",
    XDG_DATA_HOME: this.#home,
  };

  constructor(document, examples) {
    this.#blocks = readBlocks(document);
    for (const folder of [this.folder, join(this.#home, "bin")]) mkdirSync(folder);
    symlinkSync(BINARY, join(this.#home, "bin/multibeam"));
    // In a real terminal, curl shows no progress meter either.
    writeFileSync(join(this.#home, ".curlrc"), "no-progress-meter\n");
    const isSource = (path) => !/(secret\.key|\.db|node_modules|\/data)$/.test(path);
    if (examples) cpSync(join(ROOT, "examples", examples), this.folder, { recursive: true, filter: isSource });
  }

  /** Returns the next block of the document, which must have this language and contain `part`. */
  take(language, part = "") {
    const block = this.#blocks.shift();
    const isExpected = block?.language === language && block.text.includes(part);
    assert.ok(isExpected, `expected a ${language} block with "${part}", but the next is ${JSON.stringify(block)}`);
    return block.text;
  }

  /** Pastes a script into a new terminal. It ends at the first command that fails. */
  terminal(script) {
    const terminal = new Terminal(this, script);
    this.#terminals.push(terminal);
    return terminal;
  }

  /** Pastes the next block into a new terminal, and leaves it running. */
  start(part, edit = (script) => script) {
    return this.terminal(edit(this.take("sh", part)));
  }

  /** Like `start`, and waits until a node is ready. */
  async startNode(part, edit) {
    const terminal = this.start(part, edit);
    await terminal.waitForUrl("http://127.0.0.1:7480/readyz");
    return terminal;
  }

  /** Like `start`, and waits until the web server at port 8000 answers. */
  async startWebServer(part, edit) {
    const terminal = this.start(part, edit);
    await terminal.waitForUrl("http://127.0.0.1:8000/");
    return terminal;
  }

  /** Pastes the next block, waits for its end, and compares its whole output if the document shows it. */
  async run(part, { edit, status = 0, isShown = this.#blocks[1]?.language === "text" } = {}) {
    const terminal = this.start(part, edit);
    assert.equal(await terminal.exited, status, `the exit code of "${part}"`);
    if (isShown) assert.match(terminal.output.trim(), new RegExp(`^${patternOf(this.take("text"))}$`));
    return terminal.output;
  }

  /** Opens a URL in a browser profile of its own, or in that of the page `beside`. */
  async open(url, beside) {
    this.#browser ??= await launchBrowser();
    const page = await (beside?.context() ?? (await this.#browser.newContext())).newPage();
    page.setDefaultTimeout(60_000);
    page.on("pageerror", (error) => this.#pageErrors.push(error.stack));
    await page.goto(url);
    return page;
  }

  assertFinished() {
    assert.deepEqual(this.#blocks, [], "the test has left out these blocks");
    assert.deepEqual(this.#pageErrors, []);
  }

  transcript() {
    return [...this.#terminals.map(({ script, output }) => `$ ${script}${output}`), ...this.#pageErrors].join("\n");
  }

  async close() {
    await Promise.all([this.#browser?.close(), ...this.#terminals.map((terminal) => terminal.stop("SIGKILL"))]);
    rmSync(this.#home, { recursive: true });
  }
}

class Terminal {
  #reader;
  #process;
  #hasExited = false;
  #readLength = 0;

  /** Standard output and standard error together. */
  output = "";

  constructor(reader, script) {
    this.#reader = reader;
    this.script = script;
    const options = {
      cwd: reader.folder,
      env: reader.environment,
      detached: true,
      stdio: ["ignore", "pipe", "ignore"],
    };
    this.#process = spawn("bash", ["-e", "-o", "pipefail", "-c", `exec 2>&1\n${script}`], options);
    this.#process.stdout.setEncoding("utf8").on("data", (text) => (this.output += text));
    this.exited = once(this.#process, "close").then(([status]) => {
      this.#hasExited = true;
      return status;
    });
  }

  /** Waits until the terminal prints the next block of the document. */
  shows() {
    return this.prints(this.#reader.take("text"));
  }

  /** Waits until the terminal prints this text, after the one that the previous call has found. */
  async prints(text) {
    const pattern = new RegExp(patternOf(text));
    const found = await this.#until(`the terminal prints ${text}`, () =>
      pattern.exec(this.output.slice(this.#readLength)),
    );
    this.#readLength += found.index + found[0].length;
  }

  waitForOutput() {
    return this.#until("the terminal prints something", () => this.output);
  }

  waitForUrl(url) {
    return this.#until(`${url} answers`, async () => (await fetch(url)).ok);
  }

  /** By default this is Ctrl-C, which reaches all processes of the terminal. */
  async stop(signal = "SIGINT") {
    try {
      if (!this.#hasExited) process.kill(-this.#process.pid, signal);
    } catch (error) {
      if (error.code !== "ESRCH") throw error;
    }
    await this.exited;
  }

  /** Like `until`, but gives up as soon as the script has ended. */
  async #until(what, condition) {
    const { value } = await until(what, async () => {
      const hadExited = this.#hasExited;
      const value = await (async () => condition())().catch(() => false);
      return (value || hadExited) && { value };
    });
    assert.ok(value, `the script ended before ${what}`);
    return value;
  }
}

/** Waits until the elements that match a selector have exactly these texts. */
export async function expectTexts(page, selector, expected) {
  await until(`${selector} is ${JSON.stringify(expected)}`, async () => {
    assert.deepEqual(await page.locator(selector).allTextContents(), expected);
    return true;
  });
}

/** Returns the code blocks that a test has to take. Included files and diagrams are not among them. */
function readBlocks(document) {
  const blocks = readFileSync(join(ROOT, document), "utf8").matchAll(/^(<!-- include: .*\n)?```(\w*)\n([^]*?)^```$/gm);
  return [...blocks]
    .filter(([, include, language]) => !include && language !== "mermaid")
    .map(([, , language, text]) => ({ language, text }));
}

function patternOf(text) {
  const special = ["^…\\n", "…", "\\s+", ...VARYING.map(({ source }) => source)];
  const parts = text.trim().split(new RegExp(`(${special.join("|")})`, "m"));
  const patterns = parts.map((part, index) => {
    if (index % 2 === 0) return part.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
    if (part === "…\n") return "(?:.*\\n)*?";
    if (part === "…") return ".*?";
    return VARYING.find((varying) => varying.test(part))?.source ?? "\\s+";
  });
  return patterns.join("");
}

function launchBrowser() {
  const executablePath = execFileSync("which", [process.env.CHROMIUM ?? "chromium"], { encoding: "utf8" }).trim();
  return load("playwright-core").chromium.launch({ executablePath, args: ["--no-proxy-server", "--disable-gpu"] });
}
