// The traffic that the node proxies count, from the custom metrics API. Requests and their latency are known only for
// traffic through an Ingress or a Gateway.

import { useAccess } from "../access.js";
import { path, withQuery } from "../api.js";
import { Card, Stat, Table } from "../components.js";
import { NONE, bytes, latency, number, parseQuantity, printable } from "../format.js";
import { useFetch } from "../live.js";
import { html, useMemo } from "../view.js";

const GROUP = "custom.metrics.k8s.io";
const INTERVAL_MS = 10_000;
const REQUESTS = "requests_per_second";
const ERRORS = "errors_per_second";
const LATENCY = "latency_seconds";

const METRICS = [
  { name: "connections_per_second", title: "Connections", format: (value) => `${number(value)}/s` },
  { name: "received_bytes_per_second", title: "Received", format: (value) => `${bytes(value)}/s` },
  { name: "sent_bytes_per_second", title: "Sent", format: (value) => `${bytes(value)}/s` },
  { name: REQUESTS, title: "HTTP requests", format: (value) => `${number(value)}/s` },
  { name: ERRORS, title: "5xx responses", format: (value) => `${number(value)}/s` },
  { name: LATENCY, title: "Mean HTTP latency", format: (value) => (value ? latency(value * 1000) : NONE) },
];

/** A metric that could not be loaded is shown as missing, so that one failed request does not hide the others. */
function formatMetric({ format }, value) {
  return value == null ? NONE : format(value);
}

/** Returns rows with the `name` of a pod or Service, and a value for each metric that is loaded. */
function useTraffic({ namespace, resource, name = "*", labelSelector }) {
  const allowed = useAccess({ verb: "get", group: GROUP, resource, subresource: REQUESTS, namespace });
  const results = METRICS.map((metric) => {
    const url = path`/apis/${GROUP}/v1beta2/namespaces/${namespace}/${resource}/${name}/${metric.name}`;
    return useFetch(allowed ? withQuery(url, { labelSelector }) : null, { intervalMs: INTERVAL_MS });
  });
  return useMemo(
    () => {
      const byName = new Map();
      results.forEach(({ data }, index) => {
        for (const { describedObject, value } of data?.items ?? []) {
          const { name } = describedObject;
          byName.set(name, { name, ...byName.get(name), [METRICS[index].name]: parseQuantity(value) });
        }
      });
      return [...byName.values()];
    },
    results.map(({ data }) => data),
  );
}

/** The traffic of each Service in a namespace. Renders nothing if none is reported, or the user may not see it. */
export function ServiceTrafficCard({ namespace }) {
  const rows = useTraffic({ namespace, resource: "services" });
  if (rows.length === 0) return null;
  const columns = [
    { title: "Service", class: "wrap", sort: (row) => row.name, cell: (row) => printable(row.name) },
    ...METRICS.map((metric) => ({
      title: metric.title,
      class: [REQUESTS, ERRORS, LATENCY].includes(metric.name) ? "numeric optional" : "numeric",
      sort: (row) => row[metric.name] ?? 0,
      cell: (row) => formatMetric(metric, row[metric.name]),
    })),
  ];
  return html`
    <${Card} title="Traffic" flush>
      <${Table}
        label="traffic of Services"
        columns=${columns}
        rows=${rows}
        rowKey=${(row) => row.name}
        filterText=${(row) => row.name}
        pageSize=${10}
      />
    <//>
  `;
}

/** The total traffic of the pod `name`, or of those that match `labelSelector`. Renders nothing without a report. */
export function PodTrafficCard({ namespace, name, labelSelector }) {
  const rows = useTraffic({ namespace, resource: "pods", name, labelSelector });
  if (rows.length === 0) return null;
  const sum = (valueOf) => rows.reduce((total, row) => total + (valueOf(row) || 0), 0);
  const total = (metric) =>
    metric === LATENCY
      ? sum((row) => row[LATENCY] * row[REQUESTS]) / sum((row) => row[REQUESTS])
      : sum((row) => row[metric]);
  const stat = (metric) => {
    const value = rows.some((row) => metric.name in row) ? total(metric.name) : null;
    return html`<${Stat} label=${metric.title} value=${formatMetric(metric, value)} />`;
  };
  const idle = METRICS.every(({ name }) => !total(name));
  return html`
    <${Card} title="Traffic through Services">
      ${idle ? html`<p class="muted">No traffic is reported.</p>` : html`<div class="stats">${METRICS.map(stat)}</div>`}
    <//>
  `;
}
