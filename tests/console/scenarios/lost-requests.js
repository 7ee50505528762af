// The page recovers by itself from requests that are lost, as when the network changes or a master fails.

import assert from "node:assert/strict";
import * as cluster from "../support/cluster.js";
import { scenario, shows } from "../support/scenario.js";
import { eventually } from "../support/wait.js";

/** A module of the first load, one that is imported later, and each kind of API request at the start. */
const LOST_ONCE = ["/api.js", "/overview.js", "/config", "/selfsubjectreviews", "/selfsubjectaccessreviews", "/status"];

scenario("the page recovers from lost requests", async (t, open) => {
  const url = await cluster.startProxy(t);
  const page = await open("about:blank", url);
  const remaining = new Set(LOST_ONCE);
  await page.route("**/*", (route) => {
    const request = route.request();
    // The stylesheet is lost in every load, so that the reloads for the modules do not repair it.
    if (request.isNavigationRequest()) remaining.add("/style.css");
    const { pathname } = new URL(request.url());
    const isLost = remaining.delete([...remaining].find((suffix) => pathname.endsWith(suffix)));
    return isLost ? route.abort("connectionreset") : route.fallback();
  });
  await page.goto(url, { waitUntil: "commit" });
  await shows(page.getByTestId("leader"), "master-");
  assert.deepEqual([...remaining], []);
  await eventually(async () => {
    assert(await page.locator('link[href="style.css"]').evaluate((link) => link.sheet.cssRules.length > 0));
  });
});
