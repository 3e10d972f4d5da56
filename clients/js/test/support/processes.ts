// Real nodes for tests: the binary named by the variable MULTIBEAM, or the debug build.

import { type ChildProcessByStdio, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import type { Readable } from "node:stream";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { pathOf } from "./files.js";

export const BINARY = process.env.MULTIBEAM ?? pathOf("target/debug/multibeam");

/** Only ends a test that hangs. */
export const OPTIONS = { timeout: 180_000 };

type Child = ChildProcessByStdio<null, Readable, Readable>;

export interface Node {
  clients: string;
  admin: string;
}

export interface SingleNode extends Node {
  dataDir: string;
  pid: number;
  exited: Promise<unknown>;
  /** Resolves with the first line of the log, past or future, that contains `text`. */
  logged(text: string): Promise<string>;
  /** Starts the node again once it has exited, with the same data. Its addresses and its `pid` change. */
  restart(): Promise<void>;
}

/** Starts a single node, until the end of the test. */
export async function serve(t: TestContext, ...options: string[]): Promise<SingleNode> {
  const args = ["serve", "--admin", "127.0.0.1:0", "--log-level", "warn"];
  if (!options.includes("--listen")) args.push("--listen", "127.0.0.1:0");
  const start = starter(t, [...args, ...options], /^\s*admin /);
  const run = async () => {
    const { output, ...rest } = await start();
    const clients = /^\s*clients +(\S+)/m.exec(output)![1]!;
    return { clients, admin: /http:\/\/([\d.:]+)/.exec(output)![1]!, ...rest };
  };
  const restart = async () => {
    await node.exited;
    Object.assign(node, await run());
  };
  const node: SingleNode = { ...(await run()), restart };
  return node;
}

export async function untilReady(node: Node): Promise<void> {
  while (!(await fetch(`http://${node.admin}/readyz`)).ok) await sleep(100);
}

/** As `serve`, for a node whose topics are in memory, and evict their messages also during a burst. */
export async function serveWithoutBursts(t: TestContext): Promise<SingleNode> {
  const classes = ["user.{id}.msg", ">"].map(
    (pattern) =>
      `[[class]]\npattern = "${pattern}"\nretain_messages = 256\nretain_bytes = 4194304\nburst_seconds = 0\n`,
  );
  const config = temporaryFile(t, "multibeam.toml", classes.join(""));
  return serve(t, "--config", config, "--set", "storage=memory");
}

/** Starts a cluster of three nodes, until the end of the test. */
export async function cluster(t: TestContext): Promise<(Node & { name: string; pid: number })[]> {
  const args = ["dev", "--nodes", "3", "--base-port", String(await freeBasePort())];
  const { output } = await starter(t, args, /^Ctrl-C/)();
  const rows = [...output.matchAll(/^(\S+) +(\S+) +(\S+) +(\d+) +node-\d$/gm)];
  return rows.map(([, name, clients, admin, pid]) => ({
    name: name!,
    clients: clients!,
    admin: admin!,
    pid: Number(pid),
  }));
}

/**
 * Starts a cluster of three nodes with these options, until the end of the test. Unlike those of `cluster`, they
 * do not name each other to clients.
 */
export async function configuredCluster(t: TestContext, ...options: string[]): Promise<SingleNode[]> {
  const base = await freeBasePort();
  const links = [1, 11, 21].map((port) => `127.0.0.1:${base + port}`);
  // With these times a busy machine does not make a node fail.
  const common = ["lease_ms=2000", `initial_voters=${JSON.stringify(links)}`];
  const settings = (link: string) =>
    [...common, `listen=${link}`].flatMap((it) => ["--set", `cluster.${it}`]);
  const nodes = await Promise.all(links.map((link) => serve(t, ...settings(link), ...options)));
  const request = { method: "POST", headers: { "content-type": "application/json" }, body: "{}" };
  while ((await fetch(`http://${nodes[0]!.admin}/cluster/bootstrap`, request)).status !== 200)
    await sleep(100);
  for (const node of nodes) await untilReady(node);
  return nodes;
}

/** The path of a file that lasts until the end of the test. */
export function temporaryFile(t: TestContext, name: string, text: string): string {
  const folder = mkdtempSync(join(tmpdir(), "multibeam-js-"));
  t.after(() => rmSync(folder, { recursive: true }));
  writeFileSync(join(folder, name), text, { mode: 0o600 });
  return join(folder, name);
}

/** Returns a function that starts the binary, each time with the same data directory. */
function starter(t: TestContext, args: string[], ready: RegExp) {
  const dataDir = mkdtempSync(join(tmpdir(), "multibeam-js-"));
  let child: Child;
  let exited: Promise<unknown>;
  t.after(async () => {
    // A node of a cluster would drain first, but `dev` has to stop its own nodes.
    child.kill(args[0] === "dev" ? "SIGTERM" : "SIGKILL");
    await exited;
    rmSync(dataDir, { recursive: true });
  });
  return async () => {
    child = spawn(BINARY, [...args, "--data-dir", dataDir], { stdio: ["ignore", "pipe", "pipe"] });
    exited = new Promise((resolve) => child.on("close", resolve));
    return { ...(await watch(child, ready)), dataDir, exited, pid: child.pid! };
  };
}

/** The result has the output up to the line that matches `ready`. */
async function watch(child: Child, ready: RegExp) {
  const [log, lines] = [createInterface(child.stderr), new Array<string>()];
  log.on("line", (line) => {
    lines.push(line);
    console.error(line);
  });
  const logged = async (text: string) => {
    while (!lines.some((line) => line.includes(text))) await once(log, "line");
    return lines.find((line) => line.includes(text))!;
  };
  await once(child, "spawn").catch((cause) => {
    throw new Error(`${BINARY} did not start; run \`cargo build\`, or set MULTIBEAM`, { cause });
  });
  let output = "";
  for await (const line of createInterface(child.stdout)) {
    output += `${line}\n`;
    if (!ready.test(line)) continue;
    child.stdout.resume();
    return { output, logged };
  }
  throw new Error(`multibeam ${child.spawnargs[1]} exited before it was ready:\n${output}`);
}

/** `dev` needs fixed ports. They are below those that the system assigns to outgoing connections. */
export async function freeBasePort(): Promise<number> {
  for (;;) {
    const base = randomInt(20_000, 26_000);
    const ports = [0, 10, 20].flatMap((node) => [0, 1, 80].map((use) => base + node + use));
    if ((await Promise.all(ports.map(isFree))).every(Boolean)) return base;
  }
}

function isFree(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const server = createServer().on("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}
