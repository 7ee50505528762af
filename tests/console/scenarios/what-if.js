// What-if predicts, on the command line and in the console, what then happens when the node dies.

import assert from "node:assert/strict";
import { ingress } from "../support/applications.js";
import * as cluster from "../support/cluster.js";
import { assertAccessible, navigate, scenario, shows } from "../support/scenario.js";
import { eventually } from "../support/wait.js";

const [VICTIM, FULL_NODE, HALF_FULL_NODE] = cluster.NODES;

/** The Deployments, each with a Service, an Ingress, its node and its share of that node's CPU. */
const APPS = {
  full: { node: FULL_NODE, share: 0.8 },
  "half-full": { node: HALF_FULL_NODE, share: 0.5 },
  small: { node: VICTIM, share: 0.3 },
  large: { node: VICTIM, share: 0.6 },
  database: { node: VICTIM, share: 0, volumes: [{ name: "data", persistentVolumeClaim: { claimName: "data" } }] },
};

/** Creates the applications, and returns their pods by application. */
async function deploy(t, namespace) {
  const { cpu } = (await cluster.api(`/api/v1/nodes/${VICTIM}`)).status.allocatable;
  const millicores = cpu.endsWith("m") ? parseInt(cpu) : cpu * 1000;
  await cluster.apply({
    apiVersion: "v1",
    kind: "PersistentVolumeClaim",
    metadata: { namespace, name: "data" },
    spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Mi" } } },
  });
  // A cordon, unlike a node selector, leaves the replacements free to go anywhere.
  const cordonOthers = (value) =>
    Promise.all([FULL_NODE, HALF_FULL_NODE].map((node) => cluster.setUnschedulable(node, value)));
  t.after(() => cordonOthers(false));
  await cordonOthers(true);
  for (const [name, { node, share, volumes }] of Object.entries(APPS)) {
    const container = {
      resources: { requests: { cpu: `${Math.floor(share * millicores)}m` } },
      volumeMounts: volumes && [{ name: "data", mountPath: "/data" }],
    };
    const pod = node === VICTIM ? { volumes } : { nodeName: node };
    await cluster.apply(cluster.deployment(namespace, name, { container, pod }));
    const spec = { selector: { app: name }, ports: [{ port: 80 }] };
    await cluster.apply({ apiVersion: "v1", kind: "Service", metadata: { namespace, name }, spec });
    await cluster.apply(ingress(namespace, name));
  }
  const pods = {};
  for (const name of Object.keys(APPS)) pods[name] = await cluster.readyPod(namespace, name);
  await cordonOthers(false);
  return pods;
}

/** Returns the nodes of the ready endpoints of each Service. */
async function endpointNodes(namespace) {
  const { items } = await cluster.api(`/apis/discovery.k8s.io/v1/namespaces/${namespace}/endpointslices`);
  const nodes = Object.fromEntries(Object.keys(APPS).map((name) => [name, []]));
  for (const { metadata, endpoints } of items) {
    const ready = (endpoints ?? []).filter((endpoint) => endpoint.conditions.ready);
    nodes[metadata.labels["kubernetes.io/service-name"]].push(...ready.map((endpoint) => endpoint.nodeName));
  }
  return nodes;
}

scenario("what-if predicts what happens when a node dies", async (t, open) => {
  const namespace = await cluster.createNamespace(t, "what-if");
  // A single replica gets a stand-in only if it is declared stateless.
  const annotations = { "hactl.io/stateless": "true" };
  await cluster.patch(`/api/v1/namespaces/${namespace}`, { metadata: { annotations } });
  const pods = await deploy(t, namespace);
  const before = Object.fromEntries(Object.entries(APPS).map(([name, { node }]) => [name, [node]]));
  await eventually(async () => assert.deepEqual(await endpointNodes(namespace), before));

  const expectedPods = {
    [pods.small.metadata.name]: ["Moves", HALF_FULL_NODE],
    [pods.large.metadata.name]: ["DoesNotFit", null],
    [pods.database.metadata.name]: ["PinnedByVolume", null],
  };
  const expectedRecovery = { small: true, large: false, database: false };
  // The master that answers may not have applied the last write yet.
  await eventually(async () => {
    const report = JSON.parse(await cluster.hactl("what-if", `node/${VICTIM}`, "-o", "json"));
    const byName = (list, value) =>
      Object.fromEntries(list.filter((item) => item.namespace === namespace).map((item) => [item.name, value(item)]));
    const predictedPods = byName(report.pods, (pod) => [pod.outcome, pod.to]);
    const predictedRecovery = byName(report.services, (service) => service.recovers);
    assert.deepEqual([predictedPods, predictedRecovery], [expectedPods, expectedRecovery]);
    const sites = report.sites.filter(({ subject }) => subject.namespace === namespace);
    const predictedSites = Object.fromEntries(sites.map(({ hosts, recovers }) => [hosts.join(), recovers]));
    assert.deepEqual(predictedSites, { "small.example": true, "large.example": false, "database.example": false });
    const lostClaims = byName(report.claims, (claim) => claim.node);
    assert.deepEqual(lostClaims, { data: VICTIM });
    assert.deepEqual([report.failedNodes, report.quorum.holds, report.quorum.lostMasters], [[VICTIM], true, []]);
  });

  // The loss of a zone of two nodes leaves only the full one.
  const setZone = (node, zone) =>
    cluster.patch(`/api/v1/nodes/${node}`, { metadata: { labels: { "topology.kubernetes.io/zone": zone } } });
  for (const node of [VICTIM, HALF_FULL_NODE]) {
    t.after(() => setZone(node, null));
    await setZone(node, "east");
  }
  await eventually(async () => {
    const report = JSON.parse(await cluster.hactl("what-if", "zone/east", "-o", "json"));
    const outcomeOf = (app) => report.pods.find((pod) => pod.name === pods[app].metadata.name)?.outcome;
    assert.deepEqual(report.failedNodes, [VICTIM, HALF_FULL_NODE]);
    assert.deepEqual(["small", "database", "full"].map(outcomeOf), ["DoesNotFit", "PinnedByVolume", undefined]);
  });

  const page = await open(`${await cluster.startProxy(t)}#/what-if/node/${VICTIM}`);
  await shows(page.getByTestId("what-if-quorum"), "Quorum holds");
  for (const [name, [outcome, to]] of Object.entries(expectedPods)) {
    const row = page.locator(`[data-testid=what-if-pod][data-pod="${namespace}/${name}"]`);
    assert.deepEqual(
      [await row.getAttribute("data-outcome"), (await row.getAttribute("data-to")) || null],
      [outcome, to],
    );
  }
  for (const [name, recovers] of Object.entries(expectedRecovery)) {
    await shows(page.locator(`[data-service="${namespace}/${name}"]`), recovers ? "Recovers" : "Stays down");
    await shows(page.locator(`[data-site="${name}.example"]`), recovers ? "Interrupted" : "Stays down");
  }
  await shows(page.locator(`[data-claim="${namespace}/data"]`), VICTIM);
  await assertAccessible(page);
  await navigate(page, "#/what-if/zone/east");
  await page.locator(`[data-pod="${namespace}/${pods.small.metadata.name}"][data-outcome=DoesNotFit]`).waitFor();
  await page.close();

  await cluster.local("kill", VICTIM, "--with-pods");
  try {
    await eventually(async () => {
      const after = { ...before, small: [HALF_FULL_NODE], large: [], database: [] };
      assert.deepEqual(await endpointNodes(namespace), after);
      // The lost pod stays while its replacement does not fit.
      const large = await cluster.podsOf(namespace, "large");
      const replacements = large.filter((pod) => pod.metadata.uid !== pods.large.metadata.uid);
      const scheduled = replacements.map((pod) => cluster.conditionOf(pod, "PodScheduled"));
      assert.equal(large.length, 2);
      assert.deepEqual([scheduled.length, scheduled[0]?.reason], [1, "Unschedulable"]);
      assert.match(scheduled[0].message, /Insufficient cpu/);
      // A pinned pod is not evicted, because no other node could run it.
      const names = (await cluster.podsOf(namespace, "database")).map((pod) => pod.metadata.name);
      assert.deepEqual(names, [pods.database.metadata.name]);
    });
  } finally {
    await cluster.local("start", VICTIM);
  }
});
