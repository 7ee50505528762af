// Ingresses, Gateways, routes, Services, claims and autoscalers: their table in a namespace, and the page of one.

import { Age, Card, Empty, Facts, PageHeader, Table, placeholder } from "../components.js";
import { NONE, errorRate, number, printable } from "../format.js";
import { useObject } from "../live.js";
import { href, workloadHref } from "../router.js";
import { needsAttention } from "../severity.js";
import { html } from "../view.js";
import { CauseBadge, CauseCard, Chain, useDiagnosis } from "./diagnosis.js";
import { EventsCard } from "./events.js";
import { RequestStats } from "./health.js";
import { Problem } from "./problem.js";
import { RELATED_KINDS, collectionPath, resourceOfKind, selectorText } from "./workload-kinds.js";
import { PodsCard } from "./workload-tables.js";
import { YamlButton } from "./yaml.js";

/** `diagnosis` is the result of `useDiagnosis` for one namespace. Renders nothing if it has no such objects. */
export function RelatedCard({ diagnosis: { data, error } }) {
  const title = "Routes, Services, claims and autoscalers";
  if (error) return html`<${Card} title=${title}>${placeholder({ error })}<//>`;
  const rows = data?.items.filter(({ resource }) => RELATED_KINDS.has(resource)) ?? [];
  if (rows.length === 0) return null;

  const kind = ({ resource }) => RELATED_KINDS.get(resource).kind;
  const link = ({ namespace, resource, name }) =>
    html`<a href=${workloadHref(namespace, resource, name)}>${printable(name)}</a>`;
  const columns = [
    { title: "Name", class: "wrap", sort: ({ name }) => name, cell: link },
    { title: "Kind", sort: kind, cell: kind },
    { title: "Status", cell: ({ cause }) => html`<${CauseBadge} cause=${cause} />` },
    { title: "Details", class: "wrap optional muted", cell: ({ summary }) => printable(summary) },
    {
      title: "Error rate",
      class: "numeric optional",
      cell: ({ traffic }) => errorRate(traffic?.errors, traffic?.requests),
    },
  ];
  return html`
    <${Card} title=${title} flush data-testid="related">
      <${Table}
        label=${title}
        columns=${columns}
        rows=${rows}
        rowKey=${({ resource, name }) => `${resource}/${name}`}
        filterText=${(row) => `${row.name} ${kind(row)} ${row.summary}`}
        pageSize=${15}
      />
      ${data.omitted > 0 && html`<p class="table-note">${number(data.omitted)} more objects are not listed.</p>`}
    <//>
  `;
}

/** The page at `#/workloads/NAMESPACE/RESOURCE/NAME`, for a resource of `RELATED_KINDS`. */
export function RelatedPage({ namespace, resource, name }) {
  const { kind, group } = RELATED_KINDS.get(resource);
  const result = useObject(collectionPath(group, namespace, resource), name);
  const entry = useDiagnosis({ namespace, resource, name }).data?.items[0];
  const crumbs = [{ label: `Workloads in ${namespace}`, href: href("workloads", namespace) }];
  if (!result.object) {
    const missing = html`<${Empty} title="Not found">This ${kind} does not exist, or was deleted.<//>`;
    return html`<${PageHeader} title=${name} crumbs=${crumbs} /><${Card}>${placeholder(result) ?? missing}<//>`;
  }

  const { metadata, spec = {}, status = {} } = result.object;
  const created = ["Created", html`<${Age} time=${metadata.creationTimestamp} suffix=" ago" />`];
  const labelSelector = resource === "services" && selectorText({ matchLabels: spec.selector });
  return html`
    <${PageHeader} title=${name} crumbs=${crumbs} badge=${entry && html`<${CauseBadge} cause=${entry.cause} />`}>
      <${YamlButton} namespace=${namespace} resource=${resource} name=${name} />
    <//>
    <${CauseCard} entry=${entry} />
    ${entry?.chains.length > 0 && html`<${RoutesCard} entry=${entry} />`}
    <${Card} title=${kind}><${Facts} items=${[...FACTS[resource](spec, status, metadata), created]} /><//>
    ${labelSelector && html`<${PodsCard} namespace=${namespace} labelSelector=${labelSelector} />`}
    <${EventsCard} namespace=${namespace} fieldSelector="involvedObject.uid=${metadata.uid}" />
  `;
}

/** Returns the links whose causes the page does not show already. Many chains can lead through one broken object. */
function furtherFailures({ cause, chains }) {
  const failures = new Map();
  for (const links of chains) {
    let object = "";
    for (const link of links) {
      if (!["Host", "Pods", "Port"].includes(link.kind)) object = link.text;
      const key = link.cause && `${link.cause.code}/${object}`;
      if (key && !failures.has(key)) failures.set(key, link);
    }
  }

  const all = [...failures.values()];
  const shown = needsAttention(cause) && all.find((link) => link.cause.code === cause.code);
  return new Set(all.filter((link) => link !== shown));
}

function RoutesCard({ entry }) {
  const further = furtherFailures(entry);
  const route = (links) => html`
    <div class="route">
      <${Chain} namespace=${entry.namespace} links=${links} />
      ${links.map((link) => further.has(link) && html`<${Problem} problem=${link.cause} />`)}
    </div>
  `;
  return html`
    <${Card} title="Routes">
      <div class="stack">
        ${entry.chains.map(route)}
        <div class="facts"><${RequestStats} traffic=${entry.traffic} /></div>
      </div>
    <//>
  `;
}

const list = (values) => printable(values?.join(", ")) || NONE;
const addresses = ({ loadBalancer }) => list(loadBalancer?.ingress?.map(({ ip, hostname }) => ip ?? hostname));
const port = ({ port, nodePort, protocol }) => `${port}${nodePort ? `:${nodePort}` : ""}/${protocol}`;
const listener = ({ protocol, hostname = "*", port }) => `${protocol} ${hostname}:${port}`;

function routeFacts({ hostnames, parentRefs, rules }) {
  return [
    ["Hosts", list(hostnames)],
    ["Gateways", list(parentRefs?.map(({ namespace, name }) => (namespace ? `${namespace}/${name}` : name)))],
    ...(rules ?? []).map(({ backendRefs }, index) => [`Backends of rule ${index + 1}`, shares(backendRefs ?? [])]),
  ];
}

/** Formats the backends of a rule as `web 90%, canary 10%`. */
function shares(backends) {
  const total = backends.reduce((sum, { weight = 1 }) => sum + weight, 0) || 1;
  return list(backends.map(({ name, weight = 1 }) => `${name} ${number((100 * weight) / total)}%`));
}

/** The items of `Facts` for an object, by its resource. */
const FACTS = {
  ingresses: (spec, status) => [["Addresses", addresses(status)]],
  gateways: (spec, status) => [
    ["Class", printable(spec.gatewayClassName)],
    ["Addresses", list(status.addresses?.map(({ value }) => value))],
    ["Listeners", list(spec.listeners?.map(listener))],
  ],
  httproutes: routeFacts,
  grpcroutes: routeFacts,
  tlsroutes: routeFacts,
  services: (spec, status) => [
    ["Type", spec.type],
    spec.externalName ? ["External name", spec.externalName] : ["Cluster IP", spec.clusterIPs?.join(", ")],
    spec.type === "LoadBalancer" && ["Addresses", addresses(status)],
    ["Ports", list(spec.ports?.map(port))],
    ["Selector", selectorText({ matchLabels: spec.selector }) || NONE],
  ],
  persistentvolumeclaims: (spec, status, { annotations }) => [
    ["Phase", printable(status.phase)],
    ["Requested", spec.resources?.requests?.storage],
    ["Capacity", status.capacity?.storage],
    ["Access modes", list(spec.accessModes)],
    ["Storage class", spec.storageClassName],
    ["Volume", printable(spec.volumeName) || NONE],
    nodeFact(annotations?.["volume.kubernetes.io/selected-node"]),
  ],
  horizontalpodautoscalers: (spec, status, { namespace }) => [
    ["Target", scaleTarget(namespace, spec.scaleTargetRef)],
    ["Range", `${number(spec.minReplicas)} to ${number(spec.maxReplicas)} pods`],
    ["Pods", number(status.currentReplicas ?? 0)],
    status.desiredReplicas > 0 && ["Desired pods", number(status.desiredReplicas)],
    ...(spec.metrics ?? []).map((metric, index) => metricFact(metric, status.currentMetrics?.[index])),
  ],
};

function nodeFact(name) {
  return name && ["Provisioned for node", html`<a href=${href("nodes", name)}>${printable(name)}</a>`];
}

function scaleTarget(namespace, { kind, name }) {
  const resource = resourceOfKind(kind);
  const text = printable(`${kind}/${name}`);
  return resource ? html`<a href=${workloadHref(namespace, resource, name)}>${text}</a>` : text;
}

function metricFact(metric, status) {
  const field = metric.type.replace(/^./, (first) => first.toLowerCase());
  const { name, metric: identifier, target } = metric[field];
  const amount = ({ averageUtilization, averageValue, value } = {}) =>
    averageUtilization == null ? (averageValue ?? value ?? "unknown") : `${averageUtilization}%`;
  return [printable(name ?? identifier.name), `${amount(status?.[field]?.current)}, target ${amount(target)}`];
}
