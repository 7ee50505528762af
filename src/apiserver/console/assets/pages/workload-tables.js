// The tables of workloads and of pods, which several pages show.

import { useAccess } from "../access.js";
import { withQuery } from "../api.js";
import { Age, Badge, Card, Table, placeholder } from "../components.js";
import { NONE, bytes, cpu, number, parseQuantity, printable } from "../format.js";
import { MAX_OBJECTS, useFetch, useList } from "../live.js";
import { podStatus } from "../pods.js";
import { href, workloadHref } from "../router.js";
import { html, useMemo } from "../view.js";
import { WORKLOAD_KINDS, collectionPath, images, podTemplate, workloadStatus } from "./workload-kinds.js";

const USAGE_INTERVAL_MS = 15_000;
const PAGE_SIZE = 15;
/** Sorting by status puts trouble first. */
const TONE_ORDER = ["bad", "warn", "info", "ok", "neutral"];

/** Like `useList`, for a collection in a namespace that the user may not be `allowed` to list. */
export function useAllowedList(group, namespace, resource, selectors) {
  const allowed = useAccess(resource ? { verb: "list", group, resource, namespace } : null);
  return { allowed, ...useList(allowed ? collectionPath(group, namespace, resource) : null, selectors) };
}

/** The name of a node; a link if the user may see the node's page. */
export function NodeLink({ name }) {
  const allowed = useAccess({ verb: "get", path: "/hactl/v1/nodes" });
  if (!name) return NONE;
  return allowed ? html`<a href=${href("nodes", name)}>${name}</a>` : name;
}

function nameColumn(resourceOf) {
  return {
    title: "Name",
    class: "wrap",
    sort: ({ object }) => object.metadata.name,
    cell: (row) => {
      const { namespace, name } = row.object.metadata;
      return html`<a href=${workloadHref(namespace, resourceOf(row), name)}>${name}</a>`;
    },
  };
}

const STATUS_COLUMN = {
  title: "Status",
  sort: ({ status }) => `${TONE_ORDER.indexOf(status.tone)} ${status.text}`,
  cell: ({ status }) => html`<${Badge} tone=${status.tone}>${status.text}<//>`,
};

const AGE_COLUMN = {
  title: "Age",
  class: "numeric optional",
  sort: ({ object }) => -Date.parse(object.metadata.creationTimestamp),
  cell: ({ object }) => html`<${Age} time=${object.metadata.creationTimestamp} />`,
};

function Truncated() {
  return html`<p class="table-note">Only the first ${number(MAX_OBJECTS)} objects are loaded.</p>`;
}

/** Lists `rows` of `{resource, object, cause}`. The cause is optional. */
export function WorkloadTable({ rows, truncated, empty }) {
  const summarized = useMemo(
    () => rows.map((row) => ({ ...row, status: workloadStatus(row.resource, row.object, row.cause) })),
    [rows],
  );
  const kind = ({ resource }) => WORKLOAD_KINDS.get(resource).kind;
  const imagesOf = ({ object }) => images(podTemplate(object));
  const columns = [
    nameColumn((row) => row.resource),
    { title: "Kind", class: "optional", sort: kind, cell: kind },
    STATUS_COLUMN,
    {
      title: "Ready",
      class: "numeric",
      cell: ({ status }) => (status.desired == null ? NONE : `${number(status.ready)} / ${number(status.desired)}`),
    },
    { title: "Images", class: "optional wrap muted", cell: imagesOf },
    AGE_COLUMN,
  ];
  return html`
    <${Table}
      label="workloads"
      columns=${columns}
      rows=${summarized}
      rowKey=${({ object }) => object.metadata.uid}
      rowProps=${() => ({ "data-testid": "workload-row" })}
      filterText=${(row) => [row.object.metadata.name, kind(row), row.status.text, imagesOf(row)].join(" ")}
      pageSize=${PAGE_SIZE}
      empty=${empty}
    />
    ${truncated && html`<${Truncated} />`}
  `;
}

/** Returns a map from the names of pods to their `{cpu, memory}` in millicores and bytes, as `kubectl top` shows them. */
function usePodUsage(namespace, labelSelector) {
  const allowed = useAccess({ verb: "list", group: "metrics.k8s.io", resource: "pods", namespace });
  const url = withQuery(`/apis/metrics.k8s.io/v1beta1/namespaces/${namespace}/pods`, { labelSelector });
  const { data } = useFetch(allowed ? url : null, { intervalMs: USAGE_INTERVAL_MS });
  return useMemo(() => {
    const total = (pod, name) => pod.containers.reduce((sum, { usage }) => sum + parseQuantity(usage[name]), 0);
    const entry = (pod) => [pod.metadata.name, { cpu: total(pod, "cpu") * 1000, memory: total(pod, "memory") }];
    return new Map(data?.items.map(entry));
  }, [data]);
}

/** The pods of a namespace that match `labelSelector`. Renders nothing if the user may not list them. */
export function PodsCard({ namespace, labelSelector }) {
  const pods = useAllowedList("", namespace, "pods", { labelSelector });
  const usage = usePodUsage(namespace, labelSelector);
  const rows = useMemo(() => pods.items.map((object) => ({ object, status: podStatus(object) })), [pods.items]);
  if (!pods.allowed) return null;

  const usageColumn = (title, name, format) => ({
    title,
    class: "numeric optional",
    sort: ({ object }) => usage.get(object.metadata.name)?.[name] ?? -1,
    cell: ({ object }) => format(usage.get(object.metadata.name)?.[name]),
  });
  const columns = [
    nameColumn(() => "pods"),
    STATUS_COLUMN,
    { title: "Ready", class: "numeric", cell: ({ status }) => `${status.ready} / ${status.total}` },
    {
      title: "Restarts",
      class: "numeric optional",
      sort: ({ status }) => status.restarts,
      cell: ({ status }) => number(status.restarts),
    },
    usageColumn("CPU", "cpu", cpu),
    usageColumn("Memory", "memory", bytes),
    {
      title: "Node",
      class: "optional",
      sort: ({ object }) => object.spec.nodeName ?? "",
      cell: ({ object }) => html`<${NodeLink} name=${printable(object.spec.nodeName)} />`,
    },
    AGE_COLUMN,
  ];
  return html`
    <${Card} title="Pods" flush>
      ${
        placeholder(pods) ??
        html`<${Table}
          label="pods"
          columns=${columns}
          rows=${rows}
          rowKey=${({ object }) => object.metadata.uid}
          rowProps=${() => ({ "data-testid": "pod-row" })}
          filterText=${({ object, status }) => `${object.metadata.name} ${status.text} ${object.spec.nodeName ?? ""}`}
          pageSize=${PAGE_SIZE}
          empty="There are no pods."
        />`
      }
      ${pods.truncated && html`<${Truncated} />`}
    <//>
  `;
}
