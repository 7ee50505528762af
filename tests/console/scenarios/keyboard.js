// Every action works by keyboard alone, and only after its confirmation.

import assert from "node:assert/strict";
import * as cluster from "../support/cluster.js";
import { activate, assertAccessible, button, scenario, shows, tabTo } from "../support/scenario.js";
import { eventually } from "../support/wait.js";

const RESTARTED_AT = "kubectl.kubernetes.io/restartedAt";

/** Opens an action's dialog and cancels it, which must send no write. Then opens it again and confirms it. */
async function cancelThenConfirm(page, action, fill = async () => {}) {
  const dialog = page.getByRole("dialog");
  const writes = [];
  const record = (request) =>
    request.method() === "GET" || /reviews$/.test(request.url()) || writes.push(request.url());
  page.on("request", record);
  for (const answer of ["Cancel", action]) {
    await activate(button(page, action));
    await dialog.waitFor();
    await fill(dialog);
    await tabTo(button(dialog, answer));
    assert.deepEqual(writes, [], `${action} wrote before its confirmation`);
    await page.keyboard.press("Enter");
    await page.locator("dialog").waitFor({ state: "detached" });
  }
  page.off("request", record);
}

scenario("scale, restart, roll back, cordon and drain work by keyboard", async (t, open) => {
  const namespace = await cluster.createNamespace(t, "keyboard");
  const path = await cluster.apply(cluster.deployment(namespace, "web", { replicas: 0 }));
  const page = await open(`${await cluster.startProxy(t)}#/workloads/${namespace}`);
  const link = (scope, name) => scope.getByRole("link", { name }).first();

  await shows(page.getByTestId("workload-row"), "web");
  await assertAccessible(page);
  await activate(link(page.getByTestId("workload-row"), "web"));

  await cancelThenConfirm(page, "Scale", async (dialog) => {
    await tabTo(dialog.getByLabel("Replicas"));
    await page.keyboard.press("Control+A");
    await page.keyboard.type("1");
  });
  const isRestarted = (pod) => RESTARTED_AT in (pod.metadata.annotations ?? {});
  await shows(page.getByTestId("pod-row"), (await cluster.readyPod(namespace, "web")).metadata.name);
  assert.equal((await cluster.api(path)).spec.replicas, 1);

  await cancelThenConfirm(page, "Restart");
  await shows(page.getByTestId("pod-row"), (await cluster.readyPod(namespace, "web", isRestarted)).metadata.name);
  await eventually(async () => assert.deepEqual((await cluster.podsOf(namespace, "web")).map(isRestarted), [true]));
  await assertAccessible(page);

  await cancelThenConfirm(page, "Roll back");
  const { nodeName } = (await cluster.readyPod(namespace, "web", (pod) => !isRestarted(pod))).spec;

  await activate(link(page.getByRole("navigation"), "Overview"));
  await page.getByTestId("failures-tolerated").waitFor();
  await assertAccessible(page);
  await activate(link(page.getByRole("navigation"), "Nodes"));
  await tabTo(page.getByTestId("node-map"));
  await assertAccessible(page);
  await eventually(async () => {
    if (await page.getByRole("option", { name: nodeName, selected: true }).isVisible()) return;
    // After the last node, begin again: the order changes with the health of the nodes.
    const isLast = (await page.getByRole("option").last().getAttribute("aria-selected")) === "true";
    await page.keyboard.press(isLast ? "Home" : "ArrowRight");
    assert.fail(`the arrow keys do not reach ${nodeName}`);
  });
  await page.keyboard.press("Enter");
  await shows(page.getByRole("heading"), nodeName);

  t.after(() => cluster.setUnschedulable(nodeName, false));
  const becomesUnschedulable = (expected) =>
    eventually(async () => {
      assert.equal((await cluster.api(`/api/v1/nodes/${nodeName}`)).spec.unschedulable ?? false, expected);
    });
  await cancelThenConfirm(page, "Cordon");
  await becomesUnschedulable(true);
  await assertAccessible(page);
  await cancelThenConfirm(page, "Uncordon");
  await becomesUnschedulable(false);
  await cancelThenConfirm(page, "Drain");
  await becomesUnschedulable(true);
  await cluster.readyPod(namespace, "web", (pod) => pod.spec.nodeName !== nodeName);
  await page.locator("[data-testid=drain][data-state=Done]").waitFor();
});
