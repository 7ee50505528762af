// The picture of one node: its status, a gauge for CPU and for memory, and a square for each pod.

import { Badge } from "../../components.js";
import { number, percent, plural } from "../../format.js";
import { html } from "../../view.js";
import { healthOf } from "./summary.js";

/** The default pod capacity of a node. More pods than this share the squares. */
const MAX_POD_SQUARES = 110;
const NEARLY_FULL = 0.9;

/** The content of a node's card. `compact` leaves out the squares. */
export function NodeCard({ node, compact }) {
  const health = healthOf(node);
  return html`
    <div class="node-heading">
      <span class="node-name">${node.name}</span>
      <${Badge} tone=${health.tone}>${health.label}<//>
    </div>
    <${Gauge} label="CPU" ...${node.cpu} />
    <${Gauge} label="Memory" ...${node.memory} />
    <div class="node-caption">
      <span>${plural(node.pods, "pod")}${node.podsNotReady > 0 && `, ${number(node.podsNotReady)} not ready`}</span>
      ${node.master && html`<span>Also a master</span>`}
    </div>
    ${!compact && html`<${PodSquares} pods=${node.pods} notReady=${node.podsNotReady} />`}
  `;
}

/** Requests as a wide bar, and usage as a narrow bar inside it. It is decoration: text must say the same. */
export function GaugeBar({ allocatable, requested, used }) {
  const bar = (kind, amount) => {
    const share = allocatable > 0 ? Math.min(1, (amount ?? 0) / allocatable) : 0;
    return html`<span
      class="gauge-${kind} ${share >= NEARLY_FULL ? "full" : ""}"
      style=${{ width: `${share * 100}%` }}
    />`;
  };
  return html`<span class="gauge-bar">${bar("requested", requested)}${bar("used", used)}</span>`;
}

function Gauge({ label, ...resource }) {
  const { allocatable, requested, used } = resource;
  return html`
    <div class="gauge">
      <span>${label}</span>
      <span>${percent(requested, allocatable)} requested${used != null && `, ${percent(used, allocatable)} used`}</span>
      <${GaugeBar} ...${resource} />
    </div>
  `;
}

function PodSquares({ pods, notReady }) {
  const length = Math.min(pods, MAX_POD_SQUARES);
  const hollow = Math.ceil((notReady * length) / pods);
  const square = (_, index) => html`<span class=${index < hollow ? "pod-square not-ready" : "pod-square"} />`;
  return html`<div class="pod-squares">${Array.from({ length }, square)}</div>`;
}
