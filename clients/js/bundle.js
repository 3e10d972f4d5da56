// Builds dist/multibeam.min.js, the SDK for browsers in one file.

import { readFileSync, writeFileSync } from "node:fs";
import { build } from "esbuild";
import { minify } from "terser";

const internal = readFileSync("internal-properties.txt", "utf8").replace(/#.*/g, "").match(/\w+/g);

// Turns the private members of each file into the properties _0, _1 and so on, which need no declaration and are
// renamed below. The classes that an application gets keep theirs, so that all others stay out of its reach.
function lowerPrivateMembers({ path }) {
  const source = readFileSync(path, "utf8");
  const names = [...new Set(source.match(/#\w+/g))];
  return { contents: source.replace(/#\w+/g, (name) => `_${names.indexOf(name)}`), loader: "ts" };
}
const filter = /src.(session|driver|wire.framing)/;

const { outputFiles } = await build({
  entryPoints: ["src/bundle.ts"],
  bundle: true,
  minify: true,
  mangleProps: new RegExp(`^(_\\d+|${internal.join("|")})$`),
  plugins: [{ name: "private", setup: ({ onLoad }) => onLoad({ filter }, lowerPrivateMembers) }],
  format: "esm",
  write: false,
});

// esbuild does not inline functions and constants, which saves another 3 %. No getter of the SDK has a side effect.
const compress = { passes: 3, pure_getters: true, lhs_constants: false };
const { code } = await minify(outputFiles[0].text, { module: true, ecma: 2022, compress });
writeFileSync("dist/multibeam.min.js", `${code}\n`);
