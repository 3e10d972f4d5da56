import { useSyncExternalStore } from "react";
import { MultibeamProvider, useClient, useMessages, useStatus } from "multibeam/react";

const NODES = ["ws://127.0.0.1:7400", "ws://127.0.0.1:7410"];

async function call(path: string, options?: RequestInit) {
  const response = await fetch(path, options);
  if (!response.ok) throw new Error(`${path} answered with status ${response.status}`);
  return response.text();
}

function Answer({ id }: { id: string }) {
  const client = useClient();
  const { failuresInRow, lastError } = useStatus();
  const { messages, isIncomplete, error } = useMessages(`answer.${id}`);
  const pieces: { text?: string; end?: string }[] = messages.map((message) => message.json());
  const end = pieces.find((piece) => piece.end)?.end;
  const stop = () => client?.publish(`stop.${id}`, "").catch((error) => alert(error.message));
  if (error) return <p role="alert">{error.message}</p>;
  return (
    <article>
      {end ? <small>{end}</small> : <button onClick={stop}>Stop</button>}
      {failuresInRow > 2 && <p role="alert">{lastError?.message}</p>}
      {isIncomplete && <p role="alert">A part of this answer is missing.</p>}
      <p id="text">{pieces.map((piece) => piece.text).join("") || "Waiting for the answer…"}</p>
    </article>
  );
}

function onHashChange(notify: () => void) {
  addEventListener("hashchange", notify);
  return () => removeEventListener("hashchange", notify);
}

async function ask(form: FormData) {
  location.hash = await call("/api/answers", { method: "POST", body: String(form.get("question")) });
}

export default function App() {
  // The id is in the URL, so that a reload and a second tab show the same answer.
  const id = useSyncExternalStore(onHashChange, () => location.hash.slice(1));
  return (
    <MultibeamProvider url={NODES} token={() => call("/api/token")}>
      <form action={ask}>
        <input name="question" aria-label="Question" defaultValue="Why is the sky blue?" />
        <button>Ask</button>
      </form>
      {id && <Answer id={id} />}
    </MultibeamProvider>
  );
}
