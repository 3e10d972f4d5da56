// Shows one view at a time. The fragment of the URL names the view and its parameters, as in `#user?client=42`.

import { byId, element } from "./dom.js";

/** By view: what loads its content. */
const openers = new Map();

/** Whether the overview begins with the form to try things out; undefined until the size of the cluster is known. */
let isTryingFirst;

/** @returns {HTMLElement[]} */
const sections = () => Array.from(document.querySelectorAll("[data-view]"));

export function currentView() {
  const [name, query] = location.hash.slice(1).split("?");
  const exists = sections().some(({ dataset }) => dataset.view === name);
  return { name: exists ? name : "overview", parameters: Object.fromEntries(new URLSearchParams(query)) };
}

export const viewUrl = (name, parameters) => `#${name}?${new URLSearchParams(parameters)}`;

/** A link to a view. */
export const link = (name, parameters, ...children) =>
  Object.assign(element("a", "", ...children), { href: viewUrl(name, parameters) });

/** Goes to a view, or loads it again if it is the current one. */
export function goTo(name, parameters) {
  if (location.hash === viewUrl(name, parameters)) openView();
  else location.hash = viewUrl(name, parameters);
}

/** Calls `open` with the parameters whenever a view is opened. */
export function onView(name, open) {
  openers.set(name, open);
}

export function startViews() {
  addEventListener("hashchange", openView);
  openView();
}

export function openView() {
  const { name, parameters } = currentView();
  const current = name === "topic" ? "#topics" : `#${name}`;
  for (const tab of document.querySelector("nav").querySelectorAll("a"))
    tab.ariaCurrent = tab.hash === current ? "page" : null;
  document.body.dataset.shows = name;
  showSections();
  openers.get(name)?.(parameters);
}

export function setTryingFirst(value) {
  isTryingFirst = value;
  showSections();
}

function showSections() {
  const { name } = currentView();
  for (const section of sections()) section.hidden = section.dataset.view !== name;
  if (name !== "overview") return;
  byId("try-it").hidden = !isTryingFirst;
  // Otherwise the charts would jump when the form appears above them.
  /** @type {HTMLElement} */ (document.querySelector("[data-view=overview]")).hidden =
    isTryingFirst === undefined;
}

/** Keeps the fields of a form in the URL, so that a reload and the back button restore them. */
export function bindForm(name, open) {
  const form = byId(`${name}-form`);
  const values = () =>
    Object.fromEntries([...new FormData(form)].map(([key, value]) => [key, String(value).trim()]));
  form.addEventListener("change", ({ target }) => target.matches("select") && form.requestSubmit());
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    goTo(name, values());
  });
  onView(name, (parameters) => {
    form.reset();
    for (const field of form.querySelectorAll("[name]")) field.value = parameters[field.name] ?? field.value;
    open(values());
  });
}
