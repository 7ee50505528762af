// The page of one Deployment, StatefulSet, DaemonSet, Job or CronJob.

import { Age, Badge, Card, Empty, Facts, Meter, PageHeader, Table, placeholder } from "../components.js";
import { NONE, number, printable, sentence } from "../format.js";
import { useObject } from "../live.js";
import { href } from "../router.js";
import { html, useMemo } from "../view.js";
import { CauseCard, useDiagnosis } from "./diagnosis.js";
import { EventsCard } from "./events.js";
import { revisionsOf } from "./rollout.js";
import { PodTrafficCard } from "./traffic.js";
import { WorkloadActions } from "./workload-actions.js";
import {
  WORKLOAD_KINDS,
  collectionPath,
  images,
  isControlledBy,
  podTemplate,
  selectorText,
  workloadStatus,
} from "./workload-kinds.js";
import { PodsCard, WorkloadTable, useAllowedList } from "./workload-tables.js";
import { YamlButton } from "./yaml.js";

/** The page at `#/workloads/NAMESPACE/RESOURCE/NAME`, for a resource of `WORKLOAD_KINDS`. */
export function WorkloadPage({ namespace, resource, name }) {
  const { kind, group, revisions: revisionResource } = WORKLOAD_KINDS.get(resource);
  const result = useObject(collectionPath(group, namespace, resource), name);
  const workload = result.object;
  const labelSelector = selectorText(workload?.spec.selector);
  const history = useAllowedList("apps", namespace, workload && revisionResource, { labelSelector });
  const revisions = useMemo(
    () => (workload && !history.loading && !history.error ? revisionsOf(workload, history.items) : null),
    [workload, history.items],
  );
  const entry = useDiagnosis({ namespace, resource, name }).data?.items[0];
  const crumbs = [{ label: `Workloads in ${namespace}`, href: href("workloads", namespace) }];
  if (!workload) {
    return html`
      <${PageHeader} title=${name} crumbs=${crumbs} />
      <${Card}
        >${placeholder(result) ?? html`<${Empty} title="Not found">This ${kind} does not exist, or was deleted.<//>`}<//
      >
    `;
  }

  const status = workloadStatus(resource, workload, entry?.cause);
  return html`
    <${PageHeader} title=${name} crumbs=${crumbs} badge=${html`<${Badge} tone=${status.tone}>${status.text}<//>`}>
      <${WorkloadActions} resource=${resource} workload=${workload} revisions=${revisions} />
      <${YamlButton} namespace=${namespace} resource=${resource} name=${name} />
    <//>
    <${CauseCard} entry=${entry} />
    <${Summary} kind=${kind} workload=${workload} status=${status} labelSelector=${labelSelector} />
    ${
      resource === "cronjobs"
        ? html`<${JobsCard} cronJob=${workload} />`
        : html`
            <${PodsCard} namespace=${namespace} labelSelector=${labelSelector} />
            <${PodTrafficCard} namespace=${namespace} labelSelector=${labelSelector} />
          `
    }
    ${revisions && html`<${RevisionsCard} revisions=${revisions} />`}
    <${EventsCard} namespace=${namespace} fieldSelector="involvedObject.uid=${workload.metadata.uid}" />
  `;
}

function Summary({ kind, workload, status, labelSelector }) {
  const { metadata, spec } = workload;
  const strategy = (spec.strategy ?? spec.updateStrategy)?.type;
  const progress = (label, count) =>
    count != null && [
      label,
      html`<${Meter}
        label=${label}
        value=${count}
        max=${status.desired}
        tone=${count >= status.desired ? "ok" : "info"}
        text="${number(count)} / ${number(status.desired)}"
      />`,
    ];
  const ago = (label, time) => time && [label, html`<${Age} time=${time} suffix=" ago" />`];
  const facts = [
    progress(kind === "Job" ? "Completions" : "Ready", status.ready),
    progress("Up to date", status.updated),
    strategy && ["Strategy", strategy],
    spec.schedule && ["Schedule", printable(`${spec.schedule} ${spec.timeZone ?? ""}`)],
    ago("Last scheduled", workload.status?.lastScheduleTime),
    ago("Last success", workload.status?.lastSuccessfulTime),
    ago("Created", metadata.creationTimestamp),
    ["Images", images(podTemplate(workload))],
    labelSelector && ["Selector", labelSelector],
  ];
  return html`
    <${Card} title=${kind} actions=${html`<span class="muted" role="status">${sentence(status.detail)}</span>`}>
      <${Facts} items=${facts} />
    <//>
  `;
}

function JobsCard({ cronJob }) {
  const jobs = useAllowedList("batch", cronJob.metadata.namespace, "jobs");
  if (!jobs.allowed) return null;
  const rows = jobs.items.filter((job) => isControlledBy(job, cronJob)).map((object) => ({ resource: "jobs", object }));
  const table = html`<${WorkloadTable}
    rows=${rows.reverse()}
    truncated=${jobs.truncated}
    empty="There are no Jobs."
  />`;
  return html`<${Card} title="Jobs" flush>${placeholder(jobs) ?? table}<//>`;
}

function RevisionsCard({ revisions }) {
  const columns = [
    {
      title: "Revision",
      cell: (revision) =>
        html`${revision.number} ${revision === revisions[0] && html`<${Badge} tone="info">Current<//>`}`,
    },
    { title: "Images", class: "wrap", cell: ({ template }) => images(template) },
    { title: "Change cause", class: "wrap optional muted", cell: ({ cause }) => printable(cause) || NONE },
    // Only a ReplicaSet counts its pods.
    revisions[0]?.source.spec && {
      title: "Ready",
      class: "numeric",
      cell: ({ source }) => `${number(source.status?.readyReplicas ?? 0)} / ${number(source.spec.replicas)}`,
    },
    {
      title: "Age",
      class: "numeric optional",
      cell: ({ source }) => html`<${Age} time=${source.metadata.creationTimestamp} />`,
    },
  ];
  return html`
    <${Card} title="Revisions" flush>
      <${Table}
        label="revisions"
        columns=${columns.filter(Boolean)}
        rows=${revisions}
        rowKey=${({ source }) => source.metadata.uid}
        pageSize=${5}
        empty="There are no revisions yet."
      />
    <//>
  `;
}
