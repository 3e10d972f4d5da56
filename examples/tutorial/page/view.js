// The user interface that all steps share. Nothing here is specific to Multibeam.

export const user = new URLSearchParams(location.search).get("user") ?? "ann";

export function show(text) {
  document.querySelector("#messages").append(Object.assign(document.createElement("li"), { textContent: text }));
}

export function showOnline(names) {
  document.querySelector("#online").textContent = `Online: ${names.sort().join(", ")}`;
}

/** Calls `send` with each text that the user enters, and shows its error if it fails. */
export function onSubmit(send) {
  document.querySelector("form").onsubmit = (event) => {
    event.preventDefault();
    send(event.target.elements[0].value).catch((error) => show(`Not sent: ${error.message}`));
    event.target.reset();
  };
}

/** Calls the back end in the name of the user, and returns the text of the response. */
export async function callBackEnd(method, path, body) {
  const response = await fetch(path, { method, body, headers: { "x-user": user } });
  const text = await response.text();
  if (!response.ok) throw new Error(text);
  return text;
}
