//! Measures a failover as workloads see it: the first write, the pods of new Deployments and the nodes' reconnects.
//!
//! **Invariant:** all times run from the kill, and the killed master is restarted whatever has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::FutureExt as _;
use hactl::cli::output::note;
use objects::meta;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::{ScaleBenchRun, create, deployment, within};
use crate::failover::killer::LeaderKiller;
use crate::fleet::{HollowNode, has_condition};
use crate::http::ApiServerConnection;

/// Number of Deployments, of one pod each, that are created at each kill.
const DEPLOYMENTS: usize = 20;
/// Key of the label on their pods, whose value is the number of the kill.
const KILL_LABEL: &str = "hactl.io/bench-kill";
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The nodes get this many times `--rest` to return to a restarted master.
const REBALANCE_RESTS: u32 = 6;
/// The nodes have returned once the restarted master has this percentage of an equal share.
const BALANCED_PERCENT: usize = 80;

/// The node of a pod, and the time at which a watch reported the pod as Ready.
struct ReadyPod {
    node: String,
    at: Instant,
}

impl ScaleBenchRun {
    /// Kills the leader once, measures the recovery, and restarts it.
    pub(super) async fn measure_failover(&self, killer: &LeaderKiller, round: u32) -> Result<()> {
        let (name, address) = killer.wait_for_masters().await?;
        let survivor = self.masters.endpoints.iter().position(|other| *other != address);
        let survivor = survivor.context("there is no other master")?;
        let api = self.masters.connect(survivor).await?;
        let orphans = self.fleet.nodes.iter().filter(|node| node.session.master().as_ref() == Some(&address));
        let orphans = BTreeSet::from_iter(orphans.map(|node| node.name.as_str()));
        let report = |key: &str, value: Value, text: String| {
            self.results.lock()["kills"][round.to_string()][key] = value;
            self.print(&format!("kill {round}: {text}"));
        };
        report("leader_nodes", json!(orphans.len()), format!("{name} ({address}) has {} nodes", orphans.len()));

        let (sender, killed) = oneshot::channel();
        let killed = killed.shared();
        let writes = async {
            let seconds = killer.kill(&name, sender).await?.as_secs_f64();
            report("first_write_seconds", json!(seconds), format!("first write after {seconds:.2} s"));
            Ok(())
        };
        let pods = async {
            let created = async {
                let killed = killed.clone().await?;
                let requests = (0..DEPLOYMENTS).map(|number| self.deploy(api.clone(), survivor, round, number));
                futures::future::join_all(requests).await;
                anyhow::Ok(killed)
            };
            let (killed, pods) = tokio::try_join!(created, self.watch_new_pods(survivor, round).map(Ok))?;
            let (value, text) = summarize(&pods, killed, &orphans);
            report("new_pods", value, text);
            Ok(())
        };
        let sessions = async {
            let seconds = self.time_reconnects(killed.clone().await?, &address, |node| node.session.master()).await;
            report("nodes_seconds", json!(seconds), format!("all nodes have reconnected after {seconds:.2} s"));
            Ok(())
        };
        let feeds = async {
            if self.args.services > 0 {
                let before = self.fleet.full_feed_updates();
                let killed = killed.clone().await?;
                let seconds = self.time_reconnects(killed, &address, |node| node.proxy.status().master).await;
                let full = self.fleet.full_feed_updates() - before;
                let text = format!("all feeds have reconnected after {seconds:.2} s; {full} could not resume");
                report("feeds", json!({"seconds": seconds, "not_resumed": full}), text);
            }
            Ok(())
        };
        tokio::join!(
            self.stage("the first write", within(TIMEOUT, writes)),
            self.stage("starting new pods", within(TIMEOUT, pods)),
            self.stage("reconnecting the nodes", within(TIMEOUT, sessions)),
            self.stage("reconnecting the feeds", within(TIMEOUT, feeds)),
        );

        killer.restart(&name).await?;
        killer.wait_for_masters().await?;
        let seconds = self.wait_for_balance(&address).await.as_secs_f64();
        let sessions = json!(self.sessions_per_master());
        let text = format!("sessions {seconds:.0} s after {name} has caught up: {sessions}");
        report("returned", json!({"seconds": seconds, "sessions": sessions}), text);
        Ok(())
    }

    /// Creates one Deployment through the master with index `master`, and retries until that succeeds.
    async fn deploy(&self, mut api: ApiServerConnection, master: usize, round: u32, number: usize) {
        let path = format!("/apis/apps/v1/namespaces/{}/deployments", self.namespace(0));
        let mut object = deployment(&format!("kill-{round}-{number}"), 1, &self.fleet.id);
        object["spec"]["template"]["metadata"]["labels"][KILL_LABEL] = round.to_string().into();

        // All Deployments fail for the same reason.
        let mut is_reported = number > 0;
        while let Err(error) = create(&api, &path, &object).await {
            if !std::mem::replace(&mut is_reported, true) {
                note(format!("a request failed and is repeated: {error:#}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            if error.is::<hyper::Error>()
                && let Ok(connection) = self.masters.connect(master).await
            {
                api = connection;
            }
        }
    }

    /// Waits until each new Deployment has a Ready pod, and returns these pods in that order.
    async fn watch_new_pods(&self, master: usize, round: u32) -> Vec<ReadyPod> {
        let namespace = self.namespace(0);
        let path = format!("/api/v1/namespaces/{namespace}/pods?watch=true&labelSelector={KILL_LABEL}%3D{round}");
        let mut deployments = BTreeSet::new();
        let mut pods = Vec::new();
        loop {
            let watched = async {
                let api = self.masters.connect(master).await?;
                let mut lines = api.lines(&path).await?;
                while pods.len() < DEPLOYMENTS {
                    let event: Value = serde_json::from_str(&lines.next_line().await?.context("it has ended")?)?;
                    let pod = &event["object"];
                    let deployment = meta::text(pod, &["metadata", "labels", "app"]);
                    if has_condition(pod, "Ready") && deployments.insert(deployment.to_owned()) {
                        pods.push(ReadyPod { node: meta::text(pod, &["spec", "nodeName"]).into(), at: Instant::now() });
                    }
                }
                anyhow::Ok(())
            };
            let Err(error) = watched.await else { return pods };
            note(format!("the watch of the new pods is restarted: {error:#}"));
            tokio::time::sleep(4 * POLL_INTERVAL).await;
        }
    }

    /// Returns the seconds from `killed` until each node has had a master other than `dead`.
    async fn time_reconnects(&self, killed: Instant, dead: &str, master: fn(&HollowNode) -> Option<String>) -> f64 {
        let mut waiting = Vec::from_iter(&self.fleet.nodes);
        while !waiting.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            waiting.retain(|node| master(node).is_none_or(|address| address == dead));
        }
        killed.elapsed().as_secs_f64()
    }

    /// Waits for nodes to return to the master at `address`, for a limited time. Returns the time that it has waited.
    async fn wait_for_balance(&self, address: &str) -> Duration {
        let since = Instant::now();
        let enough = self.fleet.nodes.len() * BALANCED_PERCENT / 100 / self.masters.endpoints.len();
        let is_balanced = || self.sessions_per_master().get(address).is_some_and(|count| *count >= enough);
        while !is_balanced() && since.elapsed() < self.args.rest * REBALANCE_RESTS {
            tokio::time::sleep(super::POLL_INTERVAL).await;
        }
        since.elapsed()
    }

    /// Returns the number of hollow nodes by the API address of their master.
    fn sessions_per_master(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::from_iter(self.masters.endpoints.iter().map(|address| (address.clone(), 0)));
        for address in self.fleet.nodes.iter().filter_map(|node| node.session.master()) {
            *counts.entry(address).or_default() += 1;
        }
        counts
    }
}

/// Returns the times of `pods`, which are sorted and not empty, as JSON and as text. `orphans` are the nodes of the
/// killed master.
fn summarize(pods: &[ReadyPod], killed: Instant, orphans: &BTreeSet<&str>) -> (Value, String) {
    let seconds = |pod: &ReadyPod| pod.at.duration_since(killed).as_secs_f64();
    let [first, median, worst] = [0, pods.len() / 2, pods.len() - 1].map(|index| seconds(&pods[index]));
    let orphaned = Vec::from_iter(pods.iter().filter(|pod| orphans.contains(pod.node.as_str())).map(seconds));

    let text = format!(
        "{} new pods Ready: first {first:.2} s, median {median:.2} s, worst {worst:.2} s; on nodes of the dead master \
         {orphaned:.2?}",
        pods.len()
    );
    let value = json!({
        "first_seconds": first, "median_seconds": median, "worst_seconds": worst, "leader_nodes_seconds": orphaned,
    });
    (value, text)
}
