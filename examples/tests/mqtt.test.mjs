import { follow } from "./reader.mjs";

follow("docs/guide/mqtt.md", { examples: "mqtt" }, async (reader) => {
  const node = await reader.startNode("multibeam serve");
  await reader.run("mosquitto_pub");
  const subscriber = reader.start("mosquitto_sub");
  await subscriber.shows();
  await reader.run("curl", { isShown: false });
  await subscriber.shows();
  await reader.run("-E");

  await node.stop("SIGKILL");
  await reader.terminal(node.script).waitForUrl("http://127.0.0.1:7480/readyz");
  await reader.run("ring");
  // The retained message comes again once the subscriber is back.
  await subscriber.prints("home/kitchen/light on");

  await reader.run("--will-topic", { status: 137, isShown: false });
  await subscriber.shows();
  await reader.run("multibeam why", { isShown: false });
  await reader.run("multibeam sessions panel", { isShown: false });
  await reader.run("multibeam sessions delete", { isShown: false });
});
