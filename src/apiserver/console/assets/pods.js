// Summarizes a pod as `kubectl get pods` does.

import { printable } from "./format.js";

/** Reasons that are part of an ordinary start or end. */
const IN_PROGRESS = /^(Pending|ContainerCreating|PodInitializing|Terminating|SchedulingGated|NotReady|Init:\d+\/\d+)$/;

/**
 * Returns the columns STATUS, READY and RESTARTS of a pod, and the tone of its badge. Upstream: `printPod`.
 *
 * @returns {{text: string, tone: string, ready: number, total: number, restarts: number}}
 */
export function podStatus({ metadata, spec, status = {} }) {
  const sidecars = new Set(spec.initContainers?.filter((one) => one.restartPolicy === "Always").map((one) => one.name));
  const inits = status.initContainerStatuses ?? [];
  const lasting = [...inits.filter((one) => sidecars.has(one.name)), ...(status.containerStatuses ?? [])];
  const condition = (type) => status.conditions?.find((one) => one.type === type);
  const finished = status.phase === "Succeeded" || status.phase === "Failed";

  let text = status.reason || status.phase || "Pending";
  if (condition("PodScheduled")?.status === "False") text = condition("PodScheduled").reason || text;
  const blocking = inits.findIndex(
    (one) => one.state?.terminated?.exitCode !== 0 && !(sidecars.has(one.name) && one.started),
  );
  const initializing = blocking >= 0 && condition("Initialized")?.status !== "True";
  if (initializing) {
    const reason = stateReason(inits[blocking].state);
    text = `Init:${reason && reason !== "PodInitializing" ? reason : `${blocking}/${inits.length}`}`;
  } else {
    text = status.containerStatuses?.map((one) => stateReason(one.state)).find(Boolean) ?? text;
    if (text === "Completed" && status.containerStatuses.some((one) => one.state?.running)) text = "Running";
  }
  if (text === "Running" && condition("Ready")?.status !== "True") text = "NotReady";
  const replacing = condition("hactl.io/Replacing");
  if (replacing?.status === "True" && replacing.reason === "NodeFailure" && !finished) text = "NodeLost";
  if (metadata.deletionTimestamp && !finished) text = status.reason === "NodeLost" ? "Unknown" : "Terminating";

  return {
    text: printable(text),
    tone: toneOf(text),
    ready: lasting.filter((one) => one.ready).length,
    total: spec.containers.length + sidecars.size,
    restarts: (initializing ? inits : lasting).reduce((sum, one) => sum + (one.restartCount ?? 0), 0),
  };
}

/** Returns why a container is not running, or `undefined`. */
export function stateReason({ waiting, terminated } = {}) {
  return waiting?.reason || (terminated && (terminated.reason || `ExitCode:${terminated.exitCode}`));
}

/** Returns the tone of a badge for the status of a pod or a container. */
export function toneOf(text) {
  if (text === "Running") return "ok";
  if (text === "Completed" || text === "Succeeded") return "neutral";
  return IN_PROGRESS.test(text) ? "warn" : "bad";
}
