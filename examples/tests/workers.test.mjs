import assert from "node:assert/strict";
import { follow, until } from "./reader.mjs";

const jobsOf = (worker) =>
  [...worker.output.matchAll(/sent invoice 1 for job\.(\w+)/g)].map(([, customer]) => customer);

follow("docs/guide/workers.md", { examples: "workers" }, async (reader) => {
  await reader.startNode("multibeam serve");
  const first = reader.start("worker.py");
  const second = reader.terminal(first.script);
  const share = reader.take("text");
  for (const worker of [first, second]) await worker.prints(share);

  await reader.run("--keys", { isShown: false });
  await until("all jobs are done", () => jobsOf(first).length + jobsOf(second).length >= 6);
  assert.deepEqual([first, second].flatMap(jobsOf).sort(), ["ann", "bob", "cleo", "dan", "eve", "finn"]);
  assert.ok(jobsOf(first).length > 0 && jobsOf(second).length > 0);

  await first.stop("SIGKILL");
  await second.shows();
  await reader.run("not JSON");
  for (const attempt of [1, 2, 3]) await second.prints(`attempt ${attempt} failed`);
  await reader.run("multibeam groups");
  await second.stop();
  await reader.run("groups delete");
});
