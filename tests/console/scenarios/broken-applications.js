// The first page says which applications are broken and why, to each user for the namespaces that they may see.

import assert from "node:assert/strict";
import { createApplications, ingress, service } from "../support/applications.js";
import * as cluster from "../support/cluster.js";
import { assertAccessible, button, problem, scenario, shows } from "../support/scenario.js";

const link = (scope, name) => scope.getByRole("link", { name, exact: true });

scenario("the cause of each broken application is within two clicks of the first page", async (t, open) => {
  const shop = await cluster.createNamespace(t, "shop");
  const finance = await cluster.createNamespace(t, "finance");
  const causes = await createApplications(shop, finance);
  await cluster.apply(service(shop, "www", "storefrnot"));
  await cluster.apply(ingress(shop, "www"));

  const { subject, token } = await cluster.createServiceAccount(finance, "viewer");
  await cluster.grant(t, "view", subject, finance);
  const viewer = await open(await cluster.startProxy(t, cluster.writeKubeconfig("local", { token })));
  const quota = problem(viewer, "QuotaExceeded", "Deployment/invoices");
  await shows(quota, "Outage");
  await shows(viewer.getByTestId("verdict"), /^Applications have 1 problem$/);
  assert.doesNotMatch(await viewer.content(), /shop-|master-\d/);

  await link(quota, "invoices").click();
  await shows(problem(viewer.getByTestId("cause"), "QuotaExceeded", "Deployment/invoices"), "exceeded quota");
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
  for (const [name, [code, detail]] of Object.entries(causes)) {
    await shows(problem(page, code, `Deployment/${name}`), detail);
  }
  const site = problem(problem(page, "NoMatchingPod", "Service/www"), "NoMatchingPod", "Ingress/www");
  await shows(site, "www.example");
  await shows(page.getByTestId("verdict"), /is the leader\. \d+ problems: .* and 6 more are down/);
  const shown = await page
    .locator("[data-code]", { hasText: shop })
    .evaluateAll((all) => all.map(({ dataset }) => dataset.subject));
  assert.deepEqual(shown, [...new Set(shown)], "an object is shown twice");
  assert.equal(await page.locator("#injected, .headline.tone-ok, [data-testid=problems] .tone-ok").count(), 0);
  await assertAccessible(page);

  await link(site, "www").click();
  await shows(problem(page.getByTestId("cause"), "NoMatchingPod", "Ingress/www"), "app=storefrnot");
  assert.equal(await page.locator("[data-code]").count(), 1);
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
  await shows(problem(page, "MissingGateway", "HTTPRoute/site"), "Gateway public");

  const listeners = [{ name: "http", port: 80, protocol: "HTTP" }];
  await apply("Gateway", "public", { gatewayClassName: "hactl", listeners, addresses: [{ value: "192.0.2.20" }] });
  await shows(problem(page, "NotAccepted", "Gateway/public"), "load-balancer-pool");
  await link(problem(page, "NoMatchingPod", "HTTPRoute/site"), "site").click();
  await shows(problem(page.getByTestId("cause"), "NoMatchingPod", "HTTPRoute/site"), "app=canary");
  await shows(page.getByRole("main"), "stable 90%, canary 10%");
  await assertAccessible(page);
});
