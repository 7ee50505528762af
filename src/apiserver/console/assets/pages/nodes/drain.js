// Cordons and drains nodes as `kubectl drain --ignore-daemonsets` does.
//
// A drain runs in this tab, and continues while the user looks at other pages. It only ever evicts the pods that it
// found right after cordoning, by UID, and never deletes a pod directly, so PodDisruptionBudgets always apply.

import { patch, path, request, withQuery } from "../../api.js";
import { duration, plural } from "../../format.js";
import { sleep } from "../../retry.js";
import { session } from "../../session.js";
import { Store } from "../../store.js";
import { isFinished } from "./pod-resources.js";

/** A browser has six connections to a server, and the page needs some for itself. */
const MAX_CONCURRENT_EVICTIONS = 3;
const POLL_MS = 2000;
const RETRY_MS = 5000;
const TIMEOUT_MS = 60 * 60_000;
const METADATA_ONLY = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1, application/json";

/**
 * @typedef {object} Eviction
 * @property {{namespace: string, name: string, uid: string}} pod
 * @property {"Waiting" | "Blocked" | "Retrying" | "Terminating" | "Failed" | "Gone"} state
 * @property {string} message Why the last attempt failed.
 * @property {number} dueMs When to try next, in Unix milliseconds.
 */

/** Maps the name of a node to its latest `Drain`. The value is replaced whenever a drain makes progress. */
export const drains = new Store(new Map());

// The next user of this tab must neither see a drain nor continue it with their own rights.
session.subscribe(({ phase }) => {
  if (phase === "signed-out") for (const name of drains.value.keys()) dismissDrain(name);
});

/** Cordons or uncordons a node. */
export function setUnschedulable(name, unschedulable) {
  return patch(path`/api/v1/nodes/${name}`, { spec: { unschedulable: unschedulable || null } });
}

/**
 * Sorts the pods of a node. `skipped` stay, and `evicted` go. Of the latter, `unmanaged` are not replaced and
 * `withEmptyDir` lose data; both need the user's consent.
 */
export function planDrain(pods) {
  const controller = (pod) => pod.metadata.ownerReferences?.find((owner) => owner.controller);
  const stays = (pod) =>
    pod.metadata.annotations?.["kubernetes.io/config.mirror"] !== undefined ||
    (controller(pod)?.kind === "DaemonSet" && !isFinished(pod));
  const evicted = pods.filter((pod) => !stays(pod));
  const live = evicted.filter((pod) => !isFinished(pod) && !pod.metadata.deletionTimestamp);
  return {
    skipped: pods.filter(stays),
    evicted,
    unmanaged: live.filter((pod) => !controller(pod)),
    withEmptyDir: live.filter((pod) => pod.spec.volumes?.some((volume) => volume.emptyDir)),
  };
}

/**
 * Cordons a node and starts to evict its pods. The progress appears in `drains`.
 *
 * @param {string} name
 * @param {{unmanaged: boolean, withEmptyDir: boolean}} consent kubectl's `--force` and `--delete-emptydir-data`.
 * @param {AbortSignal} signal Keeps the evictions from starting.
 * @throws If the drain does not start. No pod has then been evicted.
 */
export async function startDrain(name, consent, signal) {
  await setUnschedulable(name, true);
  const plan = planDrain(await listPods(name));
  if (signal.aborted) throw new Error("It was cancelled. The node stays cordoned.");
  if (["unmanaged", "withEmptyDir"].some((risk) => plan[risk].length > 0 && !consent[risk])) {
    throw new Error("A pod that needs your consent has just arrived. The node is cordoned, but nothing was evicted.");
  }
  drains.value.get(name)?.cancel();
  const drain = new Drain(name, plan.evicted);
  drains.set(new Map(drains.value).set(name, drain));
  drain.run();
}

/** Stops the drain of a node, if there is one, and forgets it. */
export function dismissDrain(name) {
  drains.value.get(name)?.cancel();
  drains.set(new Map([...drains.value].filter(([node]) => node !== name)));
}

async function listPods(name, options) {
  const list = await request(withQuery("/api/v1/pods", { fieldSelector: `spec.nodeName=${name}` }), options);
  return list.items ?? [];
}

/** The evictions of one node's pods. */
class Drain {
  /** @type {"Running" | "Done" | "Cancelled" | "Failed"} */
  state = "Running";
  /** Why the drain failed, or why its progress is not known at present. */
  message = "";
  #controller = new AbortController();

  constructor(name, pods) {
    this.name = name;
    /** @type {Eviction[]} */
    this.evictions = pods.map(({ metadata: { namespace, name, uid } }) => ({
      pod: { namespace, name, uid },
      state: "Waiting",
      message: "",
      dueMs: 0,
    }));
  }

  /** Returns the evictions that are in one of the given states. */
  inState(...states) {
    return this.evictions.filter((eviction) => states.includes(eviction.state));
  }

  /** Sends no more evictions. Pods that were already evicted still terminate. */
  cancel() {
    this.#finish("Cancelled");
  }

  /** Works until all pods are gone or cannot be evicted. A failure ends up in `state` and `message`. */
  async run() {
    const { signal } = this.#controller;
    const deadlineMs = Date.now() + TIMEOUT_MS;
    addEventListener("beforeunload", (event) => event.preventDefault(), { signal });
    try {
      while (!signal.aborted) {
        await this.#evictDuePods();
        await this.#markGonePods();
        const failed = this.inState("Failed").length;
        if (this.inState("Gone").length + failed === this.evictions.length) {
          if (failed > 0) throw new Error(`${plural(failed, "pod")} could not be evicted.`);
          this.#finish("Done");
        }
        if (Date.now() > deadlineMs) throw new Error(`Pods remain after ${duration(TIMEOUT_MS / 1000)}.`);
        await sleep(POLL_MS, signal);
      }
    } catch (error) {
      this.#finish("Failed", error.message);
    }
  }

  /** Tries each pod once, so that pods that a budget blocks do not delay the others. */
  async #evictDuePods() {
    const queue = this.inState("Waiting", "Blocked", "Retrying").filter(({ dueMs }) => dueMs <= Date.now());
    const work = async () => {
      while (queue.length > 0 && this.state === "Running") {
        const eviction = queue.shift();
        Object.assign(eviction, await evict(eviction.pod), { dueMs: Date.now() + RETRY_MS });
        this.#publish();
      }
    };
    await Promise.all(Array.from({ length: MAX_CONCURRENT_EVICTIONS }, work));
  }

  async #markGonePods() {
    try {
      const pods = await listPods(this.name, { accept: METADATA_ONLY, signal: this.#controller.signal });
      const present = new Set(pods.map((pod) => pod.metadata.uid));
      for (const eviction of this.evictions) if (!present.has(eviction.pod.uid)) eviction.state = "Gone";
      if (this.state === "Running") this.message = "";
    } catch (error) {
      if (!error.transient) throw error;
      if (this.state === "Running") this.message = error.message;
    }
    this.#publish();
  }

  #finish(state, message = "") {
    if (this.state !== "Running") return;
    Object.assign(this, { state, message });
    this.#controller.abort();
    this.#publish();
  }

  #publish() {
    drains.set(new Map(drains.value));
  }
}

/** Asks once for the eviction of a pod, and returns the new `state` and `message` of its `Eviction`. */
async function evict({ namespace, name, uid }) {
  // The precondition spares a new pod with the same name, as a StatefulSet creates. It also makes retries safe.
  const deleteOptions = { preconditions: { uid } };
  const body = { apiVersion: "policy/v1", kind: "Eviction", metadata: { namespace, name }, deleteOptions };
  try {
    await request(path`/api/v1/namespaces/${namespace}/pods/${name}/eviction`, { method: "POST", body });
    return { state: "Terminating", message: "" };
  } catch (error) {
    const cause = (reason) => error.status?.details?.causes?.find((one) => one.reason === reason);
    if (error.code === 404) return { state: "Gone", message: "" };
    if (cause("DisruptionBudget")) return { state: "Blocked", message: cause("DisruptionBudget").message };
    // 500 means that several budgets select the pod. After a 409, the next list shows whether the pod was replaced.
    const retry = (error.transient && error.code !== 500) || error.code === 409 || cause("NamespaceTerminating");
    return { state: retry ? "Retrying" : "Failed", message: error.message };
  }
}
