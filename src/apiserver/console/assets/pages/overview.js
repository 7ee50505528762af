// The Overview: what is wrong, how many more failures the control plane survives, and what has happened.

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
import { Health } from "./health.js";

const HISTORY_INTERVAL_MS = 5000;

const TIMELINE_TYPES = {
  Election: { tone: "info", label: "Election" },
  NodeFailed: { tone: "bad", label: "Failure" },
  NodeRecovered: { tone: "ok", label: "Recovery" },
  Upgrade: { tone: "neutral", label: "Upgrade" },
};

/** The page at `#/`. A user who may not read the status sees only applications. */
export function OverviewPage({ mayReadStatus }) {
  const result = useClusterStatus();
  const { data: status, stale } = result;
  return html`
    <h1 class="visually-hidden">Overview</h1>
    <${Health} mayReadStatus=${mayReadStatus} />
    ${mayReadStatus && (placeholder(result) ?? html`<${Quorum} status=${status} stale=${stale} />`)}
    ${status && html`<${Masters} status=${status} /><${History} leader=${status.leader} />`}
  `;
}

/** Returns the figures of the quorum as a headline and its explanation. */
function describeQuorum(quorum, stale) {
  if (!quorum || stale) return ["Checking the masters…", "Waiting for their responses."];
  const { voters, reachable, required, failuresTolerated } = quorum;
  const count = `${reachable} of ${plural(voters, "voting master")} ${reachable === 1 ? "responds" : "respond"}`;
  const detail = `${count}; a quorum needs ${required}.`;
  if (failuresTolerated < 0) return [`The quorum lacks ${plural(-failuresTolerated, "master")}`, detail];
  if (failuresTolerated === 0) return ["The cluster survives no further master failure", detail];
  return [`The cluster survives ${plural(failuresTolerated, "more master failure")}`, detail];
}

function Quorum({ status, stale }) {
  const [title, detail] = describeQuorum(status.quorum, stale);
  const tolerated = status.quorum?.failuresTolerated;
  const nodes = status.complete === false ? null : status.nodeCounts;
  const notReady = nodes && nodes.total - nodes.ready;
  return html`
    <section class="card headline tone-neutral">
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
  const { saved, location, master, endpoint } = snapshots;
  const address = endpoint ? `${location} at ${endpoint}` : location;
  const place = location.startsWith("/") && master ? `On ${master}` : endpoint || location;
  return stat(
    html`<${Age} time=${saved * 1000} suffix=" ago" />`,
    html`<span class="truncate" title=${printable(address)}>${printable(place)}</span>`,
  );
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
    return html`
      <li key="${time} ${type} ${subject}">
        <${Icon} tone=${tone} />
        <span> <strong>${label}</strong> ${sentence(message)} </span>
        <${Age} time=${time} suffix=" ago" />
      </li>
    `;
  };
  return html`<ol class="messages timeline" tabindex="0" aria-label="Timeline, newest first">
    ${entries.toReversed().map(item)}
  </ol>`;
}
