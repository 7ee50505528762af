// The Overview: which applications fail, how many more failures the control plane survives, and what has happened.

import { useClusterStatus } from "../cluster-status.js";
import { Age, Badge, Card, Empty, Icon, Stat, Table, placeholder } from "../components.js";
import {
  NONE,
  bytes,
  capitalize,
  dateTime,
  duration,
  latency,
  number,
  plural,
  printable,
  sentence,
} from "../format.js";
import { useFetch } from "../live.js";
import { Plot } from "../plot.js";
import { html, useEffect } from "../view.js";
import { Applications, applicationsVerdict } from "./applications.js";
import { useDiagnosis } from "./diagnosis.js";

const HISTORY_INTERVAL_MS = 5000;

const TIMELINE_TYPES = {
  Election: { tone: "info", label: "Election" },
  NodeFailed: { tone: "bad", label: "Node failed" },
  NodeRecovered: { tone: "ok", label: "Node recovered" },
  Upgrade: { tone: "neutral", label: "Upgrade" },
};

/** The page at `#/`. A user who may not read the status sees only applications. */
export function OverviewPage({ mayReadStatus }) {
  const result = useClusterStatus();
  const { data: status, stale } = result;
  // Without a leader, the status of pods is not updated.
  const polled = useDiagnosis();
  const diagnosis = { ...polled, stale: polled.stale || Boolean(status && !status.leader) };

  // Nothing at the top is green while an application fails, or while that is not known.
  const [tone] = applicationsVerdict(diagnosis);
  const shared = { status, stale, okTone: tone === "ok" || tone === "info" ? "ok" : "neutral" };
  const applications = html`<${Applications} key="applications" result=${diagnosis} />`;
  const controlPlane =
    mayReadStatus &&
    html`<div key="control-plane" class="stack">
      ${placeholder(result) ?? html`<${Headline} ...${shared} />`}
      ${status && status.complete !== false && html`<${Problems} ...${shared} diagnosed=${polled.data?.complete} />`}
    </div>`;
  // A problem of the cluster comes first, because it may be why applications fail.
  const hasProblems = status?.complete !== false && status?.problems.length > 0;
  return html`
    <h1 class="visually-hidden">Overview</h1>
    ${hasProblems ? [controlPlane, applications] : [applications, controlPlane]}
    ${status && html`<${Masters} status=${status} /><${History} leader=${status.leader} />`}
  `;
}

/** Returns the tone, the headline and its explanation. */
function verdict({ quorum, leader, problems }, stale) {
  if (!quorum || stale) return ["neutral", "Checking the masters…", "Waiting for their responses."];
  const { voters, reachable, required, failuresTolerated } = quorum;
  const count = `${reachable} of ${plural(voters, "voting master")} ${reachable === 1 ? "responds" : "respond"}`;
  const detail = `${count}; a quorum needs ${required}.`;
  if (failuresTolerated < 0) return ["bad", "The cluster has lost its quorum", detail];
  if (!leader) return ["warn", "The masters are electing a leader", detail];
  if (voters === 1) {
    return ["warn", "The cluster survives no master failure", "There is one voting master. Three survive one."];
  }
  if (failuresTolerated === 0) return ["warn", "The cluster survives no further master failure", detail];
  const tone = reachable < voters || problems.length > 0 ? "warn" : "ok";
  return [tone, `The cluster survives ${plural(failuresTolerated, "more master failure")}`, detail];
}

function Headline({ status, stale, okTone }) {
  const [tone, title, detail] = verdict(status, stale);
  const tolerated = status.quorum?.failuresTolerated;
  const nodes = status.complete === false ? null : status.nodeCounts;
  const notReady = nodes && nodes.total - nodes.ready;
  return html`
    <section class="card headline tone-${tone === "ok" ? okTone : tone}">
      <div class="survival">
        <div class="survival-figure" aria-hidden="true">
          <span data-testid="failures-tolerated">${tolerated >= 0 ? tolerated : NONE}</span>
        </div>
        <div>
          <h2 aria-live="polite">${title}</h2>
          <p class="muted">${detail}</p>
        </div>
      </div>
      <div class="stats">
        <${Stat}
          label="Nodes ready"
          value=${nodes ? `${number(nodes.ready)} of ${number(nodes.total)}` : NONE}
          detail=${notReady > 0 && html`<${Badge} tone="bad">${number(notReady)} not ready<//>`}
        />
        <${Stat}
          label="Term"
          value=${number(status.term)}
          detail=${status.leader ? `Led by ${status.leader}` : "No leader"}
        />
        <${Snapshot} snapshots=${status.automaticSnapshots} />
      </div>
    </section>
  `;
}

function Snapshot({ snapshots }) {
  const stat = (value, detail) => html`<${Stat} label="Last snapshot" value=${value} detail=${detail} />`;
  if (!snapshots) return stat(NONE);
  if (!snapshots.enabled) return stat("Off", "Not automatic");
  if (!snapshots.saved) return stat("None yet");
  const { saved, location, master } = snapshots;
  const place = location.startsWith("/") && master ? `On ${master}` : location;
  return stat(
    html`<${Age} time=${saved * 1000} suffix=" ago" />`,
    html`<span class="truncate" title=${printable(location)}>${printable(place)}</span>`,
  );
}

/** Shows a message of the status, in which backquotes enclose commands. */
function withCommands(text) {
  return sentence(text)
    .split("`")
    .map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));
}

function Problems({ status: { problems, notices, upgrade, workloads, writeCommitted }, stale, okTone, diagnosed }) {
  const rows = [
    ...problems.map((text) => ({ tone: "bad", label: "Problem", text })),
    ...notices.map((text) => ({ tone: "info", label: "Note", text })),
  ];
  // The server repeats the summary of an upgrade in a problem or a notice, depending on its phase.
  if (
    upgrade &&
    !/succeeded|dismissed/i.test(upgrade.phase) &&
    !rows.some(({ text }) => text.includes(upgrade.summary))
  ) {
    rows.push({ tone: "info", label: "Upgrade", text: upgrade.summary });
  }
  if (!diagnosed && workloads?.notReady > 0) {
    const { notReady, total, examples } = workloads;
    const names = examples.join(", ") + (notReady > examples.length ? " and more" : "");
    const text = `Workloads that lack Ready pods: ${number(notReady)} of ${number(total)} (${names})`;
    rows.push({ tone: "warn", label: "Workloads", text });
  }
  if (stale || (problems.length === 0 && !writeCommitted)) {
    rows.unshift({ tone: "warn", label: "Status", text: "The current status of the cluster is not confirmed" });
  } else if (problems.length === 0) {
    rows.unshift({ tone: okTone, label: "Status", text: "Nothing is wrong with the masters or the nodes" });
  }
  return html`
    <${Card} title=${problems.length > 0 && plural(problems.length, "problem")} flush data-testid="problems">
      <ul class="messages">
        ${rows.map(
          ({ tone, label, text }) =>
            html`<li>
              <${Icon} tone=${tone} />
              <span><span class="visually-hidden">${label}: </span>${withCommands(text)}</span>
            </li>`,
        )}
      </ul>
    <//>
  `;
}

function Role({ member, complete }) {
  if (complete && !member.reachable) return html`<${Badge} tone="bad">Unreachable<//>`;
  if (member.leader) return html`<${Badge} tone="info">Leader<//>`;
  if (!member.voter) return html`<${Badge} tone="neutral">Learner<//>`;
  if (!complete) return NONE;
  if (member.role === "follower") return html`<${Badge} tone="ok">Follower<//>`;
  // The leader is known sooner than the members' own reports, so during an election they can disagree.
  const role = member.role === "leader" ? "unknown" : printable(member.role);
  return html`<${Badge} tone="warn">${capitalize(role)}<//>`;
}

function Masters({ status }) {
  const complete = status.complete !== false;
  const reported = (title, cell, extra = "") => ({
    title,
    class: `numeric ${extra}`,
    cell: (member) => (complete && member.reachable ? cell(member) : NONE),
  });
  const micros = (value) => (value ? latency(value / 1000) : NONE);
  const certificate = ({ certificateExpires }) => {
    if (!certificateExpires) return NONE;
    const left = certificateExpires - status.time / 1000;
    if (left <= 0) return html`<${Badge} tone="bad">Expired<//>`;
    return html`<span title=${dateTime(certificateExpires * 1000)}>${duration(left)} left</span>`;
  };
  const columns = [
    { title: "Name", cell: (member) => html`<strong>${printable(member.name)}</strong>` },
    { title: "Role", cell: (member) => html`<${Role} member=${member} complete=${complete} />` },
    { title: "Address", class: "optional muted", cell: (member) => printable(member.api) || NONE },
    reported("Term", (member) => number(member.term)),
    reported("Lag", (member) => plural(member.lag, "entry", "entries")),
    reported("Round trip", (member) => micros(member.roundTripUs)),
    reported("Disk sync p50 / p99", ({ disk }) =>
      disk.syncs ? `${micros(disk.syncP50Us)} / ${micros(disk.syncP99Us)}` : NONE,
    ),
    reported("Disk free", (member) =>
      member.disk.full ? html`<${Badge} tone="bad">Full<//>` : bytes(member.diskFreeBytes),
    ),
    reported("Certificate", certificate),
    reported("Version", (member) => printable(member.version)),
  ];
  return html`
    <${Card} title="Masters" flush actions=${html`<span class="muted">As seen by ${status.servedBy}</span>`}>
      <${Table} label="masters" columns=${columns} rows=${status.members} rowKey=${(member) => member.name} />
    <//>
  `;
}

function History({ leader }) {
  const history = useFetch("/hactl/v1/history", { intervalMs: HISTORY_INTERVAL_MS });
  // Show an election in the timeline as soon as it is in the header.
  useEffect(() => void (history.loading || history.reload()), [leader]);
  return html`
    <div class="columns">
      <${Card} title="Writes">${placeholder(history) ?? html`<${WritePlots} samples=${history.data.samples} />`}<//>
      <${Card} title="Timeline" flush data-testid="timeline">
        ${placeholder(history) ?? html`<${Timeline} entries=${history.data.timeline} />`}
      <//>
    </div>
  `;
}

function WritePlots({ samples }) {
  if (samples.length < 2) return html`<${Empty}>This master is collecting its first samples.<//>`;
  const rate = [{ key: "writesPerSecond", label: "now" }];
  const latencies = [
    { key: "writeLatencyP50Ms", label: "p50" },
    { key: "writeLatencyP99Ms", label: "p99" },
  ];
  return html`
    <div class="stack">
      <${Plot} title="Writes per second" samples=${samples} series=${rate} format=${number} />
      <${Plot} title="Commit latency" samples=${samples} series=${latencies} format=${latency} />
    </div>
  `;
}

function Timeline({ entries }) {
  if (entries.length === 0) return html`<${Empty}>No election, node failure or upgrade since this master started.<//>`;
  const item = ({ time, type, subject, message }) => {
    const { tone, label } = TIMELINE_TYPES[type] ?? { tone: "neutral", label: type };
    // The label says already that the subject is a node.
    const text = type.startsWith("Node") ? message.replace(/^node /, "") : message;
    return html`
      <li key="${time} ${type} ${subject}">
        <${Icon} tone=${tone} />
        <span> <strong>${label}</strong> ${sentence(text)} </span>
        <${Age} time=${time} suffix=" ago" />
      </li>
    `;
  };
  return html`<ol class="messages timeline" tabindex="0" aria-label="Timeline, newest first">
    ${entries.toReversed().map(item)}
  </ol>`;
}
