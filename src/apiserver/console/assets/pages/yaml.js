// Shows an object as YAML, which the API server writes. Only `KINDS` can be shown, and so never a Secret.

import { path } from "../api.js";
import { placeholder } from "../components.js";
import { printable } from "../format.js";
import { useFetch } from "../live.js";
import { html, useLayoutEffect, useRef, useState } from "../view.js";
import { KINDS, collectionPath } from "./workload-kinds.js";

// The server writes each string on one line, so no value can imitate these.
const MANAGED_FIELDS = /^ {2}managedFields:.*\n(?: {2}[ -].*\n)*/m;
const LAST_APPLIED = /^ {4}kubectl\.kubernetes\.io\/last-applied-configuration:.*\n/m;
const EMPTY_ANNOTATIONS = /^ {2}annotations:\n(?! {4})/m;

/** A button that opens the YAML of the object with this `namespace`, `resource` and `name`. */
export function YamlButton(object) {
  const [open, setOpen] = useState(false);
  return html`
    <button type="button" onClick=${() => setOpen(true)}>YAML</button>
    ${open && html`<${YamlDialog} ...${object} onClose=${() => setOpen(false)} />`}
  `;
}

function YamlDialog({ namespace, resource, name, onClose }) {
  const { kind, group } = KINDS.get(resource);
  const url = collectionPath(group, namespace, resource) + path`/${name}`;
  const result = useFetch(url, { accept: "application/yaml", text: true });
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);

  // Unprintable characters occur only between double quotes, where their escapes are valid YAML.
  const text = printable(result.data).replace(MANAGED_FIELDS, "").replace(LAST_APPLIED, "");
  const yaml = text.replace(EMPTY_ANNOTATIONS, "");
  return html`
    <dialog class="yaml" aria-labelledby="yaml-title" ref=${dialog} onClose=${onClose}>
      <div class="card-header">
        <h2 id="yaml-title">${kind} ${printable(name)}</h2>
        <button type="button" onClick=${() => dialog.current.close()}>Close</button>
      </div>
      ${placeholder(result) ?? html`<pre class="log" tabindex="0" data-testid="yaml">${yaml}</pre>`}
    </dialog>
  `;
}
