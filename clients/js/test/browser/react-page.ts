// The page that `react.test.ts` bundles. Two components show the same topic, under StrictMode.

import type { Client } from "multibeam";
import {
  MultibeamProvider,
  useClient,
  useMessages,
  usePresence,
  useStatus,
  useSubscription,
  useValues,
} from "multibeam/react";
import { createElement as h, StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";

declare global {
  var client: Client | undefined;
}

function Answer({ id }: { id: string }) {
  const { messages } = useMessages("answer.1");
  return h("p", { id }, messages.map((message) => message.text()).join(" "));
}

function Room() {
  const [topic, setTopic] = useState("room.1");
  const { messages, hasOlder, loadOlder, state } = useMessages(topic, { limit: 2 });
  return h(
    "section",
    null,
    h("p", { id: "room" }, `${state}: ${messages.map((message) => message.json().text ?? "?")}`),
    hasOlder && h("button", { onClick: loadOlder }, "Older"),
    h("button", { onClick: () => setTopic(topic === "room.1" ? "room.2" : "room.1") }, "Switch"),
  );
}

function Page() {
  const [rings, setRings] = useState(0);
  const [hasAnswers, setHasAnswers] = useState(true);
  const [isListening, setIsListening] = useState(false);
  globalThis.client = useClient();
  useSubscription("bell", ({ type }) => (type === "message" ? setRings(rings + 1) : setIsListening(true)));
  return h(
    "main",
    null,
    h("p", { id: "status" }, useStatus().state),
    h("p", { id: "rings" }, isListening && `${rings} rings`),
    h("p", { id: "door" }, useValues("door.*").values.get("door.1")?.text()),
    h("p", { id: "members" }, `${usePresence("answer.1").members.length} here`),
    hasAnswers && [h(Answer, { id: "first", key: 1 }), h(Answer, { id: "second", key: 2 })],
    h("button", { onClick: () => setHasAnswers(false) }, "Hide"),
  );
}

const provider = h(MultibeamProvider, { url: location.hash.slice(1) }, h(Page), h(Room));
createRoot(document.querySelector("div")!).render(h(StrictMode, null, provider));
