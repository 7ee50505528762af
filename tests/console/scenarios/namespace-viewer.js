// The console has no rights of its own: a user with `view` in one namespace sees only that.

import assert from "node:assert/strict";
import { signInWithToken } from "../support/chromium.js";
import * as cluster from "../support/cluster.js";
import { assertAccessible, navigate, scenario, shows } from "../support/scenario.js";

const ACTIONS = /^(Scale|Restart|Roll back|Cordon|Uncordon|Drain)$/;
const CLUSTER_PATHS = ["status", "status?watch=true", "history", "nodes", "what-if?node=node-1"];

scenario("a user with view in one namespace sees only that", async (t, open) => {
  const [own, other] = [await cluster.createNamespace(t, "own"), await cluster.createNamespace(t, "confidential")];
  await cluster.apply(cluster.deployment(own, "shop", { replicas: 0 }));
  await cluster.apply(cluster.deployment(other, "payroll", { replicas: 0 }));
  const { subject, token } = await cluster.createServiceAccount(own, "viewer");
  await cluster.grant(t, "view", subject, own);

  for (const path of CLUSTER_PATHS) {
    const { status } = await cluster.request(`/hactl/v1/${path}`, { headers: { Authorization: `Bearer ${token}` } });
    assert.equal(status, 403, path);
  }

  const onMaster = await open(`${cluster.originOf("master-1")}/ui/#/workloads/${own}`);
  await signInWithToken(onMaster, token);
  const proxyUrl = await cluster.startProxy(t, cluster.writeKubeconfig("master-2", { token }));
  const throughProxy = await open(`${proxyUrl}#/workloads/${own}`);

  for (const page of [onMaster, throughProxy]) {
    await shows(page.getByTestId("user"), "viewer");
    for (const route of ["#/nodes", "#/what-if/node/node-1", `#/workloads/${other}`]) {
      // The page in between has no notice, so the one that follows belongs to the route.
      await navigate(page, `#/workloads/${own}`);
      await shows(page.getByTestId("workload-row"), "shop");
      assert.equal(await page.getByTestId("workload-row").count(), 1);
      assert.doesNotMatch(await page.content(), /confidential|payroll|master-\d/);
      await navigate(page, route);
      await page.getByTestId("forbidden").first().waitFor();
      assert.doesNotMatch(await page.content(), /payroll|node-2|master-\d/, route);
    }

    // Buttons appear only after an access review, so their absence means nothing before it.
    const reviewOf = (verb) => page.waitForResponse((response) => response.request().postData()?.includes(`"${verb}"`));
    await Promise.all([reviewOf("update"), reviewOf("patch"), navigate(page, `#/workloads/${own}/deployments/shop`)]);
    await shows(page.getByRole("heading"), "shop");
    await assertAccessible(page);
    assert.equal(await page.getByRole("button", { name: ACTIONS, disabled: false }).count(), 0);
  }
});
