// Delivers one message through the installed npm package. Compiling this file checks the package's type declarations.

import { connect } from "multibeam";

export async function deliver(address: string): Promise<void> {
  const client = connect(address);
  try {
    for await (const event of client.subscribe("package.npm")) {
      if (event.type === "subscribed") await client.publish("package.npm", "hello");
      if (event.type === "message" && event.text() === "hello") {
        console.log("The npm package delivered a message.");
        return;
      }
    }
    throw new Error("the subscription ended before the message arrived");
  } finally {
    await client.close();
  }
}
