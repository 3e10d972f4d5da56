import assert from "node:assert/strict";
import { follow } from "./reader.mjs";

const SITE = "http://127.0.0.1:8000";

async function whenListening(terminal) {
  await terminal.waitForUrl(`${SITE}/openapi.json`);
  return terminal;
}

follow("docs/guide/mobile.md", { examples: "mobile" }, async (reader) => {
  const node = await reader.startNode("multibeam serve");
  const backEnd = await whenListening(reader.start("uvicorn"));
  const phone = reader.start("phone.py");
  await phone.prints("up to date");
  await reader.run("orders/1", { isShown: false });
  await phone.shows();
  // The phone confirms after it has printed, so it must not be stopped before it has handled another message.
  await fetch(`${SITE}/orders/100/ship?customer=ann`, { method: "POST" });
  await phone.prints("Order 100");
  await phone.stop();
  await reader.run("orders/2", { isShown: false });
  await backEnd.shows();

  const frozen = reader.start("phone.py");
  await frozen.prints("Order 2 has been shipped.\nup to date");
  void frozen.stop("SIGSTOP");
  assert.match(await reader.run("orders/3", { isShown: false }), /\bann\b/);
  await backEnd.shows();
  assert.doesNotMatch(backEnd.output, /Order 1 /, "a confirmed notification is not sent again");

  // A notification survives the loss of the node and a crash of the back end.
  await node.stop("SIGKILL");
  assert.ok((await fetch(`${SITE}/orders/4/ship?customer=ann`, { method: "POST" })).ok);
  await backEnd.stop("SIGKILL");
  const restarted = await whenListening(reader.terminal(backEnd.script));
  await restarted.prints("APNs or FCM to ann: Order 4");
});
