// The page of one pod: why it is not scheduled, its containers, its log and its events.

import { useAccess } from "../access.js";
import { path } from "../api.js";
import { Age, Badge, Card, Empty, Facts, PageHeader, Table, placeholder } from "../components.js";
import { NONE, capitalize, number, printable, sentence } from "../format.js";
import { useFetch, useObject } from "../live.js";
import { podStatus, stateReason, toneOf } from "../pods.js";
import { href, workloadHref } from "../router.js";
import { html, useMemo } from "../view.js";
import { CauseCard, useDiagnosis } from "./diagnosis.js";
import { EventsCard } from "./events.js";
import { LogCard } from "./log.js";
import { PodTrafficCard } from "./traffic.js";
import { collectionPath, resourceOfKind } from "./workload-kinds.js";
import { NodeLink } from "./workload-tables.js";
import { YamlButton } from "./yaml.js";

const MAX_LISTED_NODES = 3;

/** The page at `#/workloads/NAMESPACE/pods/NAME`. */
export function PodPage({ namespace, name }) {
  const result = useObject(collectionPath("", namespace, "pods"), name);
  const pod = result.object;
  const entry = useDiagnosis({ namespace, resource: "pods", name }).data?.items[0];
  const crumbs = [{ label: `Workloads in ${namespace}`, href: href("workloads", namespace) }];
  if (!pod) {
    return html`
      <${PageHeader} title=${name} crumbs=${crumbs} />
      <${Card}
        >${placeholder(result) ?? html`<${Empty} title="Not found">This pod does not exist, or was deleted.<//>`}<//
      >
    `;
  }

  const { tone, text, ready, total, restarts } = podStatus(pod);
  const { metadata, spec, status = {} } = pod;
  const facts = [
    ["Ready", `${ready} / ${total}`],
    ["Restarts", number(restarts)],
    ["Node", html`<${NodeLink} name=${spec.nodeName} />`],
    ["IP address", status.podIPs?.map(({ ip }) => ip).join(", ") ?? status.podIP],
    ["Controlled by", html`<${Owner} pod=${pod} />`],
    ["Created", html`<${Age} time=${metadata.creationTimestamp} suffix=" ago" />`],
  ];
  const containers = containersOf(pod);
  return html`
    <${PageHeader}
      title=${name}
      crumbs=${crumbs}
      badge=${html`<${Badge} tone=${tone}>${text}<//>`}
      subtitle=${status.message && sentence(status.message)}
    >
      <${YamlButton} namespace=${namespace} resource="pods" name=${name} />
    <//>
    <${CauseCard} entry=${entry?.cause && { ...entry, cause: { ...entry.cause, pod: null, log: null } }} />
    <${Card} title="Pod"><${Facts} items=${facts} /><//>
    ${!spec.nodeName && html`<${WhyCard} pod=${pod} />`}
    <${ContainersCard} containers=${containers} />
    ${spec.nodeName && html`<${LogCard} key=${metadata.uid} pod=${pod} containers=${containers} />`}
    ${spec.nodeName && html`<${PodTrafficCard} namespace=${namespace} name=${name} />`}
    <${EventsCard} namespace=${namespace} fieldSelector="involvedObject.uid=${metadata.uid}" />
  `;
}

/** Names the workload that controls a pod. For the pod of a Deployment, that is the owner of its ReplicaSet. */
function Owner({ pod: { metadata } }) {
  const controllerOf = (metadata) => metadata?.ownerReferences?.find((owner) => owner.controller);
  const direct = controllerOf(metadata);
  const url =
    direct?.kind === "ReplicaSet"
      ? collectionPath("apps", metadata.namespace, "replicasets") + path`/${direct.name}`
      : null;
  const owner = controllerOf(useFetch(url).data?.metadata) ?? direct;
  if (!owner) return NONE;
  const resource = resourceOfKind(owner.kind);
  const text = printable(`${owner.kind}/${owner.name}`);
  return resource ? html`<a href=${workloadHref(metadata.namespace, resource, owner.name)}>${text}</a>` : text;
}

/** Returns `{name, image, type, status}` for each container. `type` is empty for ordinary containers. */
function containersOf({ spec, status = {} }) {
  const join = (type, containers = [], statuses = []) =>
    containers.map(({ name, image }) => ({ name, image, type, status: statuses.find((one) => one.name === name) }));
  return [
    ...join("init", spec.initContainers, status.initContainerStatuses),
    ...join("", spec.containers, status.containerStatuses),
    ...join("ephemeral", spec.ephemeralContainers, status.ephemeralContainerStatuses),
  ];
}

function ContainersCard({ containers }) {
  const state = ({ type, status }) => {
    const running = status?.state?.running && (status.ready || type ? "Running" : "NotReady");
    const text = running || stateReason(status?.state) || "Pending";
    return html`<${Badge} tone=${toneOf(text)}>${printable(text)}<//>`;
  };
  const detail = ({ status }) => {
    const ended = status?.state?.terminated ?? status?.lastState?.terminated;
    const exit = ended && `Last exit code: ${ended.exitCode}${ended.reason ? ` (${ended.reason})` : ""}`;
    // The message of a back-off ends with the names of the container and the pod, which the page shows already.
    const waiting = status?.state?.waiting?.message?.replace(/ container=\S+ pod=\S+$/, " container");
    return [exit, ended?.message, waiting && capitalize(waiting)].filter(Boolean).map(sentence).join(" ");
  };
  const columns = [
    { title: "Name", cell: ({ name, type }) => html`${name} ${type && html`<span class="muted">(${type})</span>`}` },
    { title: "State", cell: state },
    { title: "Restarts", class: "numeric optional", cell: ({ status }) => number(status?.restartCount ?? 0) },
    { title: "Image", class: "wrap optional muted", cell: ({ image }) => printable(image) },
    { title: "Details", class: "wrap", cell: detail },
  ];
  return html`
    <${Card} title="Containers" class="containers" flush>
      <${Table} label="containers" columns=${columns} rows=${containers} rowKey=${({ name }) => name} />
    <//>
  `;
}

/** Shows `hactl why`. It is not polled, because its cost grows with the cluster. */
function WhyCard({ pod }) {
  const { namespace, name } = pod.metadata;
  const allowed = useAccess({ verb: "get", resource: "pods", subresource: "why", namespace, name });
  const why = useFetch(allowed ? path`/api/v1/namespaces/${namespace}/pods/${name}/why` : null);
  const groups = useMemo(() => groupNodes(why.data?.nodes ?? {}), [why.data]);
  const title = "Why it is not scheduled";
  if (allowed === false) {
    const condition = pod.status?.conditions?.find(({ type }) => type === "PodScheduled");
    return html`<${Card} title=${title}
      >${sentence(condition?.message ?? "The scheduler has not looked at it yet")}<//
    >`;
  }
  const nodeNames = ({ nodes }) => {
    const others = nodes.length - MAX_LISTED_NODES;
    return nodes.slice(0, MAX_LISTED_NODES).join(", ") + (others > 0 ? ` and ${number(others)} more` : "");
  };
  const obstacle = ({ filter, cure }) => html`<p><strong>${filter}:</strong> ${sentence(cure)}</p>`;
  const columns = [
    { title: "Nodes", class: "wrap", cell: nodeNames },
    {
      title: "Obstacles",
      class: "wrap",
      cell: ({ failures }) => (failures.length ? failures.map(obstacle) : "It fits."),
    },
  ];
  const table = html`<${Table} label="nodes" columns=${columns} rows=${groups} rowKey=${({ nodes }) => nodes[0]} />`;
  return html`
    <${Card} title=${title} flush actions=${html`<button type="button" onClick=${why.reload}>Check again</button>`}>
      ${
        placeholder(why) ??
        html`
          <p class="table-intro">${sentence(why.data.summary)}</p>
          ${groups.length > 0 && table}
        `
      }
    <//>
  `;
}

/** Groups the nodes that have the same failures; those with the fewest come first. */
function groupNodes(failuresByNode) {
  const groups = new Map();
  for (const [node, failures] of Object.entries(failuresByNode)) {
    const key = JSON.stringify(failures);
    if (!groups.has(key)) groups.set(key, { failures, nodes: [] });
    groups.get(key).nodes.push(node);
  }
  return [...groups.values()].sort((a, b) => a.failures.length - b.failures.length);
}
