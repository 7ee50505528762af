// The buttons Cordon, Uncordon and Drain, and their confirmations. A button is absent if the user may not use it.

import { useAccess } from "../../access.js";
import { ConfirmDialog, Notice } from "../../components.js";
import { number, plural } from "../../format.js";
import { useStore } from "../../store.js";
import { html, useLayoutEffect, useMemo, useState } from "../../view.js";
import { dismissDrain, drains, planDrain, setUnschedulable, startDrain } from "./drain.js";
import { qualifiedName } from "./pod-resources.js";

const MAX_NAMED_PODS = 5;

/**
 * @param {object} props
 * @param {object} props.node The Node.
 * @param {boolean} props.isReady
 * @param {{items: object[], loading: boolean, error: ?Error}} props.pods The live list of the node's pods.
 */
export function NodeActions({ node, isReady, pods }) {
  const { name } = node.metadata;
  const mayPatch = useAccess({ verb: "patch", resource: "nodes", name });
  const mayEvict = useAccess({ verb: "create", resource: "pods", subresource: "eviction" });
  const draining = useStore(drains).get(name)?.state === "Running";
  // The dialog is chosen at the click, so that it keeps its meaning if someone else cordons the node meanwhile.
  const [openAction, setOpenAction] = useState(null);
  if (!mayPatch) return null;

  const button = (action, disabled) => html`
    <button
      type="button"
      aria-haspopup="dialog"
      aria-disabled=${disabled}
      onClick=${() => disabled || setOpenAction(action)}
    >
      ${action}
    </button>
  `;
  const Dialog = { Cordon: CordonDialog, Uncordon: UncordonDialog, Drain: DrainDialog }[openAction];
  const dialogProps = { name, isReady, draining, pods: pods.items, onClose: () => setOpenAction(null) };
  return html`
    ${button(node.spec?.unschedulable ? "Uncordon" : "Cordon", false)}
    ${mayEvict && !pods.loading && !pods.error && button("Drain", draining)}
    ${Dialog && html`<${Dialog} ...${dialogProps} />`}
  `;
}

function CordonDialog({ name, onClose }) {
  const cordon = async () => {
    await setUnschedulable(name, true);
    return `Cordoned ${name}.`;
  };
  return html`
    <${ConfirmDialog} action="Cordon" title="Cordon ${name}?" onConfirm=${cordon} onClose=${onClose}>
      <p>No new pods will be scheduled on this node. The pods that it has keep running.</p>
    <//>
  `;
}

function UncordonDialog({ name, draining, onClose }) {
  const uncordon = async () => {
    dismissDrain(name);
    await setUnschedulable(name, false);
    return `Uncordoned ${name}.`;
  };
  return html`
    <${ConfirmDialog} action="Uncordon" title="Uncordon ${name}?" onConfirm=${uncordon} onClose=${onClose}>
      <p>New pods can be scheduled on this node again.${draining && " This stops the drain."}</p>
    <//>
  `;
}

function DrainDialog({ name, isReady, pods, onClose }) {
  const [consent, setConsent] = useState({ unmanaged: false, withEmptyDir: false });
  const closed = useMemo(() => new AbortController(), []);
  useLayoutEffect(() => () => closed.abort(), []);
  const plan = planDrain(pods);
  const lacksConsent = Object.keys(consent).some((risk) => plan[risk].length > 0 && !consent[risk]);
  const drain = async () => {
    await startDrain(name, consent, closed.signal);
    return `Started to drain ${name}.`;
  };
  const checkbox = (risk, text) =>
    plan[risk].length > 0 &&
    html`<label class="drain-consent">
      <input
        type="checkbox"
        checked=${consent[risk]}
        onChange=${(event) => setConsent({ ...consent, [risk]: event.target.checked })}
      />
      <span>${text(plural(plan[risk].length, "pod"))} <span class="muted">${namesOf(plan[risk])}</span></span>
    </label>`;
  return html`
    <${ConfirmDialog}
      action="Drain"
      title="Drain ${name}?"
      danger
      disabled=${lacksConsent}
      onConfirm=${drain}
      onClose=${onClose}
    >
      <p>
        This cordons the node and evicts ${plural(plan.evicted.length, "pod")}, as fast as PodDisruptionBudgets allow.
        ${plan.skipped.length > 0 && ` It leaves ${plural(plan.skipped.length, "DaemonSet or static pod")} running.`}
      </p>
      ${
        !isReady &&
        html`<${Notice} tone="warn">
          The node is not ready. Its pods may stay in Terminating, and the drain unfinished, until it returns.
        <//>`
      }
      ${checkbox("unmanaged", (count) => `Delete ${count} that no controller will replace`)}
      ${checkbox("withEmptyDir", (count) => `Delete the emptyDir data of ${count}`)}
    <//>
  `;
}

function namesOf(pods) {
  const names = pods.slice(0, MAX_NAMED_PODS).map(qualifiedName).join(", ");
  return pods.length > MAX_NAMED_PODS ? `${names} and ${number(pods.length - MAX_NAMED_PODS)} more` : names;
}
