// The part of the Overview that says what is wrong. It shows the problems of the status, which include those of
// applications. Without a status, it shows the diagnosis of the applications that the user may see.

import { useClusterStatus } from "../cluster-status.js";
import { Card, Stat, placeholder } from "../components.js";
import { NONE, errorRate, number, plural, printable } from "../format.js";
import { needsAttention, problemStatus } from "../severity.js";
import { html } from "../view.js";
import { DiagnosisAge, Evidence, useDiagnosis } from "./diagnosis.js";
import { ProblemList, problemKey } from "./problem.js";

const LOG_LINES = 5;

function fromStatus({ verdict, problems, notices, omittedProblems }) {
  const listed = [...problems, ...notices];
  return {
    title: printable(verdict),
    scope: "Masters, nodes and the applications of all namespaces.",
    tone: problemStatus(listed[0]).tone,
    count: problems.length + omittedProblems,
    listed,
    omitted: omittedProblems,
  };
}

function fromDiagnosis({ items, omitted, workloads, complete }) {
  const listed = items.map(({ cause }) => cause);
  const count = listed.filter(needsAttention).length;
  const seesNothing = listed.length === 0 && workloads === 0 && !complete;
  return {
    title: seesNothing ? "There are no workloads that you may see" : `Applications have ${plural(count, "problem")}`,
    scope: complete ? "In all namespaces." : "Only what you may see is included.",
    tone: seesNothing ? "neutral" : problemStatus(listed[0]).tone,
    count,
    listed,
    omitted,
  };
}

/** The verdict and the problems, which arrive with the most severe first. */
export function Health({ mayReadStatus }) {
  const status = useClusterStatus();
  const diagnosis = useDiagnosis();
  const usesStatus = mayReadStatus && !status.error;
  const source = usesStatus ? status : diagnosis;
  if (!source.data) return html`<${Card} title="Problems">${placeholder(source)}<//>`;

  const { title, scope, tone, count, listed, omitted } = (usesStatus ? fromStatus : fromDiagnosis)(source.data);
  // After a reconnection, the shell keeps the previous status, but marks it as unconfirmed.
  const stale = source.stale || (usesStatus && count === 0 && !status.data.writeCommitted);
  const causes = new Map(diagnosis.data?.items.map(({ cause }) => [problemKey(cause), cause]));
  const evidence = (problem) => {
    const cause = causes.get(problemKey(problem));
    return needsAttention(cause) && html`<${Evidence} cause=${cause} logLines=${LOG_LINES} />`;
  };
  return html`
    <section class="card" data-testid="problems">
      <div class="headline tone-${stale ? "neutral" : tone}">
        <div class="survival">
          <div class="survival-figure" aria-hidden="true">${stale ? NONE : count}</div>
          <div>
            <h2 aria-live="polite" data-testid="verdict">${stale ? "The current state is not known" : title}</h2>
            <p class="muted">${scope}</p>
          </div>
        </div>
        <div class="stats">
          <${Stat} label="Workloads" value=${number(diagnosis.data?.workloads)} />
          ${diagnosis.data && html`<${RequestStats} traffic=${diagnosis.data.traffic} />`}
        </div>
      </div>
      <${DiagnosisAge} data=${diagnosis.data} />
      <${ProblemList} problems=${listed} evidence=${evidence} />
      ${omitted > 0 && html`<p class="table-note">${number(omitted)} more are not listed. See Nodes and Workloads.</p>`}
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
