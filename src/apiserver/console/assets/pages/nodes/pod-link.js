// The link to a pod, for lists that mix namespaces.

import { workloadHref } from "../../router.js";
import { html } from "../../view.js";

/** Shows `NAMESPACE/NAME`, and leads to the pod's page. */
export function PodLink({ namespace, name }) {
  return html`<a href=${workloadHref(namespace, "pods", name)}><span class="muted">${namespace}/</span>${name}</a>`;
}
