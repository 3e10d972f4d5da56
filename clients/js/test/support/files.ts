// Files of the repository.

import { readFileSync } from "node:fs";
import { join } from "node:path";

/** The absolute form of a path from the root of the repository. */
export function pathOf(path: string): string {
  return join(import.meta.dirname, "../../../..", path);
}

export function read(path: string): string {
  return readFileSync(pathOf(path), "utf8");
}
