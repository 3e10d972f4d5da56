// Builds elements. Strings always become text, never HTML.

/** @returns {any} The kind of the element depends on the id. */
export const byId = (id) => document.getElementById(id);

/** Children that are `false`, `null` or `undefined` are left out. */
export function element(tag, className, ...children) {
  const created = document.createElement(tag);
  if (className) created.className = className;
  created.append(...present(children));
  return created;
}

const present = (children) => children.filter((child) => child !== false && child != null);

/**
 * Replaces the content of an element. The parts that have not changed are kept, so that the focus, a selection and a scroll position
 * survive an update, and a screen reader does not repeat them.
 */
export function show(id, ...children) {
  patch(byId(id), element("div", "", ...children));
}

function patch(target, source) {
  const [current, next] = [[...target.childNodes], [...source.childNodes]];
  if (current.length !== next.length) return target.replaceChildren(...next);
  for (const [at, node] of current.entries()) {
    if (node.cloneNode().isEqualNode(next[at].cloneNode())) patch(node, next[at]);
    else node.replaceWith(next[at]);
  }
}

export const code = (text) => element("code", "", text);
export const note = (...children) => element("p", "note", ...children);
export const tag = (text) => element("span", "tag", text);

/** A word with a colored dot. `tone` is "good", "warn", "bad" or "neutral". */
export const state = (tone, text) => element("span", `state ${tone}`, text);

/** Splits a sentence into text and the code that stands in backticks. */
export const prose = (text) => text.split("`").map((part, at) => (at % 2 ? code(part) : part));

/** Stands in for a list without entries, and says how it gets some. */
export const empty = (title, text) =>
  element("div", "empty", element("strong", "", title), text && element("p", "", ...prose(text)));

/**
 * A table with one row for each item. A column is `[heading, cell, className]`, where `cell` returns the content for an item. The class
 * "number" aligns a column to the right, and "optional" hides it on narrow screens.
 */
export function table(items, columns) {
  const headings = columns.map(([heading, , className]) => element("th", className, heading));
  const cells = (item) =>
    columns.map(([, cell, className]) => element("td", className, ...[cell(item)].flat()));
  const head = element("thead", "", element("tr", "", ...headings));
  const body = element("tbody", "", ...items.map((item) => element("tr", "", ...cells(item))));
  return element("div", "scrolling", element("table", "", head, body));
}

/** Calls `handle` with the fields of a form instead of submitting it. */
export function onSubmit(id, handle) {
  byId(id).addEventListener("submit", (event) => {
    event.preventDefault();
    handle(event.target.elements, event.submitter);
  });
}
