// The Nodes page: the totals of the cluster and a map or table of its nodes, or the details of one node.

import { Badge, Card, Empty, Icon, Meter, PageHeader, Stat, Table, placeholder } from "../components.js";
import { NONE, number, percent, plural } from "../format.js";
import { useStream } from "../live.js";
import { href } from "../router.js";
import { Store, useStore } from "../store.js";
import { html, useMemo } from "../view.js";
import { NodeDetail } from "./nodes/detail.js";
import { RunningDrains } from "./nodes/drain-progress.js";
import { Legend, MAX_CARDS, NodeMap } from "./nodes/map.js";
import {
  MEASURES,
  PROBLEMS,
  RESOURCES,
  describeAmounts,
  healthOf,
  matcher,
  problemsFirst,
  totalsOf,
} from "./nodes/summary.js";

/** How the user looks at the nodes. It outlives the page, so that it is the same after a visit to a node. */
const viewOptions = new Store({ text: "", problem: null, measure: "cpuRequested", layout: "Map" });

function setOptions(change) {
  viewOptions.set({ ...viewOptions.value, ...change });
}

/** Shows the node `name`, or without a name all nodes. */
export function NodesPage({ name }) {
  return name ? html`<${NodeDetail} key=${name} name=${name} />` : html`<${AllNodes} />`;
}

function AllNodes() {
  const stream = useStream("/hactl/v1/nodes?watch=true");
  const nodes = stream.data?.nodes;
  const fallback =
    placeholder(stream) ??
    (nodes.length === 0 &&
      html`<${Empty} title="This cluster has no nodes">Pods stay pending until a node joins. It will appear here.<//>`);
  return html`
    <${PageHeader} title="Nodes" />
    <${RunningDrains} />
    ${fallback ? html`<${Card}>${fallback}<//>` : html`<${Totals} nodes=${nodes} /><${NodeBrowser} nodes=${nodes} />`}
  `;
}

function Totals({ nodes }) {
  const totals = useMemo(() => totalsOf(nodes), [nodes]);
  const resourceStat = (kind) => {
    const amounts = totals[kind.resource];
    const share = percent(amounts.requested, amounts.allocatable);
    return html`<${Stat} label="${kind.label} requested" value=${share} detail=${describeAmounts(kind, amounts)} />`;
  };
  return html`
    <${Card}>
      <div class="stats">
        <${Stat}
          label="Nodes ready"
          value="${number(totals.ready)} of ${number(nodes.length)}"
          detail=${totals.zones > 0 ? `in ${plural(totals.zones, "zone")}` : "without zones"}
        />
        <${Stat}
          label="Pods"
          value=${number(totals.pods)}
          detail="${number(totals.podsNotReady)} not ready, capacity ${number(totals.podCapacity)}"
        />
        ${RESOURCES.map(resourceStat)}
      </div>
    <//>
  `;
}

function NodeBrowser({ nodes }) {
  const { text, problem, measure, layout } = useStore(viewOptions);
  const shown = useMemo(() => {
    const matching = nodes.filter(matcher(text));
    return problemsFirst(problem ? matching.filter(problem.applies) : matching);
  }, [nodes, text, problem]);
  const isMap = layout === "Map" && shown.length > 0;
  const dense = shown.length > MAX_CARDS;
  const layoutButton = (name) =>
    html`<button type="button" aria-pressed=${layout === name} onClick=${() => setOptions({ layout: name })}>
      ${name}
    </button>`;
  return html`
    <${Card} flush>
      <div class="node-toolbar">
        <input
          type="search"
          aria-label="Filter nodes"
          placeholder="Name or zone"
          value=${text}
          onInput=${(event) => setOptions({ text: event.target.value })}
        />
        <${ProblemFilter} nodes=${nodes} selected=${problem} />
        <div class="tabs" role="group" aria-label="Layout">${layoutButton("Map")}${layoutButton("Table")}</div>
      </div>
      <div class="visually-hidden" role="status">${text && `${plural(shown.length, "node")} found`}</div>
      ${
        isMap &&
        html`
          <div class="node-key">
            ${dense && html`<${MeasurePicker} selected=${measure} />`}
            <${Legend} dense=${dense} measure=${MEASURES[measure]} />
          </div>
          <${NodeMap} nodes=${shown} dense=${dense} measure=${MEASURES[measure]} />
        `
      }
      ${
        !isMap &&
        html`<${Table}
          label="nodes"
          columns=${COLUMNS}
          rows=${shown}
          rowKey=${(node) => node.name}
          empty="No node matches the filter."
        />`
      }
    <//>
  `;
}

function ProblemFilter({ nodes, selected }) {
  const button = (problem) => {
    const count = nodes.filter(problem.applies).length;
    const pressed = problem === selected;
    const toggle = () => setOptions({ problem: pressed ? null : problem });
    return (
      (count > 0 || pressed) &&
      html`<button type="button" key=${problem.id} aria-pressed=${pressed} onClick=${toggle}>
        <${Icon} tone=${problem.tone} />${number(count)} ${problem.counted}
      </button>`
    );
  };
  return html`<div class="tabs node-problems" role="group" aria-label="Show only">${PROBLEMS.map(button)}</div>`;
}

function MeasurePicker({ selected }) {
  return html`
    <label class="inline-field">
      Colour by
      <select value=${selected} onChange=${(event) => setOptions({ measure: event.target.value })}>
        ${Object.entries(MEASURES).map(([id, { label }]) => html`<option value=${id}>${label}</option>`)}
      </select>
    </label>
  `;
}

function measureColumn({ label, share }) {
  const cell = (node) =>
    share(node) === null
      ? NONE
      : html`<${Meter} value=${share(node)} max=${1} label=${label} text=${percent(share(node), 1)} />`;
  return { title: label, class: "optional", cell, sort: (node) => share(node) ?? -1 };
}

const COLUMNS = [
  {
    title: "Name",
    class: "wrap",
    cell: (node) => html`<a href=${href("nodes", node.name)}>${node.name}</a>`,
    sort: (node) => node.name,
  },
  { title: "Status", cell: (node) => html`<${Badge} tone=${healthOf(node).tone}>${healthOf(node).label}<//>` },
  { title: "Zone", class: "optional", cell: (node) => node.zone || NONE, sort: (node) => node.zone ?? "" },
  { title: "Pods", class: "numeric", cell: (node) => number(node.pods), sort: (node) => node.pods },
  ...[MEASURES.cpuRequested, MEASURES.cpuUsed, MEASURES.memoryRequested, MEASURES.memoryUsed].map(measureColumn),
];
