// Builds dist/multibeam.min.js, the SDK for browsers in one file.

import { readFileSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";
import { minify } from "terser";

const internal = readFileSync("internal-properties.txt", "utf8").replace(/#.*/g, "").match(/\w+/g);

const { outputFiles } = buildSync({
  entryPoints: ["src/browser.ts"],
  bundle: true,
  minify: true,
  mangleProps: new RegExp(`^(${internal.join("|")})$`),
  format: "esm",
  write: false,
});

// esbuild does not inline functions and constants, which saves another 3 %. No getter of the SDK has a side effect.
const compress = { passes: 3, pure_getters: true, lhs_constants: false };
const { code } = await minify(outputFiles[0].text, { module: true, ecma: 2022, compress });
writeFileSync("dist/multibeam.min.js", `${code}\n`);
