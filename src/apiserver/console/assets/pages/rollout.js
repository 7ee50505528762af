// The requests behind Scale, Restart and Roll back. They are those of kubectl, with preconditions, so that an action
// fails if the workload is no longer what the user confirmed.

import { JSON_PATCH, STRATEGIC_MERGE_PATCH, patch, request } from "../api.js";
import { isControlledBy } from "./workload-kinds.js";

const REVISION = "deployment.kubernetes.io/revision";
const CHANGE_CAUSE = "kubernetes.io/change-cause";
const MAX_SCALE_ATTEMPTS = 5;

/** Annotations that belong to the Deployment itself, and are not copied from a ReplicaSet. */
const DEPLOYMENT_ANNOTATIONS = [
  "kubectl.kubernetes.io/last-applied-configuration",
  REVISION,
  "deployment.kubernetes.io/revision-history",
  "deployment.kubernetes.io/desired-replicas",
  "deployment.kubernetes.io/max-replicas",
  "deprecated.deployment.rollback.to",
];

function changedMeanwhile() {
  return new Error("The workload has changed since this dialog was opened. Cancel, and look at it again.");
}

/** Sets the replicas of the workload at `url`, which the user saw as `seen`. Upstream: `scale --current-replicas`. */
export async function scale(url, seen, replicas) {
  for (let attempt = 1; ; attempt++) {
    const current = await request(`${url}/scale`);
    const unchanged =
      current.metadata.uid === seen.metadata.uid && (current.spec?.replicas ?? 0) === seen.spec.replicas;
    if (!unchanged) throw changedMeanwhile();
    try {
      const body = { ...current, spec: { replicas } };
      return await request(`${url}/scale?fieldManager=hactl-console`, { method: "PUT", body });
    } catch (error) {
      // A write of the status causes a conflict too.
      if (error.code !== 409 || attempt === MAX_SCALE_ATTEMPTS) throw error;
    }
  }
}

/** Replaces all pods of a workload. Upstream: `kubectl rollout restart`. */
export function restart(url, seen) {
  const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString().replace(/\.\d+Z$/, "Z") };
  const body = { metadata: { uid: seen.metadata.uid }, spec: { template: { metadata: { annotations } } } };
  return patch(url, body, STRATEGIC_MERGE_PATCH);
}

/**
 * Returns the revisions of a workload from the ReplicaSets or ControllerRevisions that it controls, newest first.
 *
 * @returns {{number: number, template: object, cause?: string, source: object}[]}
 */
export function revisionsOf(workload, candidates) {
  return candidates
    .filter((source) => isControlledBy(source, workload))
    .map((source) => {
      const template = structuredClone((source.data ?? source).spec?.template);
      delete template?.$patch;
      delete template?.metadata?.labels?.["pod-template-hash"];
      const annotations = source.metadata.annotations ?? {};
      return {
        number: Number(source.revision ?? annotations[REVISION]),
        template,
        cause: annotations[CHANGE_CAUSE],
        source,
      };
    })
    .filter(({ number, template }) => number > 0 && template?.spec?.containers)
    .sort((a, b) => b.number - a.number);
}

/** Restores a revision. Returns `false` if the workload already has its template. Upstream: `kubectl rollout undo`. */
export async function rollBack(url, seen, { template, source }) {
  const current = await request(url);
  if (current.metadata.uid !== seen.metadata.uid || !equal(current.spec.template, seen.spec.template)) {
    throw changedMeanwhile();
  }
  if (equal(current.spec.template, template)) return false;
  const belongsToWorkload = ([key]) =>
    DEPLOYMENT_ANNOTATIONS.includes(key) ||
    key.startsWith("hactl.io/") ||
    ("revision" in source && key !== CHANGE_CAUSE);
  const annotations = Object.fromEntries([
    ...Object.entries(current.metadata.annotations ?? {}).filter(belongsToWorkload),
    ...Object.entries(source.metadata.annotations ?? {}).filter((entry) => !belongsToWorkload(entry)),
  ]);
  const operations = [
    { op: "test", path: "/metadata/uid", value: current.metadata.uid },
    { op: "test", path: "/metadata/generation", value: current.metadata.generation },
    { op: "replace", path: "/spec/template", value: template },
    { op: "add", path: "/metadata/annotations", value: annotations },
  ];
  await patch(url, operations, JSON_PATCH);
  return true;
}

/** Compares JSON values, whatever the order of their keys. */
function equal(a, b) {
  if (!a || !b || typeof a !== "object" || typeof b !== "object") return a === b;
  return Object.keys(a).length === Object.keys(b).length && Object.keys(a).every((key) => equal(a[key], b[key]));
}
