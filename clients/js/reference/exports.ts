// All entry points of the package, for one page of reference.

export * from "../src/node.js";
export * from "../src/react.js";
export * from "../src/server.js";
export * from "../src/stores.js";
