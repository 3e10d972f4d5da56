// The types of uplot.min.js, which `tsc` would otherwise infer from the minified code.

export { default } from "uplot";
