// The page of one node: its problems, load, facts, conditions, taints, pods and events. Each part loads on its own, so
// a user who may read only some of them sees those.

import { useAccess } from "../../access.js";
import { path, withQuery } from "../../api.js";
import { Age, Badge, Card, Empty, Facts, PageHeader, Stat, Table, placeholder } from "../../components.js";
import { NONE, number, percent, printable } from "../../format.js";
import { useFetch, useList, useObject } from "../../live.js";
import { podStatus } from "../../pods.js";
import { href } from "../../router.js";
import { html, useMemo } from "../../view.js";
import { useDiagnosis } from "../diagnosis.js";
import { EventsCard } from "../events.js";
import { ProblemList } from "../problem.js";
import { NodeActions } from "./actions.js";
import { GaugeBar } from "./card.js";
import { DrainProgress } from "./drain-progress.js";
import { PodLink } from "./pod-link.js";
import { amountOf, isFinished, qualifiedName, requestOf, usageOf } from "./pod-resources.js";
import { RESOURCES, describeAmounts } from "./summary.js";

const METRICS_API = "/apis/metrics.k8s.io/v1beta1";
const METRICS_INTERVAL_MS = 15_000;
const ZONE_LABEL = "topology.kubernetes.io/zone";
const TONE_ORDER = ["bad", "warn", "ok", "neutral"];

/** Shows the node `name`. */
export function NodeDetail({ name }) {
  const watched = useObject("/api/v1/nodes", name);
  const node = watched.object;
  const pods = useList("/api/v1/pods", { fieldSelector: `spec.nodeName=${name}` });
  const maySimulate = useAccess({ verb: "get", path: "/hactl/v1/what-if" });
  const crumbs = [{ label: "Nodes", href: href("nodes") }];
  if (!node) {
    return html`
      <${PageHeader} title=${name} crumbs=${crumbs} />
      <${Card}>
        ${placeholder(watched) ?? html`<${Empty} title="Not found">The cluster has no node with this name.<//>`}
      <//>
    `;
  }

  const ready = node.status?.conditions?.find((condition) => condition.type === "Ready");
  const isReady = ready?.status === "True" && ready.reason !== "NodeStatusLate";
  const badges = html`
    <${Badge} tone=${isReady ? "ok" : "bad"}>${isReady ? "Ready" : "Not ready"}<//>
    ${node.spec?.unschedulable && html`<${Badge}>Cordoned<//>`}
  `;
  return html`
    <${PageHeader} title=${name} crumbs=${crumbs} badge=${badges}>
      ${maySimulate && html`<a class="button" href=${href("what-if", "node", name)}>What if it fails?</a>`}
      <${NodeActions} node=${node} isReady=${isReady} pods=${pods} />
    <//>
    <${Problems} name=${name} />
    <${DrainProgress} name=${name} />
    <${Load} node=${node} pods=${pods} />
    <${Pods} name=${name} pods=${pods} />
    <div class="columns">
      <${Conditions} conditions=${node.status?.conditions ?? []} />
      <${Machine} node=${node} />
    </div>
    <${EventsCard} namespace="" fieldSelector="involvedObject.kind=Node,involvedObject.name=${name}" />
  `;
}

/** What `hactl why` says about the node. */
function Problems({ name }) {
  const problems = useDiagnosis({ resource: "nodes", name }).data?.problems;
  if (!problems?.length) return null;
  return html`<${Card} title="What is wrong" flush data-testid="cause"><${ProblemList} problems=${problems} /><//>`;
}

function Load({ node, pods }) {
  const metrics = useFetch(METRICS_API + path`/nodes/${node.metadata.name}`, { intervalMs: METRICS_INTERVAL_MS });
  const active = pods.loading || pods.error ? null : pods.items.filter((pod) => !isFinished(pod));
  const capacity = amountOf(node.status?.allocatable, "pods");
  const gauge = (kind) => {
    const { resource, label } = kind;
    const allocatable = amountOf(node.status?.allocatable, resource);
    const requested = active?.reduce((sum, pod) => sum + requestOf(pod, resource), 0);
    const used = amountOf(metrics.data?.usage, resource);
    const detail = html`
      <${GaugeBar} allocatable=${allocatable} requested=${requested} used=${used} />
      ${describeAmounts(kind, { allocatable, requested, used })}
    `;
    return html`<${Stat} label="${label} requested" value=${percent(requested, allocatable)} detail=${detail} />`;
  };
  const podDetail = html`
    <${GaugeBar} allocatable=${capacity} requested=${active?.length} />
    capacity ${number(capacity)}
  `;
  return html`
    <${Card}>
      <div class="stats node-load">
        ${RESOURCES.map(gauge)}
        <${Stat} label="Pods" value=${number(active?.length)} detail=${podDetail} />
      </div>
    <//>
  `;
}

function Pods({ name, pods }) {
  const metricsUrl = withQuery(`${METRICS_API}/pods`, { fieldSelector: `spec.nodeName=${name}` });
  const metrics = useFetch(pods.items.length > 0 ? metricsUrl : null, { intervalMs: METRICS_INTERVAL_MS });
  const rows = useMemo(() => {
    const samples = new Map(metrics.data?.items.map((sample) => [qualifiedName(sample), sample]));
    return pods.items
      .map((pod) => ({ pod, status: podStatus(pod), sample: samples.get(qualifiedName(pod)) }))
      .sort((a, b) => TONE_ORDER.indexOf(a.status.tone) - TONE_ORDER.indexOf(b.status.tone));
  }, [pods.items, metrics.data]);
  return html`
    <${Card} title="Pods" flush>
      ${
        placeholder(pods) ??
        html`<${Table}
          label="pods"
          columns=${POD_COLUMNS}
          rows=${rows}
          rowKey=${({ pod }) => pod.metadata.uid}
          rowProps=${() => ({ "data-testid": "pod-row" })}
          filterText=${({ pod, status }) => `${qualifiedName(pod)} ${status.text}`}
          empty="No pods run on this node."
        />`
      }
    <//>
  `;
}

function amountColumn(title, amount, format) {
  return { title, class: "numeric optional", cell: (row) => format(amount(row)), sort: (row) => amount(row) ?? -1 };
}

const POD_COLUMNS = [
  {
    title: "Name",
    class: "wrap",
    cell: ({ pod: { metadata } }) => html`<${PodLink} namespace=${metadata.namespace} name=${metadata.name} />`,
    sort: ({ pod }) => qualifiedName(pod),
  },
  { title: "Status", cell: ({ status }) => html`<${Badge} tone=${status.tone}>${status.text}<//>` },
  amountColumn("Restarts", ({ status }) => status.restarts, number),
  ...RESOURCES.flatMap(({ resource, label, format }) => [
    amountColumn(`${label} request`, ({ pod }) => requestOf(pod, resource) || null, format),
    amountColumn(`${label} usage`, ({ sample }) => usageOf(sample, resource), format),
  ]),
  {
    title: "Age",
    class: "numeric optional",
    cell: ({ pod }) => html`<${Age} time=${pod.metadata.creationTimestamp} />`,
  },
];

/** `Ready` should be true. Every other standard condition names a problem, and should be false. */
function conditionTone({ type, status }) {
  if (type === "Ready") return status === "True" ? "ok" : "bad";
  if (!/Pressure$|Problem$|Unavailable$/.test(type)) return "neutral";
  return { False: "ok", True: "bad" }[status] ?? "warn";
}

const CONDITION_COLUMNS = [
  {
    title: "Condition",
    class: "wrap",
    cell: ({ type, message, reason }) =>
      html`${printable(type)}
        <div class="muted">${printable([reason, message].filter(Boolean).join(": "))}</div>`,
  },
  {
    title: "Status",
    cell: (condition) => html`<${Badge} tone=${conditionTone(condition)}>${printable(condition.status)}<//>`,
  },
  { title: "Since", class: "numeric", cell: (condition) => html`<${Age} time=${condition.lastTransitionTime} />` },
];

function Conditions({ conditions }) {
  return html`
    <${Card} title="Conditions" flush>
      <${Table}
        label="conditions"
        columns=${CONDITION_COLUMNS}
        rows=${conditions}
        rowKey=${(condition) => condition.type}
        empty="The node has not reported any conditions."
      />
    <//>
  `;
}

function Machine({ node: { metadata, spec, status } }) {
  const info = status?.nodeInfo ?? {};
  const text = (value) => printable(value) || NONE;
  const addresses = status?.addresses?.filter(({ type }) => type !== "Hostname").map(({ address }) => address);
  const assignment = (key, value) => (value ? `${key}=${value}` : key);
  const taints = spec?.taints?.map(({ key, value, effect }) => `${assignment(key, value)}:${effect}`);
  const labels = Object.entries(metadata.labels ?? {}).map(([key, value]) => assignment(key, value));
  const facts = [
    ["Zone", text(metadata.labels?.[ZONE_LABEL])],
    ["Addresses", text(addresses?.join(", "))],
    ["Pod CIDR", text(spec?.podCIDRs?.join(", ") ?? spec?.podCIDR)],
    ["Age", html`<${Age} time=${metadata.creationTimestamp} />`],
    ["Version", text(info.kubeletVersion)],
    ["Runtime", text(info.containerRuntimeVersion)],
    ["Operating system", text(info.osImage)],
    ["Kernel", text(info.kernelVersion)],
    ["Architecture", text(info.architecture)],
  ];
  return html`
    <${Card} title="Machine" class="machine">
      <div class="stack">
        <${Facts} items=${facts} />
        <${Tags} title="Taints" tags=${taints} />
        <${Tags} title="Labels" tags=${labels} />
      </div>
    <//>
  `;
}

function Tags({ title, tags = [] }) {
  return html`
    <div class="node-tags">
      <h3>${title}</h3>
      ${
        tags.length > 0
          ? html`<ul>
              ${tags.map((tag) => html`<li><code>${printable(tag)}</code></li>`)}
            </ul>`
          : NONE
      }
    </div>
  `;
}
