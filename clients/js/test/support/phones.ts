// One interface to Centrifugo's SDKs in several languages, so that each test is written once.
//
// The SDKs for Python and Java run in the programs phone.py and Phone.java, which read commands and write lines:
//
// - `reply TEXT` answers each command.
// - `token CHANNEL` asks for a token, which the command `token CHANNEL TOKEN` brings. That command has no reply.
// - Any other line is an event of the transcript.

import { execFileSync, spawn } from "node:child_process";
import { delimiter, dirname } from "node:path";
import { createInterface } from "node:readline";
import type { TestContext } from "node:test";
import { sdkClient, shown, Transcript, urlOf } from "./centrifuge.js";
import { pathOf } from "./files.js";
import { temporaryFile } from "./processes.js";

const PYTHON = process.env.CENTRIFUGE_PYTHON ?? pathOf("target/centrifuge/venv/bin/python");

/** The jars of centrifuge-java and its dependencies. Without them, the tests leave Java out. */
const JAVA_CLASS_PATH = process.env.CENTRIFUGE_CLASS_PATH;

/** Stands for the connection where a channel is expected. */
export const CONNECTION = "-";

/** The back end, which signs a token for a channel or for `CONNECTION`. */
export type Tokens = (channel: string) => string;

export interface Phone {
  sdk: Sdk;
  events: Transcript;
  /**
   * Returns the result of one of these commands, or `ok` if it has none, or `error CODE MESSAGE`:
   *
   * - `connect`, `disconnect` and `subscribe CHANNEL`, which do not wait for the node. Java knows only these.
   * - `subscribe CHANNEL joins` and `subscribe CHANNEL token`, with joins and leaves or with a subscription token
   * - `publish CHANNEL TEXT`, `history CHANNEL LIMIT`, `history CHANNEL LIMIT reverse`, `presence CHANNEL` and `rpc`
   */
  ask(command: string): Promise<string>;
}

export type Sdk = "JavaScript" | "Python" | "Java";

export const SDKS: Sdk[] = ["JavaScript", "Python"];
export const SUBSCRIBING_SDKS: Sdk[] = JAVA_CLASS_PATH ? [...SDKS, "Java"] : SDKS;

/** A phone that has not connected yet, and lasts until the end of the test. */
export function openPhone(t: TestContext, sdk: Sdk, address: string, tokens: Tokens): Phone {
  const url = urlOf(address);
  switch (sdk) {
    case "JavaScript":
      return { sdk, ...inThisProcess(t, url, tokens) };
    case "Python":
      return openPythonPhone(t, address, tokens, "protobuf");
    case "Java":
      return { sdk, ...inProgram(t, "java", ["-cp", compileJava(t), "Phone", url], tokens) };
  }
}

export function openPythonPhone(
  t: TestContext,
  address: string,
  tokens: Tokens,
  format: "protobuf" | "json",
): Phone {
  const args = [pathOf("clients/js/test/centrifuge/phone.py"), urlOf(address), format];
  return { sdk: "Python", ...inProgram(t, PYTHON, args, tokens) };
}

/** Connects, and waits until the subscription has begun. */
export async function follow(phone: Phone, channel: string, option = ""): Promise<void> {
  await phone.ask(`subscribe ${channel} ${option}`.trim());
  await phone.ask("connect");
  await phone.events.expect(`subscribed ${channel}`);
}

function inThisProcess(t: TestContext, url: string, tokens: Tokens) {
  const { client, events, subscribe } = sdkClient(t, url, { getToken: async () => tokens(CONNECTION) });
  const commands: Record<string, (...words: string[]) => Promise<string | void>> = {
    connect: async () => client.connect(),
    disconnect: async () => client.disconnect(),
    async subscribe(channel, option) {
      const getToken = option === "token" ? async () => tokens(channel) : null;
      subscribe(channel, { joinLeave: option === "joins", getToken });
    },
    publish: async (channel, text) => void (await client.publish(channel, Buffer.from(text))),
    async history(channel, limit, option) {
      const page = await client.history(channel, { limit: Number(limit), reverse: option === "reverse" });
      return page.publications.map(({ data }) => shown(data)).join(" ");
    },
    async presence(channel) {
      const users = Object.values((await client.presence(channel)).clients).map(({ user }) => user);
      return [(await client.presenceStats(channel)).numUsers, ...users.sort()].join(" ");
    },
    rpc: async () => void (await client.rpc("method", Buffer.from("data"))),
  };
  const ask = (command: string) => {
    const [name, ...words] = command.split(" ");
    return commands[name!]!(...words).then(
      (result) => result ?? "ok",
      ({ code, message }) => `error ${code} ${message}`,
    );
  };
  return { events, ask };
}

function inProgram(t: TestContext, program: string, args: string[], tokens: Tokens) {
  const child = spawn(program, args, { stdio: ["pipe", "pipe", "inherit"] });
  t.after(() => child.kill("SIGKILL"));
  const events = new Transcript();
  const replies = new Transcript();
  const end = (reason: unknown) => [events, replies].forEach((it) => it.add(`${program} ended: ${reason}`));
  child.on("error", end).on("exit", end).stdin.on("error", end);
  createInterface(child.stdout).on("line", (line) => {
    if (line.startsWith("token ")) child.stdin.write(`${line} ${tokens(line.slice("token ".length))}\n`);
    else if (line.startsWith("reply ")) replies.add(line.slice("reply ".length));
    else events.add(line);
  });
  const ask = (command: string) => {
    child.stdin.write(`${command}\n`);
    return replies.next(`the reply to ${command}`);
  };
  return { events, ask };
}

/** Returns the class path of `Phone`, which uses the class that the guide shows for Android. */
function compileJava(t: TestContext): string {
  const classes = dirname(temporaryFile(t, "classes", ""));
  const sources = ["examples/mobile/Inbox.java", "clients/js/test/centrifuge/Phone.java"].map(pathOf);
  execFileSync("javac", ["-cp", JAVA_CLASS_PATH!, "-d", classes, ...sources]);
  return classes + delimiter + JAVA_CLASS_PATH;
}
