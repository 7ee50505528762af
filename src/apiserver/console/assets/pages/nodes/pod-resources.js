// What a pod requests and uses, in millicores of `cpu` and bytes of `memory`.

import { parseQuantity } from "../../format.js";

/** Returns one resource of a Kubernetes `ResourceList`, or `null` if the list lacks it. */
export function amountOf(resourceList, resource) {
  const amount = parseQuantity(resourceList?.[resource]);
  // Rounding to nanocores keeps 0.007 * 1000 from being a little more than 7.
  return amount !== null && resource === "cpu" ? Math.round(amount * 1e9) / 1e6 : amount;
}

/** Returns whether a pod has ended, and so holds no resources. */
export function isFinished(pod) {
  return pod.status?.phase === "Succeeded" || pod.status?.phase === "Failed";
}

/** Returns how much of a resource the scheduler reserves for a pod's spec. Upstream: `PodRequests`. */
export function requestOf(pod, resource) {
  if (isFinished(pod)) return 0;
  const { containers, initContainers = [], resources, overhead } = pod.spec;
  const request = (container) => amountOf(container.resources?.requests, resource) ?? 0;
  let sidecars = 0;
  let initPeak = 0;
  for (const container of initContainers) {
    initPeak = Math.max(initPeak, sidecars + request(container));
    if (container.restartPolicy === "Always") sidecars += request(container);
  }
  const running = containers.reduce((sum, container) => sum + request(container), sidecars);
  return (amountOf(resources?.requests, resource) ?? Math.max(running, initPeak)) + (amountOf(overhead, resource) ?? 0);
}

/** Returns the usage in a `PodMetrics` object, or `null` without one. */
export function usageOf(podMetrics, resource) {
  return podMetrics?.containers.reduce((sum, { usage }) => sum + (amountOf(usage, resource) ?? 0), 0) ?? null;
}

/** Returns `NAMESPACE/NAME` of an object. */
export function qualifiedName({ metadata }) {
  return `${metadata.namespace}/${metadata.name}`;
}
