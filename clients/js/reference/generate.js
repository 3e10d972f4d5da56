// Prints the API of the SDK as Markdown, for docs/site/build to append to docs/reference/javascript.md.

import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Application, ReflectionKind, TSConfigReader } from "typedoc";

const path = (relative) => join(import.meta.dirname, relative);
const out = mkdtempSync(join(tmpdir(), "multibeam-reference-"));

const application = await Application.bootstrapWithPlugins(
  {
    entryPoints: [path("exports.ts")],
    tsconfig: path("tsconfig.json"),
    plugin: [path("node_modules/typedoc-plugin-markdown/dist/index.js")],
    out,
    router: "module",
    readme: "none",
    logLevel: "Warn",
    // `npm run build` checks the types, with the SDK's own version of TypeScript.
    skipErrorChecking: true,
    validation: { notExported: false },
    disableSources: true,
    excludeExternals: true,
    excludeInternal: true,
    groupOrder: ["Functions", "Interfaces", "Classes", "*"],
    sort: ["source-order"],
    hidePageHeader: true,
    hidePageTitle: true,
    useCodeBlocks: true,
    useHTMLAnchors: true,
    expandObjects: true,
    expandParameters: true,
    parametersFormat: "table",
    propertiesFormat: "table",
    enumMembersFormat: "table",
    typeDeclarationFormat: "table",
    tableColumnSettings: {
      hideDefaults: true,
      hideInherited: true,
      hideModifiers: true,
      hideOverrides: true,
    },
  },
  [new TSConfigReader()],
);
const project = await application.convert();
// Applications construct nothing themselves: they call `connect`, and they catch errors.
for (const constructor of project.getReflectionsByKind(ReflectionKind.Constructor)) {
  project.removeReflection(constructor);
}
for (const group of project.groups) group.children.sort((a, b) => a.name.localeCompare(b.name, "en"));
await application.generateOutputs(project);
// A cell of a table can't hold a list, so the items of one get a line each.
const withListsInCells = (row) => row.replaceAll(" - `", "<br>`");
process.stdout.write(readFileSync(join(out, "README.md"), "utf8").replace(/^\|.*/gm, withListsInCells));
rmSync(out, { recursive: true });
