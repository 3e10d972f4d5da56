// Files of the repository.

import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

/** The absolute form of a path from the root of the repository. */
export function pathOf(path: string): string {
  return fileURLToPath(new URL(`../../../../${path}`, import.meta.url));
}

export function read(path: string): string {
  return readFileSync(pathOf(path), "utf8");
}
