// The conformance scripts, which every SDK must pass. clients/conformance/README.md describes their format.

import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { test } from "node:test";
import { pathOf, read } from "./support/files.js";
import { Runner } from "./support/runner.js";

/** Each script runs with the smallest and the largest jitter. */
const RANDOMS = [() => 0, () => 1 - Number.EPSILON];

const files = readdirSync(pathOf("clients/conformance")).filter((file) => file.endsWith(".txt"));
assert.ok(files.length > 0);

for (const file of files) {
  const scripts: { text: string; at: string }[][] = [];
  for (const [index, text] of read(`clients/conformance/${file}`).split("\n").entries()) {
    if (text.startsWith("script ")) scripts.push([]);
    if (text && !text.startsWith("#")) scripts.at(-1)!.push({ text, at: `${file}:${index + 1}` });
  }
  for (const [head, ...steps] of scripts) {
    test(head!.text.split(" ")[1]!, () => {
      for (const random of RANDOMS) {
        const runner = new Runner(head!.text, random);
        for (const { text, at } of steps) {
          try {
            runner.step(text);
          } catch (cause) {
            throw new Error(`${at}: ${text}: ${cause}`, { cause });
          }
        }
        runner.assertNoOutput();
      }
    });
  }
}
