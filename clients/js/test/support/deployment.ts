// Nodes that require tokens, with the back end of an application.

import { execFile } from "node:child_process";
import { randomUUID } from "node:crypto";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import type { Receipt } from "multibeam";
import { open } from "./clients.js";
import { BINARY, configuredCluster, type Node, serve, temporaryFile } from "./processes.js";
import { type Claims, Issuer } from "./tokens.js";

const issuer = new Issuer("HS256");

/** The topics `short.*` keep only their last two messages, in memory. */
const CONFIG = `
presence = ["room.*"]

[[class]]
pattern = "short.*"
storage = "memory"
retain_messages = 2
burst_seconds = 0
`;

/** By default, the user may use all topics and see who is present. */
export function tokenOf(sub: string, claims: Claims = {}, validSeconds?: number): string {
  return issuer.token({ sub, publish: [">"], subscribe: [">", "$presence.>"], ...claims }, validSeconds);
}

export async function nodeWithTokens(t: TestContext, ...options: string[]) {
  const node = await serve(t, ...commonOptions(t), ...options);
  return { node, publish: backEnd(t, node.clients) };
}

export function clusterWithTokens(t: TestContext) {
  return configuredCluster(t, ...commonOptions(t));
}

/** Returns a function that stores each of its messages exactly once, whatever happens to the nodes. */
export function backEnd(t: TestContext, address: string) {
  const client = open(t, address, { token: tokenOf("back-end") });
  const throwUnlessTemporary = (error: { retryable: boolean }): undefined => {
    if (!error.retryable) throw error;
  };
  return async (topic: string, ...bodies: (string | Uint8Array)[]): Promise<Receipt> => {
    let receipt;
    for (const body of bodies) {
      const options = { idempotencyKey: randomUUID() };
      do receipt = await client.publish(topic, body, options).catch(throwUnlessTemporary);
      while (!receipt);
    }
    return receipt!;
  };
}

/** Waits until the node has noticed that all but `count` subscribers of a topic are gone. */
export async function untilSubscribers(node: Node, topic: string, count: number): Promise<void> {
  const headers = { authorization: `Bearer ${tokenOf("back-end")}` };
  const ask = async () =>
    (await fetch(`http://${node.admin}/v1/presence?topic=${topic}`, { headers })).json();
  while ((await ask()).count !== count) await sleep(100);
}

/** Runs a command of an operator. */
export async function operate(node: Node, ...args: string[]): Promise<void> {
  await promisify(execFile)(BINARY, [...args, "--admin", node.admin]);
}

function commonOptions(t: TestContext): string[] {
  const key = temporaryFile(t, "secret.key", issuer.keyFile);
  const config = temporaryFile(t, "node.toml", CONFIG);
  // The right `admin` lets the tests operate the nodes.
  return ["--token-key", key, "--config", config, "--anonymous", "subscribe news.*, manage admin"];
}
