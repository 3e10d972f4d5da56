// The current user, calls of the back end, and pieces of the page that the other modules share.

export const settings = await (await fetch("/api/settings")).json();
export const me = new URLSearchParams(location.search).get("user");

/** Calls the back end. The error for a refusal has its `status`. */
export async function call(method, path, { body, signal } = {}) {
  const headers = { "x-user": me, "content-type": "application/json" };
  const response = await fetch(`/api${path}`, { method, headers, signal, body: JSON.stringify(body) });
  if (response.ok) return response;
  throw Object.assign(new Error(`${method} ${path} failed with status ${response.status}.`), {
    status: response.status,
  });
}

export function element(tag, className, ...children) {
  const created = Object.assign(document.createElement(tag), { className });
  created.append(...children);
  return created;
}

export function avatar(user) {
  const created = element("span", "avatar", settings.users[user][0]);
  created.style.setProperty("--index", Object.keys(settings.users).indexOf(user));
  return created;
}

export function clock(date) {
  return element("time", "", date.toLocaleTimeString([], { timeStyle: "short" }));
}
