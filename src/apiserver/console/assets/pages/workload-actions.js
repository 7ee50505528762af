// The buttons Scale, Restart and Roll back, and their dialogs. A dialog shows the workload as it was when it opened.

import { useAccess } from "../access.js";
import { path } from "../api.js";
import { ConfirmDialog, Facts, Notice } from "../components.js";
import { plural, printable } from "../format.js";
import { html, useState } from "../view.js";
import { restart, rollBack, scale } from "./rollout.js";
import { WORKLOAD_KINDS, collectionPath, images } from "./workload-kinds.js";

/** The actions that the user may take on a workload. `revisions` is `null` if they are not known. */
export function WorkloadActions({ resource, workload, revisions }) {
  const { kind, group, scalable, revisions: revisionResource } = WORKLOAD_KINDS.get(resource);
  const { namespace, name } = workload.metadata;
  const target = { group, resource, namespace, name };
  const mayScale = useAccess(scalable ? { ...target, verb: "update", subresource: "scale" } : null);
  const mayPatch = useAccess(revisionResource ? { ...target, verb: "patch" } : null);
  const [open, setOpen] = useState(null);

  const button = (label, Dialog) => html`
    <button type="button" aria-haspopup="dialog" onClick=${() => setOpen({ Dialog, workload, revisions })}>
      ${label}
    </button>
  `;
  return html`
    ${mayScale && button("Scale", ScaleDialog)} ${mayPatch && button("Restart", RestartDialog)}
    ${mayPatch && revisions && button("Roll back", RollBackDialog)}
    ${
      open &&
      html`<${open.Dialog}
        url=${collectionPath(group, namespace, resource) + path`/${name}`}
        label="${kind} ${namespace}/${name}"
        workload=${open.workload}
        revisions=${open.revisions}
        onClose=${() => setOpen(null)}
      />`
    }
  `;
}

function ScaleDialog({ url, label, workload, onClose }) {
  const [replicas, setReplicas] = useState(String(workload.spec.replicas));
  const toZero = replicas !== "" && Number(replicas) === 0;
  const confirm = async () => {
    await scale(url, workload, Number(replicas));
    return `${label} was scaled to ${plural(Number(replicas), "replica")}.`;
  };
  return html`
    <${ConfirmDialog} title="Scale ${label}" action="Scale" danger=${toZero} onConfirm=${confirm} onClose=${onClose}>
      <p>
        It is set to ${plural(workload.spec.replicas, "replica")}. An autoscaler, if there is one, may change that
        again.
      </p>
      <label class="field">
        Replicas
        <input
          type="number"
          required
          min="0"
          max="2147483647"
          value=${replicas}
          onInput=${(event) => setReplicas(event.target.value)}
        />
      </label>
      ${toZero && html`<${Notice} tone="warn">All its pods will be stopped.<//>`}
    <//>
  `;
}

function Paused() {
  return html`<${Notice} tone="warn"
    >The rollout is paused. Resume it first with <code>hactl rollout resume</code>.<//
  >`;
}

function describeStrategy({ spec }) {
  const type = (spec.strategy ?? spec.updateStrategy)?.type;
  if (type === "Recreate") return "All pods are stopped before new ones start, because the strategy is Recreate.";
  if (type === "OnDelete") return "Pods are replaced only when you delete them, because the strategy is OnDelete.";
  return "The pods are replaced in a rolling update.";
}

function RestartDialog({ url, label, workload, onClose }) {
  const { paused } = workload.spec;
  const confirm = async () => {
    await restart(url, workload);
    return `${label} is restarting.`;
  };
  return html`
    <${ConfirmDialog}
      title="Restart ${label}"
      action="Restart"
      disabled=${paused}
      onConfirm=${confirm}
      onClose=${onClose}
    >
      ${paused ? html`<${Paused} />` : html`<p>${describeStrategy(workload)}</p>`}
    <//>
  `;
}

function RollBackDialog({ url, label, workload, revisions, onClose }) {
  const earlier = revisions.slice(1);
  const [index, setIndex] = useState(0);
  const revision = earlier[index];
  const { paused } = workload.spec;
  const confirm = async () =>
    (await rollBack(url, workload, revision))
      ? `${label} is rolling back to revision ${revision.number}.`
      : `${label} already has the template of revision ${revision.number}.`;
  const describe = ({ number, cause }) => (cause ? `${number}: ${printable(cause)}` : number);
  const option = (one, at) => html`<option value=${at}>${describe(one)}</option>`;
  const form = () => html`
    <div class="field">
      <label for="revision">Revision</label>
      <select id="revision" value=${index} onChange=${(event) => setIndex(Number(event.target.value))}>
        ${earlier.map(option)}
      </select>
    </div>
    <${Facts}
      items=${[
        ["Images now", images(workload.spec.template)],
        ["Images afterwards", images(revision.template)],
      ]}
    />
    <p>The whole pod template is restored. ${describeStrategy(workload)}</p>
  `;
  return html`
    <${ConfirmDialog}
      title="Roll back ${label}"
      action="Roll back"
      disabled=${paused || !revision}
      onConfirm=${confirm}
      onClose=${onClose}
    >
      ${paused ? html`<${Paused} />` : revision ? form() : html`<p>There is no earlier revision.</p>`}
    <//>
  `;
}
