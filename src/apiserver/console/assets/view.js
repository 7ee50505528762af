// The view library: Preact with its hooks, and htm's `html` template tag in place of JSX.
// Interpolated values become text nodes or properties. They are never parsed as markup.

import htm from "./vendor/htm.js";
import { h } from "./vendor/preact.js";

export { Fragment, render } from "./vendor/preact.js";
export * from "./vendor/preact-hooks.js";

/** Builds virtual DOM nodes from a template literal. */
export const html = htm.bind(h);
