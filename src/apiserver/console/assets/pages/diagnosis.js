// Shows the masters' diagnosis of an object: its cause, the end of the log that explains it, and the way of requests.

import { useAccess } from "../access.js";
import { path, withQuery } from "../api.js";
import { Badge, Card, Icon, Notice } from "../components.js";
import { capitalize, duration, printable, sentence } from "../format.js";
import { useFetch } from "../live.js";
import { workloadHref } from "../router.js";
import { html } from "../view.js";
import { printableLine } from "./log-stream.js";

const INTERVAL_MS = 2500;
const STALE_SECONDS = 10;
const LOG_INTERVAL_MS = 15_000;
const MAX_LOG_BYTES = 65_536;
const MAX_LINE_CHARS = 400;
const LOG_LINES = 20;

const TONES = { Failing: "bad", Warning: "warn", Waiting: "info" };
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

/** Returns the `tone` and the `text` of a badge for a cause, which is `null` for an object that works. */
export function causeStatus(cause) {
  if (!cause) return { tone: "ok", text: "OK" };
  const text = capitalize(cause.reason.replace(/\B[A-Z]/g, " $&").toLowerCase());
  return { tone: TONES[cause.severity] ?? "warn", text };
}

/** Returns whether a cause is more than an ordinary start. */
export function needsAttention(cause) {
  return Boolean(cause) && cause.severity !== "Waiting";
}

/** The category of a cause. */
export function CauseBadge({ cause }) {
  const { tone, text } = causeStatus(cause);
  return html`<${Badge} tone=${tone}>${text}<//>`;
}

/** The message of a cause, with a link to its pod and up to `logLines` lines of the log. */
export function Cause({ namespace, cause: { message, pod, log }, logLines }) {
  return html`
    <p>
      ${sentence(message)}${" "}
      ${pod && html`<a class="pod-link" href=${workloadHref(namespace, "pods", pod)} title=${pod}>Open pod</a>`}
    </p>
    ${log && logLines > 0 && html`<${LogTail} key=${log.restarts} ...${{ namespace, pod, log, logLines }} />`}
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
    <${Card} title="What is wrong" class="cause-card tone-${causeStatus(entry.cause).tone}" data-testid="cause">
      <div class="cause"><${Cause} namespace=${entry.namespace} cause=${entry.cause} logLines=${LOG_LINES} /></div>
    <//>
  `;
}

/** The way of a request, with the links marked at which it ends. */
export function Chain({ namespace, links }) {
  const step = ({ kind, text, cause }) => {
    const { tone, text: status } = causeStatus(cause);
    const hasPage = kind === "Service" && cause?.reason !== "MissingService";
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
