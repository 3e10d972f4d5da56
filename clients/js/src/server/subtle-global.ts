// Web Crypto of edge runtimes. `imports` in package.json chooses between this module and that for Node.js.

export const { subtle } = crypto;
