import { connect } from "http://127.0.0.1:7480/multibeam.min.js";
import { onSubmit, show, user } from "./view.js";

const client = connect("ws://127.0.0.1:7400");

onSubmit((text) => client.publish("chat.general.messages", `${user}: ${text}`));

// region: subscribe
for await (const event of client.subscribe("chat.general.messages", { start: "first" })) {
  if (event.type === "message") show(event.text());
  if (event.type === "gap") show("Some messages may be missing here.");
}
// endregion
