import { connect } from "http://127.0.0.1:7480/multibeam.min.js";
import { callBackEnd, onSubmit, show, showOnline } from "./view.js";

const client = connect("ws://127.0.0.1:7400", { token: () => callBackEnd("GET", "/token") });

onSubmit((text) => client.publish("chat.general.messages", text));

async function followMessages() {
  for await (const event of client.subscribe("chat.general.messages", { start: "first" })) {
    if (event.type === "message") show(`${event.sender}: ${event.text()}`);
    if (event.type === "gap") show("Some messages may be missing here.");
  }
}

// region: presence
async function followPresence() {
  const presence = client.presence("chat.general.messages");
  for await (const _change of presence) showOnline(presence.members.map((member) => member.info.name));
}

await Promise.all([followMessages(), followPresence()]);
// endregion
