// Whatever a tenant can write is shown as text.

import assert from "node:assert/strict";
import * as cluster from "../support/cluster.js";
import { assertAccessible, navigate, scenario, shows } from "../support/scenario.js";

const payload = (source) =>
  `<script>alert(1)</script><img id="injected" src="//127.0.0.3/" onerror="alert(2)">${source}`;

scenario("script in a log line, an annotation or an event is shown as text", async (t, open) => {
  const namespace = await cluster.createNamespace(t, "hostile");
  const container = {
    command: ["sh", "-c", 'i=0; while :; do i=$((i + 1)); echo "$0 $i"; sleep 1; done', payload("log")],
  };
  // Validation admits no markup in a label, but it does admit the names that every JavaScript object has.
  const labels = { constructor: "toString" };
  const annotations = { "kubernetes.io/change-cause": payload("annotation") };
  await cluster.apply(cluster.deployment(namespace, "constructor", { container, labels, annotations }));
  const page = await open(`${await cluster.startProxy(t)}#/workloads/${namespace}/deployments/constructor`);
  const showsText = async (locator, source) => {
    await shows(locator, payload(source));
    assert.equal(await page.locator("#injected, body script:not([src])").count(), 0);
  };
  await showsText(page.getByRole("main"), "annotation");

  const { name, uid } = (await cluster.readyPod(namespace, "constructor")).metadata;
  await navigate(page, `#/workloads/${namespace}/pods/${name}`);
  const log = page.getByTestId("log");
  await showsText(log, "log");
  const lastNumber = Number([...(await log.innerText()).matchAll(/log (\d+)/g)].at(-1)[1]);
  await showsText(log, `log ${lastNumber + 1}`);

  await cluster.apply({
    apiVersion: "v1",
    kind: "Event",
    metadata: { namespace, name: "hostile" },
    involvedObject: { apiVersion: "v1", kind: "Pod", namespace, name, uid },
    type: "Warning",
    reason: payload("reason"),
    message: payload("message"),
    lastTimestamp: new Date().toISOString().replace(/\.\d+/, ""),
  });
  await showsText(page.getByRole("main"), "reason");
  await showsText(page.getByRole("main"), "message");
  await assertAccessible(page);
});
