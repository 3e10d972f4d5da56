// Entry point of `multibeam.min.js`, the one file that a page without a build step imports.

export * from "./browser.js";
export * from "./stores.js";
