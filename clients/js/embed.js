// Copies the SDK and the chart library uPlot into the console of the node, whose binary includes them.

import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { transform } from "esbuild";

const PAGE = "../../node/src/http/page";
const ofUplot = (path) => readFileSync(`node_modules/uplot/${path}`, "utf8");

copyFileSync("dist/multibeam.min.js", `${PAGE}/multibeam.min.js`);

const { version, homepage } = JSON.parse(ofUplot("package.json"));
const notice = `/*! uPlot ${version}, ${homepage}\n\n${ofUplot("LICENSE")}\n*/\n`;
const { code } = await transform(ofUplot("dist/uPlot.esm.js"), { minify: true, format: "esm" });
writeFileSync(`${PAGE}/uplot.min.js`, notice + code);
writeFileSync(`${PAGE}/uplot.min.css`, notice + ofUplot("dist/uPlot.min.css"));
