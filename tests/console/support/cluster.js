// The local cluster in CLUSTER_DIR, and the binary HACTL. What a scenario creates here is removed when it ends.

import assert from "node:assert/strict";
import { execFile, execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { send } from "./http.js";
import { TIMEOUT_MS, eventually } from "./wait.js";

const { HACTL, CLUSTER_DIR, HACTL_KUBECTL = "kubectl" } = process.env;
assert(HACTL && CLUSTER_DIR, "set HACTL to the binary and CLUSTER_DIR to the directory of a local cluster");

const ADMIN_KUBECONFIG = join(CLUSTER_DIR, "admin.kubeconfig");
const env = { ...process.env, KUBECONFIG: ADMIN_KUBECONFIG, KUBECACHEDIR: join(CLUSTER_DIR, "kubectl-cache") };
const kubeconfig = JSON.parse(execFileSync(HACTL_KUBECTL, ["config", "view", "--raw", "-o", "json"], { env }));
const admin = kubeconfig.users[0].user;
const clusterOf = (context) => {
  const name = kubeconfig.contexts.find((entry) => entry.name === context).context.cluster;
  return kubeconfig.clusters.find((entry) => entry.name === name).cluster;
};
const decode = (data) => Buffer.from(data, "base64");
const ca = decode(clusterOf("local")["certificate-authority-data"]);
const adminCertificate = { cert: decode(admin["client-certificate-data"]), key: decode(admin["client-key-data"]) };

const execute = async (program, args) =>
  (await promisify(execFile)(program, args, { env, timeout: TIMEOUT_MS })).stdout;
export const hactl = (...args) => execute(HACTL, args);
export const kubectl = (...args) => execute(HACTL_KUBECTL, args);
export const local = (...args) => hactl("local", ...args, "--dir", CLUSTER_DIR);

export const MASTERS = ["master-1", "master-2", "master-3"];
export const NODES = ["node-1", "node-2", "node-3"];

/** Returns `https://HOST:PORT` of a master. */
export const originOf = (master) => clusterOf(master).server;

/** Returns the issuer of the AuthenticationConfiguration that the provider wrote. */
export const oidcIssuer = () => JSON.parse(readFileSync(join(CLUSTER_DIR, "authentication.json"))).jwt[0].issuer;

/** Waits for a leader, and returns its `name` and `pid`. */
export const currentLeader = () =>
  eventually(async () => {
    const { masters } = JSON.parse(await local("status", "-o", "json"));
    return masters.find((master) => master.leader) ?? assert.fail("there is no leader");
  });

/** Sends a request, by default without credentials. It is repeated on a failure that an election can cause. */
export const request = (path, { master = "local", ...options } = {}) =>
  eventually(async () => {
    const response = await send(originOf(master) + path, { ca, ...options });
    assert(response.status < 500 && response.status !== 429, `${path}: ${response.content}`);
    return response;
  });

/** Sends a request as the administrator, expects success and returns the object. */
export async function api(path, options) {
  const { status, content } = await request(path, { ...adminCertificate, ...options });
  assert(status < 300, `${path}: ${content}`);
  return JSON.parse(content);
}

export const patch = (path, body) =>
  api(path, { method: "PATCH", headers: { "Content-Type": "application/merge-patch+json" }, body });

export const setUnschedulable = (node, unschedulable) => patch(`/api/v1/nodes/${node}`, { spec: { unschedulable } });

/** Creates or updates an object with server-side apply, and returns its path. */
export async function apply(object) {
  const { apiVersion, kind, metadata } = object;
  const group = apiVersion === "v1" ? "/api/v1" : `/apis/${apiVersion}`;
  const scope = metadata.namespace ? `/namespaces/${metadata.namespace}` : "";
  const path = `${group}${scope}/${kind.toLowerCase().replace(/s$/, "se")}s/${metadata.name}`;
  const headers = { "Content-Type": "application/apply-patch+yaml" };
  await api(`${path}?fieldManager=test&force=true`, { method: "PATCH", headers, body: object });
  return path;
}

const uniqueName = (prefix) => `${prefix}-${randomBytes(3).toString("hex")}`;

async function applyUntilEnd(t, object) {
  const path = await apply(object);
  t.after(() => request(path, { ...adminCertificate, method: "DELETE" }));
}

export async function createNamespace(t, prefix) {
  const name = uniqueName(prefix);
  await applyUntilEnd(t, { apiVersion: "v1", kind: "Namespace", metadata: { name } });
  return name;
}

/** Binds a ClusterRole to a subject, in one namespace or else in all. */
export function grant(t, role, subject, namespace) {
  return applyUntilEnd(t, {
    apiVersion: "rbac.authorization.k8s.io/v1",
    kind: namespace ? "RoleBinding" : "ClusterRoleBinding",
    metadata: { name: uniqueName("console-test"), namespace },
    roleRef: { apiGroup: "rbac.authorization.k8s.io", kind: "ClusterRole", name: role },
    subjects: [subject],
  });
}

/** Creates a ServiceAccount, and returns its RBAC `subject` and a `token`. */
export async function createServiceAccount(namespace, name) {
  const path = await apply({ apiVersion: "v1", kind: "ServiceAccount", metadata: { namespace, name } });
  const body = { apiVersion: "authentication.k8s.io/v1", kind: "TokenRequest", spec: {} };
  const { status } = await api(`${path}/token`, { body });
  return { subject: { kind: "ServiceAccount", namespace, name }, token: status.token };
}

/** Returns a Deployment whose pods have the label `app=NAME`. `pod` and `container` add to their specs. */
export function deployment(namespace, name, { replicas = 1, pod, container, annotations, labels } = {}) {
  const main = { name: "main", image: "hactl.test/tools:1", command: ["sleep", "3600"], ...container };
  return {
    apiVersion: "apps/v1",
    kind: "Deployment",
    metadata: { namespace, name, annotations },
    spec: {
      replicas,
      selector: { matchLabels: { app: name } },
      template: {
        metadata: { labels: { app: name, ...labels }, annotations },
        spec: { terminationGracePeriodSeconds: 0, containers: [main], ...pod },
      },
    },
  };
}

/** Returns the pods of a Deployment that are not being deleted. */
export async function podsOf(namespace, app) {
  const { items } = await api(`/api/v1/namespaces/${namespace}/pods?labelSelector=app%3D${app}`);
  return items.filter((pod) => !pod.metadata.deletionTimestamp);
}

export const conditionOf = (object, type) => object.status.conditions?.find((condition) => condition.type === type);

/** Waits until a Deployment has a ready pod that `accept` accepts, and returns that pod. */
export const readyPod = (namespace, app, accept = () => true) =>
  eventually(async () => {
    const pods = await podsOf(namespace, app);
    const ready = pods.find((pod) => conditionOf(pod, "Ready")?.status === "True" && accept(pod));
    return ready ?? assert.fail(`no such pod of ${app} is ready: ${JSON.stringify(pods.map((pod) => pod.status))}`);
  });

/** Writes a kubeconfig that names only one master, and returns its path. The default user is the administrator. */
export function writeKubeconfig(master, user = admin) {
  const path = join(CLUSTER_DIR, `${uniqueName(master)}.kubeconfig`);
  const config = {
    apiVersion: "v1",
    kind: "Config",
    "current-context": "test",
    clusters: [{ name: "test", cluster: clusterOf(master) }],
    users: [{ name: "test", user }],
    contexts: [{ name: "test", context: { cluster: "test", user: "test" } }],
  };
  writeFileSync(path, JSON.stringify(config), { mode: 0o600 });
  return path;
}

/** Starts `hactl ui`, and returns the URL that it prints. */
export async function startProxy(t, kubeconfigPath = ADMIN_KUBECONFIG) {
  const proxy = spawn(HACTL, ["ui", "--no-open", "--kubeconfig", kubeconfigPath], { env });
  t.after(() => proxy.kill("SIGKILL"));
  let output = "";
  for (const stream of [proxy.stdout, proxy.stderr]) stream.on("data", (data) => (output += data));
  return eventually(() => output.match(/http:\/\/127\.0\.0\.1:\d+\/ui\//)?.[0] ?? assert.fail(`hactl ui: ${output}`));
}
