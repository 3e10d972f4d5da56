import { useEffect, useSyncExternalStore } from "react";
import { topicSegment } from "multibeam";
import type { Messages } from "multibeam/stores";
import { messagesAfter, MultibeamProvider, useClient, useMessages, usePresence, useValues } from "multibeam/react";

const ROOMS = ["general", "design", "lunch"];
const me = new URLSearchParams(location.search).get("user") ?? "ann";

// region: unread
const readTopic = (room: string) => `read.${topicSegment(me)}.${room}`;

/** Returns those of a room's messages that the user has not seen on any device. */
function useUnseen(room: string, { messages }: Messages) {
  // All rooms share this one subscription.
  const { values, state } = useValues(readTopic("*"));
  return state === "loading" ? [] : messagesAfter(messages, values.get(readTopic(room))?.text());
}

function RoomLink({ room }: { room: string }) {
  const latest = useMessages(`room.${room}`, { limit: 20, presence: false });
  const unseen = useUnseen(room, latest);
  const count = unseen.filter(({ sender }) => sender !== me).length;
  const mayBeMore = latest.hasOlder && unseen.length === latest.messages.length;
  return (
    <a href={`#${room}`}>
      {room} <b>{count > 0 && `${count}${mayBeMore ? "+" : ""}`}</b>
    </a>
  );
}
// endregion

// region: mark
/** Saves the cursor of a room whenever it has unseen messages and the user can see them. */
function useMarkAsRead(room: string, shown: Messages) {
  const client = useClient();
  const isVisible = useSyncExternalStore(onVisibilityChange, () => !document.hidden);
  const hasUnseen = useUnseen(room, shown).length > 0;
  const cursor = isVisible && hasUnseen && shown.state === "live" ? shown.cursor : undefined;
  useEffect(() => {
    if (!cursor) return;
    // If the SDK repeated this after a reconnect, it could overwrite a later cursor of another device.
    const outdated = new AbortController();
    client?.publish(readTopic(room), cursor, { lastValue: true, signal: outdated.signal }).catch(() => {});
    return () => outdated.abort();
  }, [client, room, cursor]);
}
// endregion

// region: room
function Room({ room }: { room: string }) {
  const client = useClient();
  const shown = useMessages(`room.${room}`, { limit: 20 });
  const presence = usePresence(`room.${room}`);
  const members = presence.state === "live" ? presence.members : [];
  useMarkAsRead(room, shown);
  const send = (form: FormData) => void client?.publish(`room.${room}`, String(form.get("text"))).catch(alert);
  return (
    <main>
      <h1>{room}</h1>
      <p id="here">Here: {members.map(({ sub }) => sub).sort().join(", ")}</p>
      {shown.hasOlder && <button onClick={shown.loadOlder} disabled={shown.isLoadingOlder}>Show older</button>}
      {shown.hasGap && <p>Some messages are no longer available.</p>}
      <ol>
        {shown.messages.map((message) => (
          <li key={String(message.position)}>{message.sender}: {message.text()}</li>
        ))}
      </ol>
      {shown.state !== "live" && <p role="status">{shown.error ? "You cannot read this room." : "Connecting…"}</p>}
      <form action={send}>
        <input name="text" aria-label="Message" required />
        <button>Send</button>
      </form>
    </main>
  );
}
// endregion

function onVisibilityChange(notify: () => void) {
  document.addEventListener("visibilitychange", notify);
  return () => document.removeEventListener("visibilitychange", notify);
}

function onHashChange(notify: () => void) {
  addEventListener("hashchange", notify);
  return () => removeEventListener("hashchange", notify);
}

async function token(signal: AbortSignal) {
  const response = await fetch(`/api/token?user=${encodeURIComponent(me)}`, { signal });
  if (!response.ok) throw new Error(`status ${response.status}`);
  return response.text();
}

export default function App() {
  const room = useSyncExternalStore(onHashChange, () => location.hash.slice(1) || ROOMS[0]);
  return (
    <MultibeamProvider url="ws://127.0.0.1:7400" token={token}>
      <nav>{ROOMS.map((name) => <RoomLink key={name} room={name} />)}</nav>
      <Room room={room} />
    </MultibeamProvider>
  );
}
