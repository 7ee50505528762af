// Loads the npm packages. They are in the build cache, and only `require` searches NODE_PATH.

import { createRequire } from "node:module";

export const loadPackage = createRequire(import.meta.url);
