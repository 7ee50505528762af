// What differs between the kinds of workload: their paths, their health, and their pods.

import { path } from "../api.js";
import { number, printable } from "../format.js";
import { needsAttention, problemStatus } from "../severity.js";

/** The kinds of workload, by resource. `revisions` is the resource that holds earlier pod templates. */
export const WORKLOAD_KINDS = new Map([
  ["deployments", { kind: "Deployment", group: "apps", scalable: true, revisions: "replicasets" }],
  ["statefulsets", { kind: "StatefulSet", group: "apps", scalable: true, revisions: "controllerrevisions" }],
  ["daemonsets", { kind: "DaemonSet", group: "apps", revisions: "controllerrevisions" }],
  ["jobs", { kind: "Job", group: "batch" }],
  ["cronjobs", { kind: "CronJob", group: "batch" }],
]);

const gatewayKind = (kind) => ({ kind, group: "gateway.networking.k8s.io" });

/** The kinds that serve a workload, by resource. */
export const RELATED_KINDS = new Map([
  ["ingresses", { kind: "Ingress", group: "networking.k8s.io" }],
  ["gateways", gatewayKind("Gateway")],
  ["httproutes", gatewayKind("HTTPRoute")],
  ["grpcroutes", gatewayKind("GRPCRoute")],
  ["tlsroutes", gatewayKind("TLSRoute")],
  ["services", { kind: "Service", group: "" }],
  ["persistentvolumeclaims", { kind: "PersistentVolumeClaim", group: "" }],
  ["horizontalpodautoscalers", { kind: "HorizontalPodAutoscaler", group: "autoscaling", version: "v2" }],
]);

/** All kinds that have a page, by resource. */
export const KINDS = new Map([["pods", { kind: "Pod", group: "" }], ...WORKLOAD_KINDS, ...RELATED_KINDS]);

/** Returns the resource of a kind that has a page, or `undefined`. */
export function resourceOfKind(kind) {
  return [...KINDS].find(([, one]) => one.kind === kind)?.[0];
}

/** Returns the path of a collection. The core group is the empty string. */
export function collectionPath(group, namespace, resource) {
  const version = KINDS.get(resource)?.version ?? "v1";
  return (group ? `/apis/${group}` : "/api") + path`/${version}/namespaces/${namespace}/${resource}`;
}

/** Returns whether `owner` controls `object`. */
export function isControlledBy(object, owner) {
  return object.metadata.ownerReferences?.some(({ uid, controller }) => controller && uid === owner.metadata.uid);
}

/** Returns the pod template of a workload. */
export function podTemplate({ spec }) {
  return (spec.jobTemplate?.spec ?? spec).template;
}

/** Returns the images of a pod template, as one text. */
export function images(template) {
  return printable(template.spec.containers.map((container) => container.image).join(", "));
}

/** Formats a `LabelSelector` for a query. */
export function selectorText({ matchLabels = {}, matchExpressions = [] } = {}) {
  const requirement = ({ key, operator, values }) => {
    if (operator === "Exists") return key;
    return operator === "DoesNotExist" ? `!${key}` : `${key} ${operator.toLowerCase()} (${values.join(",")})`;
  };
  const labels = Object.entries(matchLabels).map(([key, value]) => `${key}=${value}`);
  return [...labels, ...matchExpressions.map(requirement)].join(",");
}

/**
 * Summarizes a workload. For a Job, `ready` counts completions. A CronJob has no counts. `cause` is that of its
 * diagnosis, if any.
 *
 * @returns {{tone: string, text: string, detail: string, desired?: number, ready?: number, updated?: number}}
 */
export function workloadStatus(resource, object, cause) {
  const summarize = { jobs: jobStatus, cronjobs: cronJobStatus }[resource] ?? rolloutStatus;
  const summary = summarize({ status: {}, ...object }, resource);
  if (needsAttention(cause)) return { ...summary, ...problemStatus(cause) };
  return object.metadata.deletionTimestamp ? { ...summary, tone: "warn", text: "Terminating" } : summary;
}

/** Upstream: `kubectl rollout status`. */
function rolloutStatus({ metadata, spec, status }, resource) {
  const counts =
    resource === "daemonsets"
      ? [
          status.desiredNumberScheduled,
          status.currentNumberScheduled,
          status.updatedNumberScheduled,
          status.numberReady,
          status.numberAvailable,
        ]
      : [spec.replicas ?? 1, status.replicas, status.updatedReplicas, status.readyReplicas, status.availableReplicas];
  const [desired, existing, updated, ready, available] = counts.map((count) => count ?? 0);
  const result = (tone, text, detail) => ({ tone, text, detail, desired, ready, updated });
  const condition = (type) => status.conditions?.find((one) => one.type === type);
  const toUpdate =
    spec.updateStrategy?.type === "OnDelete" ? 0 : desired - (spec.updateStrategy?.rollingUpdate?.partition ?? 0);
  const availability = `${number(available)} of ${number(desired)} pods are available`;

  if (spec.paused) return result("neutral", "Paused", `The rollout is paused; ${availability}`);
  if (metadata.generation > (status.observedGeneration ?? 0)) {
    return result("info", "Progressing", "The controller has not yet seen the latest change");
  }
  if (condition("ReplicaFailure")?.status === "True")
    return result("bad", "Failing", condition("ReplicaFailure").message);
  if (condition("Progressing")?.reason === "ProgressDeadlineExceeded") {
    return result("bad", "Stalled", `The rollout exceeded its progress deadline; ${availability}`);
  }
  if (updated < toUpdate) {
    return result("info", "Progressing", `${number(updated)} of ${number(toUpdate)} pods have been updated`);
  }
  if (existing > desired) return result("info", "Progressing", "Old pods are waiting to be terminated");
  if (desired === 0) return result("neutral", "No pods", "No pods are wanted");
  if (available === 0) return result("bad", "Unavailable", availability);
  return available < desired ? result("warn", "Degraded", availability) : result("ok", "Available", availability);
}

function jobStatus({ spec, status }) {
  const { active = 0, succeeded = 0, failed = 0 } = status;
  const counts = { desired: spec.completions ?? 1, ready: succeeded };
  const detail = `Pods: ${number(active)} active, ${number(succeeded)} succeeded, ${number(failed)} failed`;
  const condition = (type) => status.conditions?.find((one) => one.type === type && one.status === "True");
  if (condition("Failed"))
    return { ...counts, tone: "bad", text: "Failed", detail: condition("Failed").message ?? detail };
  if (condition("Complete")) return { ...counts, tone: "ok", text: "Complete", detail };
  if (spec.suspend) return { ...counts, tone: "neutral", text: "Suspended", detail };
  return { ...counts, tone: "info", text: "Running", detail };
}

function cronJobStatus({ spec, status }) {
  if (spec.suspend) return { tone: "neutral", text: "Suspended", detail: "No further Jobs are created" };
  if (status.active?.length) return { tone: "info", text: "Running", detail: "A Job is running" };
  return { tone: "ok", text: "Scheduled", detail: "No Job is running now" };
}
