import { follow } from "./reader.mjs";

// The builds take minutes, so they are not repeated here. examples/install and packaging/build have the same commands.
follow("docs/guide/setup.md", {}, async (reader) => {
  reader.take("sh", "cargo install --locked --path crates/cli");
  await reader.run("multibeam --version");
  reader.take("sh", "pip install ./clients/python ./clients/python/native --requirement examples/requirements.txt");
  reader.take("sh", "packaging/build npm");
});
