// Web Crypto of Node.js, whose version 18 has no global `crypto`.

import { webcrypto } from "node:crypto";

export const subtle = webcrypto.subtle as SubtleCrypto;
