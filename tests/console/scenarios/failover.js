// The console shows a new leader within 2 s of the old one's death, and stays live. It also outlasts the quorum.

import assert from "node:assert/strict";
import { signInWithToken } from "../support/chromium.js";
import * as cluster from "../support/cluster.js";
import { navigate, problem, scenario, shows } from "../support/scenario.js";
import { eventually } from "../support/wait.js";

const MEDIAN_LIMIT_MS = 2000;
/** A split vote costs another election. */
const WORST_LIMIT_MS = 4000;
const KILLS = 3;

/** Runs in the page, so that a slow test process is not measured. A reload would lose the record. */
function recordLeaders() {
  window.leaders = [];
  new MutationObserver(() => {
    const name = document.querySelector("[data-testid=leader]")?.textContent;
    if (name !== window.leaders.at(-1)?.name) window.leaders.push({ name, time: Date.now() });
  }).observe(document.body, { subtree: true, childList: true, characterData: true });
}

scenario("the page shows a new leader within 2 s, and stays live", async (t, open) => {
  const namespace = await cluster.createNamespace(t, "failover");
  const { subject, token } = await cluster.createServiceAccount(namespace, "observer");
  await cluster.grant(t, "hactl:cluster-viewer", subject);
  await cluster.grant(t, "view", subject, namespace);
  await cluster.apply(cluster.deployment(namespace, "before", { replicas: 0 }));

  // A proxy probes every master several times a second, so each ends with its round.
  const cleanups = [];
  const round = { after: (cleanup) => cleanups.push(cleanup) };
  const stopProxies = () => cleanups.splice(0).forEach((cleanup) => cleanup());
  t.after(stopProxies);

  // The ways to open the console, each given the master that will be killed.
  const ways = new Map([
    ["hactl ui", async () => open(await cluster.startProxy(round))],
    [
      "hactl ui with a kubeconfig that names only the leader",
      async (leader) => open(await cluster.startProxy(round, cluster.writeKubeconfig(leader))),
    ],
    [
      "a follower",
      async (leader) => {
        const page = await open(`${cluster.originOf(cluster.MASTERS.find((name) => name !== leader))}/ui/`);
        await signInWithToken(page, token);
        return page;
      },
    ],
  ]);

  const delays = new Map([...ways.keys()].map((way) => [way, []]));
  for (let kills = 1; kills <= KILLS; kills++) {
    const leader = await cluster.currentLeader();
    const prepare = async ([way, openPage]) => {
      const page = await openPage(leader.name);
      await navigate(page, `#/workloads/${namespace}`);
      await shows(page.getByTestId("workload-row"), "before");
      await shows(page.getByTestId("leader"), "master-");
      await page.evaluate(recordLeaders);
      return [way, page];
    };
    const pages = new Map(await Promise.all([...ways].map(prepare)));

    assert.equal((await cluster.currentLeader()).name, leader.name, "the leader changed without a fault");
    const survivors = cluster.MASTERS.filter((name) => name !== leader.name);
    const killedAt = Date.now();
    process.kill(leader.pid, "SIGKILL");
    try {
      const isNew = ({ name, time }) => time > killedAt && survivors.includes(name);
      const measure = async ([way, page]) => {
        const { time } = await eventually(async () => {
          const leaders = await page.evaluate(() => window.leaders);
          assert(leaders, `${way}: the page was reloaded`);
          return leaders.find(isNew) ?? assert.fail(`${way}: no new leader in ${JSON.stringify(leaders)}`);
        });
        t.diagnostic(`${way}: ${time - killedAt} ms from kill ${kills} to the new leader on the page`);
        delays.get(way).push(time - killedAt);
        await page.getByTestId("failover-notice").waitFor();
      };
      await Promise.all([...pages].map(measure));

      await cluster.apply(cluster.deployment(namespace, `after-${kills}`, { replicas: 0 }));
      await eventually(async () => {
        const { name } = await cluster.currentLeader();
        for (const [way, page] of pages) assert.equal(await page.getByTestId("leader").textContent(), name, way);
      });
      const checkLive = async (page) => {
        await shows(page.getByTestId("workload-row"), `after-${kills}`);
        await navigate(page, "#/");
        await shows(page.getByTestId("timeline"), new RegExp(survivors.join("|")));
        await shows(problem(page, "MasterUnreachable", `Master/${leader.name}`), "Remedy");
        await page.context().close();
      };
      await Promise.all([...pages.values()].map(checkLive));
      stopProxies();
    } finally {
      await cluster.local("start", leader.name);
    }
    // The next election needs this master.
    assert.equal((await cluster.request("/readyz", { master: leader.name })).status, 200);
  }

  for (const [way, measured] of delays) {
    measured.sort((a, b) => a - b);
    const median = measured[Math.floor(KILLS / 2)];
    assert(median <= MEDIAN_LIMIT_MS, `${way}: the median of ${measured} ms exceeds ${MEDIAN_LIMIT_MS} ms`);
    assert(measured.at(-1) <= WORST_LIMIT_MS, `${way}: the worst of ${measured} ms exceeds ${WORST_LIMIT_MS} ms`);
  }
});

scenario("the page reports the loss of the quorum, and recovers with it", async (t, open) => {
  const leader = await cluster.currentLeader();
  const page = await open(await cluster.startProxy(t, cluster.writeKubeconfig(leader.name)));
  await shows(page.getByRole("main"), "3 of 3 voting masters respond");

  // A stopped process is like a machine without power: its connections stay open, and nothing responds.
  const { masters } = JSON.parse(await cluster.local("status", "-o", "json"));
  const survivor = masters.find((master) => master.name !== leader.name);
  const signalOthers = (signal) => masters.forEach((master) => master === survivor || process.kill(master.pid, signal));
  try {
    signalOthers("SIGSTOP");
    await shows(page.getByTestId("stale-notice"), "Quorum is lost");
    await shows(page.getByTestId("leader"), "none");
    await shows(problem(page, "QuorumLost", "Cluster/"), "Outage");
  } finally {
    signalOthers("SIGCONT");
  }
  await shows(page.getByRole("main"), "3 of 3 voting masters respond");
  await shows(page.getByTestId("leader"), "master-");
  await page.getByTestId("stale-notice").waitFor({ state: "detached" });
});
