// The first page says which applications are broken and why, to each user for the namespaces that they may see.

import assert from "node:assert/strict";
import { createApplications, ingress, service } from "../support/applications.js";
import * as cluster from "../support/cluster.js";
import { assertAccessible, button, scenario, shows } from "../support/scenario.js";

const finding = (page, name) =>
  page.getByTestId("finding").filter({ has: page.getByRole("link", { name, exact: true }) });

scenario("the cause of each broken application is within two clicks of the first page", async (t, open) => {
  const shop = await cluster.createNamespace(t, "shop");
  const finance = await cluster.createNamespace(t, "finance");
  const causes = await createApplications(shop, finance);
  await cluster.apply(service(shop, "www", "storefrnot"));
  await cluster.apply(ingress(shop, "www"));

  const { subject, token } = await cluster.createServiceAccount(finance, "viewer");
  await cluster.grant(t, "view", subject, finance);
  const viewer = await open(await cluster.startProxy(t, cluster.writeKubeconfig("local", { token })));
  await shows(finding(viewer, "invoices"), causes.invoices);
  await shows(viewer.getByRole("heading"), "1 of 1 workload is failing");
  assert.doesNotMatch(await viewer.content(), /shop-|master-\d/);

  await finding(viewer, "invoices").getByRole("link").click();
  await shows(viewer.getByTestId("cause"), "exceeded quota");
  const annotations = { enabled: "no", note: "<b>\n  managedFields:\n" };
  await cluster.patch(`/apis/apps/v1/namespaces/${finance}/deployments/invoices`, { metadata: { annotations } });
  await button(viewer, "YAML").click();
  const yaml = await viewer.getByTestId("yaml").innerText();
  for (const line of ["kind: Deployment", "  name: invoices", '    enabled: "no"']) {
    assert(yaml.split("\n").includes(line), yaml);
  }
  assert(yaml.includes(JSON.stringify(annotations.note)), yaml);
  assert.doesNotMatch(yaml, /fieldsV1|manager:/);
  await assertAccessible(viewer);
  await viewer.close();

  const page = await open(await cluster.startProxy(t));
  for (const [name, cause] of Object.entries(causes)) await shows(finding(page, name), cause);
  await shows(page.getByRole("heading"), /^6 of \d+ workloads and 1 Ingress are failing$/);
  assert.equal(await page.locator("#injected, .headline.tone-ok, [data-testid=problems] .tone-ok").count(), 0);
  await assertAccessible(page);

  await finding(page, "www").getByRole("link", { name: "www", exact: true }).click();
  await shows(page.getByTestId("cause"), "app=storefrnot of Service www matches no pod");
  await shows(page.locator("[data-broken=Pods]"), "0 of 0 Ready");
  await cluster.apply(service(shop, "www", "storefront"));
  await shows(page.getByRole("list", { name: "The way of a request" }), "1 of 1 Ready");
  assert.equal(await page.locator("[data-broken], [data-testid=cause]").count(), 0);
});

scenario("a viewer follows a route through its Gateway to the backend that is broken", async (t, open) => {
  await cluster.hactl("cluster", "enable", "gateway-api");
  const namespace = await cluster.createNamespace(t, "routes");
  const apply = (kind, name, spec) =>
    cluster.apply({ apiVersion: "gateway.networking.k8s.io/v1", kind, metadata: { namespace, name }, spec });
  const backendRefs = [
    { name: "stable", port: 80, weight: 9 },
    { name: "canary", port: 80, weight: 1 },
  ];
  await cluster.apply(cluster.deployment(namespace, "stable"));
  for (const { name } of backendRefs) await cluster.apply(service(namespace, name));
  await apply("HTTPRoute", "site", { parentRefs: [{ name: "public" }], rules: [{ backendRefs }] });

  const { subject, token } = await cluster.createServiceAccount(namespace, "viewer");
  await cluster.grant(t, "view", subject, namespace);
  const page = await open(await cluster.startProxy(t, cluster.writeKubeconfig("local", { token })));
  await shows(finding(page, "site"), "Gateway public does not exist");

  const listeners = [{ name: "http", port: 80, protocol: "HTTP" }];
  await apply("Gateway", "public", { gatewayClassName: "hactl", listeners });
  await shows(finding(page, "public"), "load-balancer-pool");
  await finding(page, "site").getByRole("link", { name: "site", exact: true }).click();
  await shows(page.getByTestId("cause"), "app=canary of Service canary matches no pod");
  await shows(page.getByRole("main"), "stable 90%, canary 10%");
  await assertAccessible(page);
});
