// Shows problems as the masters report them. Every page uses these components.

import { Age, Badge } from "../components.js";
import { capitalize, printable, sentence } from "../format.js";
import { href, workloadHref } from "../router.js";
import { problemStatus } from "../severity.js";
import { Pager } from "../table.js";
import { html, useState } from "../view.js";
import { resourceOfKind } from "./workload-kinds.js";

/** Each problem may read a log. */
const PAGE_SIZE = 12;
/** The first word of a message, unless it is `hactl` or looks like a name or a path. */
const FIRST_WORD = /^(?!hactl )[a-z]+ /;

/** Returns a string that identifies the code and the subject of a problem. */
export function problemKey({ code, subject: { kind, namespace, name } }) {
  return `${code}/${kind}/${namespace}/${name}`;
}

/** One problem with its consequences. `children` follow the message. */
export function Problem({ problem, children }) {
  const { severity, code, subject, since, message, remedy, consequences } = problem;
  const consequence = (one) =>
    html`<li><${Problem} problem=${one.remedy === remedy ? { ...one, remedy: "" } : one} /></li>`;
  return html`
    <div class="problem" data-code=${code} data-severity=${severity} data-subject="${subject.kind}/${subject.name}">
      <p class="row">
        <${Badge} tone=${problemStatus(problem).tone}>${severity}<//>
        <strong>${code}</strong>
        <${Subject} ...${subject} />
        ${since > 0 && html`<span class="muted">for <${Age} time=${since * 1000} /></span>`}
      </p>
      <p>${sentence(message).replace(FIRST_WORD, capitalize)}</p>
      ${children} ${remedy && html`<p><span class="muted">Remedy:</span> ${withCommands(remedy)}</p>`}
      ${
        consequences.length > 0 &&
        html`<ul class="consequences" aria-label="Consequences">
          ${consequences.map(consequence)}
        </ul>`
      }
    </div>
  `;
}

/** Lists problems in the given order. The optional `evidence(problem)` returns what follows a message. */
export function ProblemList({ problems, evidence }) {
  const [wantedPage, setPage] = useState(0);
  if (problems.length === 0) return null;

  const pages = Math.ceil(problems.length / PAGE_SIZE);
  const page = Math.min(wantedPage, pages - 1);
  const row = (problem) =>
    html`<li key=${problemKey(problem)}><${Problem} problem=${problem}>${evidence?.(problem)}<//></li>`;
  return html`
    <ul class="problems">
      ${problems.slice(page * PAGE_SIZE, (page + 1) * PAGE_SIZE).map(row)}
    </ul>
    ${pages > 1 && html`<${Pager} label="problems" page=${page} pages=${pages} onPage=${setPage} />`}
  `;
}

/** Names an object, with a link to its page or else to that of its namespace. */
export function Subject({ kind, namespace, name }) {
  const target = subjectHref(kind, namespace, name);
  const label = target ? html`<a href=${target}>${printable(name)}</a>` : printable(name);
  return html`<span class="subject">${kind} ${label}${namespace && ` in ${printable(namespace)}`}</span>`;
}

function subjectHref(kind, namespace, name) {
  if (kind === "Node") return href("nodes", name);
  if (!namespace) return null;
  const resource = resourceOfKind(kind);
  return resource ? workloadHref(namespace, resource, name) : href("workloads", namespace);
}

/** Backticks enclose the commands of a remedy. A message is not formatted, because a tenant can write parts of it. */
function withCommands(remedy) {
  return sentence(remedy)
    .split("`")
    .map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));
}
