import { useState } from "react";
import { MultibeamProvider, useClient, useMessages } from "multibeam/react";

async function call(path, options) {
  const response = await fetch(path, options);
  if (!response.ok) throw new Error(`${path} answered with status ${response.status}`);
  return response.text();
}

function Answer({ id }) {
  const client = useClient();
  const { messages, isIncomplete, error } = useMessages(`answer.${id}`);
  if (error) return <p role="alert">{error.message}</p>;
  const pieces = messages.map((message) => message.json());
  const end = pieces.at(-1)?.end;
  return (
    <article>
      {end ? <small>{end}</small> : <button onClick={() => client.publish(`stop.${id}`, "")}>Stop</button>}
      {isIncomplete && <p role="alert">A part of this answer is missing.</p>}
      <p id="text">{pieces.map((piece) => piece.text).join("")}</p>
    </article>
  );
}

export default function App() {
  // The id is in the URL, so that a reload and a second tab show the same answer.
  const [id, setId] = useState(location.hash.slice(1));
  async function ask(event) {
    event.preventDefault();
    const id = await call("/api/answers", { method: "POST", body: event.target.question.value });
    history.replaceState(null, "", `#${id}`);
    setId(id);
  }
  return (
    <MultibeamProvider url={["ws://127.0.0.1:7400", "ws://127.0.0.1:7410"]} token={() => call("/api/token")}>
      <form onSubmit={ask}>
        <input name="question" aria-label="Question" defaultValue="Why is the sky blue?" />
        <button>Ask</button>
      </form>
      {id && <Answer id={id} />}
    </MultibeamProvider>
  );
}
