// The part of the Overview that says which applications are broken, and why.

import { Card, Stat, placeholder } from "../components.js";
import { errorRate, number, plural, printable } from "../format.js";
import { href, workloadHref } from "../router.js";
import { Pager } from "../table.js";
import { html, useState } from "../view.js";
import { Cause, CauseBadge, Chain, DiagnosisAge, needsAttention } from "./diagnosis.js";
import { KINDS, RELATED_KINDS } from "./workload-kinds.js";

/** Each row may read a log. */
const PAGE_SIZE = 12;
const LOG_LINES = 5;
const MAX_NAMED_STARTING = 5;
const KINDS_WITHOUT_PAGE = new Map([
  ["replicasets", "ReplicaSet"],
  ["replicationcontrollers", "ReplicationController"],
]);

/** Returns the tone and the headline for a result of `useDiagnosis`. */
export function applicationsVerdict({ data, stale }) {
  if (!data || stale) return ["neutral", "Checking the applications…"];
  const { items, workloads, failingWorkloads, complete } = data;
  const count = (severity) => items.filter(({ cause }) => cause.severity === severity).length;

  if (count("Failing") > 0) {
    const parts = failingWorkloads > 0 ? [`${number(failingWorkloads)} of ${plural(workloads, "workload")}`] : [];
    for (const [resource, { nouns }] of RELATED_KINDS) {
      const failing = items.filter((item) => item.resource === resource && item.cause.severity === "Failing");
      if (failing.length > 0) parts.push(plural(failing.length, ...nouns));
    }
    return ["bad", `${new Intl.ListFormat("en-GB").format(parts)} ${count("Failing") === 1 ? "is" : "are"} failing`];
  }
  if (count("Warning") > 0) return ["warn", `${plural(count("Warning"), "object needs", "objects need")} attention`];
  if (items.length > 0) return ["info", "Applications are starting"];
  if (workloads === 0 && !complete) return ["neutral", "There are no workloads that you may see"];
  return ["ok", "No application is failing"];
}

/** `result` is that of `useDiagnosis` for all namespaces. */
export function Applications({ result }) {
  if (!result.data) return html`<${Card} title="Applications">${placeholder(result)}<//>`;
  const { items, omitted, workloads, traffic, complete } = result.data;
  const [tone, title] = applicationsVerdict(result);
  const findings = items.filter(({ cause }) => needsAttention(cause));
  const failing = findings.filter(({ cause }) => cause.severity === "Failing");
  const starting = items.filter(({ cause }) => !needsAttention(cause));
  return html`
    <section class="card" data-testid="applications">
      <div class="headline tone-${tone}">
        <div class="survival">
          <div class="survival-figure" aria-hidden="true">${failing.length || findings.length}</div>
          <div>
            <h2 aria-live="polite">${title}</h2>
            <p class="muted">${complete ? "In all namespaces." : "Only what you may see is included."}</p>
          </div>
        </div>
        <div class="stats">
          <${Stat} label="Workloads" value=${number(workloads)} />
          <${RequestStats} traffic=${traffic} />
        </div>
      </div>
      <${DiagnosisAge} data=${result.data} />
      ${findings.length > 0 && html`<${Findings} entries=${findings} />`}
      ${starting.length > 0 && html`<${Starting} entries=${starting} />`}
      ${omitted > 0 && html`<p class="table-note">${number(omitted)} more are listed only in their namespaces.</p>`}
    </section>
  `;
}

/** The rate of requests through the built-in Ingress and Gateways, and the share of them that fail. */
export function RequestStats({ traffic }) {
  const { requests = 0, errors = 0 } = traffic ?? {};
  return html`
    <${Stat} label="Requests" value="${number(requests)}/s" detail="Ingresses and Gateways" />
    <${Stat}
      label="Error rate"
      value=${html`<span data-testid="error-rate">${errorRate(errors, requests)}</span>`}
      detail="Status 5xx"
    />
  `;
}

function entryHref(namespace, resource, name) {
  return KINDS.has(resource) ? workloadHref(namespace, resource, name) : href("workloads", namespace);
}

function Findings({ entries }) {
  const [wantedPage, setPage] = useState(0);
  const pages = Math.ceil(entries.length / PAGE_SIZE);
  const page = Math.min(wantedPage, pages - 1);
  const row = ({ namespace, resource, name, summary, cause, chains }) => html`
    <li key="${namespace}/${resource}/${name}" data-testid="finding">
      <div>
        <a href=${entryHref(namespace, resource, name)}><strong>${printable(name)}</strong></a>
        <p class="hint">${KINDS.get(resource)?.kind ?? KINDS_WITHOUT_PAGE.get(resource)} in ${namespace}</p>
      </div>
      <div>
        <${CauseBadge} cause=${cause} />
        ${!RELATED_KINDS.has(resource) && html`<p class="hint">${summary}</p>`}
      </div>
      <div class="cause">
        <${Cause} namespace=${namespace} cause=${cause} logLines=${LOG_LINES} />
        ${chains.length > 0 && html`<${Chain} namespace=${namespace} links=${chains[0]} />`}
      </div>
    </li>
  `;
  return html`
    <ul class="findings">
      ${entries.slice(page * PAGE_SIZE, (page + 1) * PAGE_SIZE).map(row)}
    </ul>
    ${pages > 1 && html`<${Pager} label="findings" page=${page} pages=${pages} onPage=${setPage} />`}
  `;
}

function Starting({ entries }) {
  const others = entries.length - MAX_NAMED_STARTING;
  const link = ({ namespace, resource, name }, index) =>
    html`${index > 0 && ", "}<a href=${entryHref(namespace, resource, name)}>${namespace}/${printable(name)}</a>`;
  return html`<p class="table-note starting">
    Starting: ${entries.slice(0, MAX_NAMED_STARTING).map(link)}${others > 0 && ` and ${number(others)} more`}
  </p>`;
}
