// Shows a `WhatIfReport`: the verdict, sites, quorum, Services, lost claims, notes, and the pods by outcome.

import { Badge, Card, Icon, Table } from "../../components.js";
import { NONE, clock, duration, number, plural, printable, sentence } from "../../format.js";
import { href } from "../../router.js";
import { html, useMemo } from "../../view.js";
import { PodLink } from "../nodes/pod-link.js";
import { Subject } from "../problem.js";
import { affectedSites, describeQuorum, lostClaims, outcomesOf, verdictOf } from "./verdict.js";

const ROWS_PER_PAGE = 10;

/** Shows the response of `/hactl/v1/what-if`, which has just arrived. */
export function Report({ report }) {
  const time = useMemo(() => Date.now(), [report]);
  const { tone, headline, details } = verdictOf(report);
  const failed = report.failedNodes.length;
  return html`
    <section class="what-if-verdict tone-${tone}" role="status" data-testid="what-if-verdict">
      <${Icon} tone=${tone} />
      <div>
        <h2>${headline}</h2>
        <ul>
          ${failed > 1 && html`<li>${number(failed)} nodes would fail.</li>`}
          ${details.map((detail) => html`<li>${detail}</li>`)}
        </ul>
      </div>
    </section>
    ${affectedSites(report) > 0 && html`<${Sites} sites=${report.sites} count=${affectedSites(report)} />`}
    <div class="columns">
      <${Quorum} quorum=${report.quorum} />
      <${Services} services=${report.services} />
    </div>
    ${lostClaims(report) > 0 && html`<${Claims} claims=${report.claims} count=${lostClaims(report)} />`}
    ${
      report.notes.length > 0 &&
      html`<${Card} title="Notes">
        <ul class="what-if-notes">
          ${report.notes.map((note) => html`<li>${sentence(note)}</li>`)}
        </ul>
      <//>`
    }
    ${outcomesOf(report).map((outcome) => html`<${Pods} key=${outcome.id} outcome=${outcome} report=${report} />`)}
    <p class="hint">Simulated at ${clock(time)} on revision ${report.revision}.</p>
  `;
}

function Quorum({ quorum }) {
  const tone = !quorum.holds ? "bad" : quorum.failuresTolerated > 0 ? "ok" : "warn";
  const badge = html`<${Badge} tone=${tone}>${quorum.holds ? "Quorum holds" : "Quorum is lost"}<//>`;
  const voter = (_, index) => html`<${Icon} tone=${index < quorum.remaining ? "ok" : "bad"} />`;
  return html`
    <${Card} title="Control plane" actions=${badge} data-testid="what-if-quorum" data-holds=${String(quorum.holds)}>
      <div class="what-if-voters">${Array.from({ length: quorum.voters }, voter)}</div>
      <p>${printable(describeQuorum(quorum).join(" "))}</p>
    <//>
  `;
}

function hostsOf(site) {
  return printable(site.hosts.join(", "));
}

function siteOutcome({ recovers, partial }) {
  const text = `${recovers ? "Interrupted" : "Stays down"}${partial ? " in part" : ""}`;
  return html`<${Badge} tone=${recovers ? "warn" : "bad"}>${text}<//>`;
}

const SITE_COLUMNS = [
  { title: "Site", class: "wrap", cell: hostsOf },
  { title: "Defined by", class: "wrap", cell: ({ subject }) => html`<${Subject} ...${subject} />` },
  { title: "Services", class: "wrap optional", cell: ({ services }) => services.join(", ") },
  { title: "Afterwards", cell: siteOutcome },
];

function Sites({ sites, count }) {
  const listed = sites.length < count && html`<span class="muted">${number(sites.length)} listed of</span>`;
  const badge = html`${listed}<${Badge}>${plural(count, "site")}<//>`;
  const describe = (site) => `${hostsOf(site)} ${site.subject.kind} ${qualifiedName(site.subject)}`;
  return html`
    <${Card} title="Affected sites" actions=${badge} flush>
      <${Table}
        label="affected sites"
        columns=${SITE_COLUMNS}
        rows=${sites}
        rowKey=${describe}
        rowProps=${(site) => ({ "data-site": hostsOf(site) })}
        filterText=${describe}
        pageSize=${ROWS_PER_PAGE}
        empty="You may not list their Ingresses or routes."
      />
    <//>
  `;
}

function qualifiedName({ namespace, name }) {
  return `${namespace}/${name}`;
}

const SERVICE_COLUMNS = [
  {
    title: "Service",
    class: "wrap",
    cell: ({ namespace, name }) => html`<span class="muted">${namespace}/</span>${name}`,
  },
  { title: "Endpoints now", class: "numeric optional", cell: (service) => number(service.endpoints) },
  {
    title: "Afterwards",
    cell: ({ recovers }) =>
      html`<${Badge} tone=${recovers ? "warn" : "bad"}>${recovers ? "Recovers" : "Stays down"}<//>`,
  },
];

function Services({ services }) {
  return html`
    <${Card} title="Services without endpoints" flush>
      <${Table}
        label="Services without endpoints"
        columns=${SERVICE_COLUMNS}
        rows=${services}
        rowKey=${qualifiedName}
        rowProps=${(service) => ({ "data-testid": "what-if-service", "data-service": qualifiedName(service) })}
        filterText=${qualifiedName}
        pageSize=${ROWS_PER_PAGE}
        empty="No Service would lose all of its endpoints."
      />
    <//>
  `;
}

function nodeLink(name) {
  return html`<a href=${href("nodes", name)}>${name}</a>`;
}

const CLAIM_COLUMNS = [
  { ...SERVICE_COLUMNS[0], title: "Claim" },
  { title: "Node", class: "wrap", cell: (claim) => nodeLink(claim.node) },
  { title: "Capacity", class: "numeric optional", cell: (claim) => claim.capacity ?? NONE },
  { title: "Volume", class: "wrap optional", cell: (claim) => claim.volume },
];

function Claims({ claims, count }) {
  const listed = claims.length < count && html`<span class="muted">${number(claims.length)} listed of</span>`;
  const badge = html`${listed}<${Badge} tone="bad">${plural(count, "claim")}<//>`;
  return html`
    <${Card} title="Claims whose data would be lost" actions=${badge} flush>
      <${Table}
        label="claims whose data would be lost"
        columns=${CLAIM_COLUMNS}
        rows=${claims}
        rowKey=${qualifiedName}
        rowProps=${(claim) => ({ "data-claim": qualifiedName(claim) })}
        filterText=${qualifiedName}
        pageSize=${ROWS_PER_PAGE}
        empty="You may not list the claims of all namespaces."
      />
    <//>
  `;
}

function prediction({ to, afterSeconds, reason }) {
  const move = to && html`<p>To ${nodeLink(to)}${afterSeconds != null && ` after ${duration(afterSeconds)}`}</p>`;
  return html`${move}${sentence(reason)}`;
}

const POD_COLUMNS = [
  {
    title: "Pod",
    class: "wrap",
    cell: ({ namespace, name }) => html`<${PodLink} namespace=${namespace} name=${name} />`,
  },
  { title: "Owner", class: "wrap optional", cell: (pod) => printable(pod.owner) || NONE },
  { title: "Node", class: "wrap optional", cell: (pod) => nodeLink(pod.node) },
  { title: "Prediction", class: "wrap", cell: prediction },
];

function podAttributes(pod) {
  const { outcome, to } = pod;
  return { "data-testid": "what-if-pod", "data-pod": qualifiedName(pod), "data-outcome": outcome, "data-to": to ?? "" };
}

function Pods({ outcome: { id, count, tone, title }, report }) {
  const pods = useMemo(() => report.pods.filter((pod) => pod.outcome === id), [report, id]);
  const listed = pods.length < count && html`<span class="muted">${number(pods.length)} listed of</span>`;
  const badge = html`${listed}<${Badge} tone=${tone}>${plural(count, "pod")}<//>`;
  return html`
    <${Card} title=${title} actions=${badge} class="what-if-pods" flush>
      <${Table}
        label="pods: ${title}"
        columns=${POD_COLUMNS}
        rows=${pods}
        rowKey=${qualifiedName}
        rowProps=${podAttributes}
        filterText=${(pod) => `${qualifiedName(pod)} ${pod.owner} ${pod.node} ${pod.to ?? ""}`}
        empty="The report is full with worse outcomes, and only counts these pods."
      />
    <//>
  `;
}
