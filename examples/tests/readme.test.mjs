import { existsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { ROOT, expectTexts, follow } from "./reader.mjs";

const SIMULATOR = process.env.SIMULATOR ?? join(ROOT, "target/sim/multibeam-sim");

follow("README.md", {}, async (reader) => {
  await reader.startNode("cargo run --profile quick\n", (script) => script.replace("cargo run --profile quick", "multibeam"));

  // This is the first step of .ci/run.
  reader.take("sh", "cargo test --workspace\n");

  writeFileSync(join(reader.folder, "index.html"), reader.take("html"));
  await reader.startWebServer("http.server");
  const page = await reader.open("http://127.0.0.1:8000/");
  await expectTexts(page, "#log", ["alarm.fire: third floor\n"]);

  await reader.run("curl");
  await expectTexts(page, "#log", ["alarm.fire: third floor\nalarm.flood: basement\n"]);

  // .ci/run builds the simulator, and then runs this seed among others.
  const cargo = "cargo run --profile sim -p multibeam-sim --";
  if (existsSync(SIMULATOR)) {
    await reader.start(cargo, (script) => script.replace(cargo, SIMULATOR)).shows();
  } else {
    reader.take("sh", cargo);
    reader.take("text");
  }

  // .ci/rehearse runs this configuration.
  reader.take("text", "multibeam-sim rehearse");
});
