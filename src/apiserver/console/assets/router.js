// Routes are kept in the URL's fragment, so that the server has one page to serve.

import { Store } from "./store.js";

function parse() {
  try {
    return location.hash.slice(1).split("/").filter(Boolean).map(decodeURIComponent);
  } catch {
    return ["malformed"];
  }
}

/** The decoded segments of the current route: `#/nodes/a` is `["nodes", "a"]`. */
export const route = new Store(parse());
addEventListener("hashchange", () => route.set(parse()));

/** Returns the link to a route. */
export function href(...segments) {
  return `#/${segments.map(encodeURIComponent).join("/")}`;
}

/** Returns the link to a pod or a workload. `resource` is its plural name, such as `pods`. */
export function workloadHref(namespace, resource, name) {
  return href("workloads", namespace, resource, name);
}

/** Goes to a route. */
export function navigate(...segments) {
  location.hash = href(...segments);
}

/** Goes to a route without an entry in the browser's history. */
export function redirect(...segments) {
  history.replaceState(null, "", href(...segments));
  route.set(parse());
}
