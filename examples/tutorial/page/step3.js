import { connect } from "http://127.0.0.1:7480/multibeam.min.js";
import { callBackEnd, onSubmit, show } from "./view.js";

// region: chat
const client = connect("ws://127.0.0.1:7400", { token: () => callBackEnd("GET", "/token") });

onSubmit((text) => client.publish("chat.general.messages", text));

for await (const event of client.subscribe("chat.general.messages", { start: "first" })) {
  if (event.type === "message") show(`${event.sender}: ${event.text()}`);
  if (event.type === "gap") show("Some messages may be missing here.");
}
// endregion
