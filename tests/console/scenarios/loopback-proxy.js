// `hactl ui` lends the user's credentials only to its own page.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { promisify } from "node:util";
import * as cluster from "../support/cluster.js";
import { send } from "../support/http.js";
import { scenario } from "../support/scenario.js";

const KEY = "A".repeat(43);
const SESSION = { "X-Hactl-Session": KEY };
const NOBODY_UID = 65534;
const isRefusal = (status) => [401, 403, 421].includes(status);

/** Runs in a page. Returns what a fetch and a WebSocket learn from the API at `url`. */
async function probe({ url, key }) {
  const headers = { "X-Hactl-Session": key };
  const fetched = await fetch(url, { headers }).then(
    (response) => response.status,
    () => "refused",
  );
  const socket = new WebSocket(`${url.replace("http", "ws")}?watch=true`, ["binary.k8s.io", `session.hactl.io.${key}`]);
  const watched = await new Promise((resolve) => {
    socket.onopen = () => resolve("open");
    socket.onclose = () => resolve("refused");
  });
  socket.close();
  return [fetched, watched];
}

/** Returns the status that a process of this user gets, or `refused` if the connection is closed. */
async function statusForUser(uid, url) {
  const script = `process.setuid(${uid});
    fetch('${url}', { headers: ${JSON.stringify(SESSION)} })
      .then((response) => response.status, () => 'refused').then((status) => console.log(JSON.stringify(status)))`;
  return JSON.parse((await promisify(execFile)(process.execPath, ["--eval", script])).stdout);
}

scenario("the loopback proxy refuses other sites, host names and users", async (t, open) => {
  const consoleUrl = await cluster.startProxy(t);
  const { origin, port } = new URL(consoleUrl);
  const url = `${origin}/api/v1/namespaces`;

  assert.equal((await send(url, { headers: { ...SESSION, Origin: origin } })).status, 200);
  const refusedHeaders = {
    "no session header": {},
    "DNS rebinding": { ...SESSION, Host: `evil.example:${port}` },
    "a host name that only starts like the address": { ...SESSION, Host: `127.0.0.1.evil.example:${port}` },
    "another origin": { ...SESSION, Origin: "http://evil.example" },
    "a sandboxed frame": { ...SESSION, Origin: "null" },
  };
  for (const [name, headers] of Object.entries(refusedHeaders)) {
    const { status } = await send(url, { headers });
    assert(isRefusal(status), `${name}: ${status}`);
  }

  assert.equal(await statusForUser(process.getuid(), url), 200);
  const status = await statusForUser(NOBODY_UID, url);
  assert(status === "refused" || isRefusal(status), `another user: ${status}`);

  assert.deepEqual(await (await open(consoleUrl)).evaluate(probe, { url, key: KEY }), [200, "open"]);
  // To a browser, another port of the same address is the same site.
  for (const host of ["127.0.0.1", "127.0.0.3"]) {
    const form = `<form method="post" enctype="text/plain" action="${url}"><button>Send</button></form>`;
    const site = createServer((_, response) => response.setHeader("Content-Type", "text/html").end(form));
    await once(site.listen(0, host), "listening");
    t.after(() => site.close());
    const page = await open(`http://${host}:${site.address().port}/`, origin);
    assert.deepEqual(await page.evaluate(probe, { url, key: KEY }), ["refused", "refused"], host);
    const [response] = await Promise.all([page.waitForResponse(url), page.getByRole("button").click()]);
    assert(isRefusal(response.status()), `a form on ${host}: ${response.status()}`);
  }
});
