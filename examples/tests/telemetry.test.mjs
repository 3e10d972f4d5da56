import { follow } from "./reader.mjs";

follow("docs/guide/telemetry.md", { examples: "factory" }, async (reader) => {
  await reader.startNode("multibeam serve");
  const gateway = reader.start("gateway.py");
  const worker = reader.start("worker.py");
  await gateway.shows();
  await reader.run("curl", { isShown: false });
  await worker.shows();
});
