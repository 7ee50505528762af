// Shows the masters' diagnosis of an object: its cause, the end of the log that explains it, and the way of requests.

import { useAccess } from "../access.js";
import { path, withQuery } from "../api.js";
import { Badge, Card, Icon, Notice } from "../components.js";
import { duration, printable, sentence } from "../format.js";
import { useFetch } from "../live.js";
import { workloadHref } from "../router.js";
import { needsAttention, problemStatus } from "../severity.js";
import { html } from "../view.js";
import { printableLine } from "./log-stream.js";
import { Problem } from "./problem.js";

const INTERVAL_MS = 2500;
const STALE_SECONDS = 10;
const LOG_INTERVAL_MS = 15_000;
const MAX_LOG_BYTES = 65_536;
const MAX_LINE_CHARS = 400;
const LOG_LINES = 20;

const LINK_LABELS = { Secret: "TLS Secret", Port: "Target port" };

/** Polls `/hactl/v1/applications`. `filter` may have a `namespace`, a `resource` and a `name`. */
export function useDiagnosis(filter = {}) {
  return useFetch(withQuery("/hactl/v1/applications", filter), { intervalMs: INTERVAL_MS });
}

/** Shows the age of the `data` of `useDiagnosis`. Renders nothing while it is recent. */
export function DiagnosisAge({ data }) {
  if ((data?.ageSeconds ?? 0) < STALE_SECONDS) return null;
  return html`<${Notice} tone="warn">The applications were last checked ${duration(data.ageSeconds)} ago.<//>`;
}

/** The code of a cause, which is `null` for an object that works. */
export function CauseBadge({ cause }) {
  const { tone, text } = problemStatus(cause);
  return html`<${Badge} tone=${tone}>${text}<//>`;
}

/** Up to `logLines` lines of the log that explains a cause, and a link to its pod. */
export function Evidence({ cause: { subject, pod, log }, logLines }) {
  if (!pod) return null;
  const { namespace } = subject;
  return html`
    ${log && html`<${LogTail} key=${log.restarts} ...${{ namespace, pod, log, logLines }} />`}
    ${subject.kind !== "Pod" && html`<p><a href=${workloadHref(namespace, "pods", pod)} title=${pod}>Open pod</a></p>`}
  `;
}

/** The browser reads the log itself, so that the request is authorized and audited. */
function LogTail({ namespace, pod, log: { container, previous }, logLines }) {
  const allowed = useAccess({ verb: "get", resource: "pods", subresource: "log", namespace });
  const query = { container, previous, tailLines: logLines, limitBytes: MAX_LOG_BYTES };
  const url = withQuery(path`/api/v1/namespaces/${namespace}/pods/${pod}/log`, query);
  const { data, error } = useFetch(allowed ? url : null, { text: true, intervalMs: LOG_INTERVAL_MS });
  if (error) return html`<p class="muted">The log is not available: ${sentence(error.message)}</p>`;
  if (!data) return null;

  const line = (text) => printableLine(text.slice(0, MAX_LINE_CHARS)) + (text.length > MAX_LINE_CHARS ? "…" : "");
  const lines = data.trimEnd().split(/\r?\n/);
  return html`<div class="log wrap log-tail" role="group" aria-label="Last log lines of ${container}">
    ${lines.map((text) => html`<div>${line(text)}</div>`)}
  </div>`;
}

/** Explains the entry of a page's own object. Renders nothing if it needs no attention. */
export function CauseCard({ entry }) {
  if (!needsAttention(entry?.cause)) return null;
  return html`
    <${Card} title="What is wrong" class="cause-card tone-${problemStatus(entry.cause).tone}" data-testid="cause">
      <${Problem} problem=${entry.cause}><${Evidence} cause=${entry.cause} logLines=${LOG_LINES} /><//>
    <//>
  `;
}

/** The way of a request, with the links marked at which it ends. */
export function Chain({ namespace, links }) {
  const step = ({ kind, text, cause }) => {
    const { tone, text: status } = problemStatus(cause);
    const hasPage = kind === "Service" && cause?.code !== "MissingService";
    const target = hasPage && workloadHref(namespace, "services", text.split(":")[0]);
    return html`
      <li class="tone-${tone}" data-broken=${needsAttention(cause) ? kind : undefined}>
        <div>
          <${Icon} tone=${tone} />
          <span class="muted">${LINK_LABELS[kind] ?? kind}</span>
          ${target ? html`<a href=${target}>${printable(text)}</a>` : html`<span>${printable(text)}</span>`}
          <span class="visually-hidden">${status}</span>
        </div>
      </li>
    `;
  };
  return html`<ol class="chain" aria-label="The way of a request">
    ${links.map(step)}
  </ol>`;
}
