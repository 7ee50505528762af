//! `hactl bench pods`: how fast a node of this machine starts pods and restarts containers, beside what Docker alone takes for
//! the same in the same run.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, DeleteParams, ListParams, PostParams, WatchEvent, WatchParams};
use kubelet::bench::Bare;
use kubelet::runtime::docker::Docker;
use kubelet::runtime::{Runtime, label};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::super::credentials::Access;
use super::super::{cluster, run};

const IMAGE: &str = "hactl.local/sample:1";
const LABEL: &str = "hactl.io/bench-pods";
const FACTOR_MAX: f64 = 1.3;
const RESTART_MAX: Duration = Duration::from_millis(100);
const STEP_WITHIN: Duration = Duration::from_secs(240);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// How fast a node of this machine starts pods and restarts containers, beside Docker alone
#[derive(Debug, clap::Args)]
pub struct Pods {
    /// The node; it must run on this machine
    node: String,
    /// Pods started one after the other
    #[arg(long, value_name = "N", default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Pods started at once
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=200))]
    at_once: u32,
    /// The node's engine [default: the one that the `docker` command uses]
    #[arg(long, value_name = "SOCKET")]
    docker_host: Option<String>,
    #[command(flatten)]
    access: Access,
}

impl Pods {
    pub async fn run(self) -> Result<()> {
        let client = self.access.kube().await?;
        let node = Api::<Node>::all(client.clone()).get_opt(&self.node).await?;
        let uid = node.and_then(|node| node.metadata.uid).with_context(|| format!("there is no node {}", self.node))?;
        let host = self.docker_host.clone().map_or_else(super::super::docker_host::current, Ok)?;
        let engine = Docker::new(&host, &cluster::status_of(&self.access).await?.cluster_id, &uid);
        let (api, bare) = (Api::default_namespaced(client), Bare::new(&host, IMAGE).await?);
        let stop = CancellationToken::new();
        run::cancel_on_signal(stop.clone())?;
        let measured = stop.run_until_cancelled(self.measure(&api, &engine, &bare)).await;
        bare.remove().await?;
        timed(clear(&api)).await?;
        measured.unwrap_or(Ok(()))
    }

    async fn measure(&self, api: &Api<Pod>, engine: &Docker, bare: &Bare) -> Result<()> {
        let (mut ours, mut dockers, mut restarts) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..self.rounds {
            dockers.push(timed(async { Ok(bare.start(round).await?) }).await?.0);
            let (took, uids) = timed(self.start(api, 1)).await?;
            ours.push(took);
            for uid in uids {
                restarts.push(timed(restart(engine, &uid)).await?.1);
            }
        }
        compare(&format!("one pod, median of {}", self.rounds), median(ours), median(dockers));
        let restart = median(restarts);
        let (ms, aim) = (restart.as_millis(), RESTART_MAX.as_millis());
        println!(
            "{:<7} a container's end to the next being made: median {ms} ms (aim: {aim} ms)",
            verdict(restart <= RESTART_MAX)
        );
        timed(clear(api)).await?;
        bare.clear().await?;
        let docker =
            timed(async { Ok(try_join_all((0..self.at_once).map(|number| bare.start(number))).await?) }).await?.0;
        bare.clear().await?;
        compare(&format!("{} pods at once", self.at_once), timed(self.start(api, self.at_once)).await?.0, docker);
        Ok(())
    }

    /// Makes so many pods, and waits until a watch says that they run; their uids.
    async fn start(&self, api: &Api<Pod>, count: u32) -> Result<BTreeSet<String>> {
        let batch = objects::meta::suffix(rand::random());
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"generateName": "bench-", "labels": {LABEL: batch}},
            "spec": {"nodeSelector": {"kubernetes.io/hostname": self.node}, "containers": [{"name": "app", "image": IMAGE}]},
        }))?;
        let options = PostParams::default();
        try_join_all((0..count).map(|_| api.create(&options, &pod))).await?;
        let mut events = api
            .watch(&WatchParams::default().labels(&format!("{LABEL}={batch}")).fields("status.phase=Running"), "0")
            .await?
            .boxed();
        let mut running = BTreeSet::new();
        while running.len() < count as usize {
            if let WatchEvent::Added(pod) = events.try_next().await?.context("the watch of the pods has ended")? {
                running.extend(pod.metadata.uid);
            }
        }
        Ok(running)
    }
}

/// Kills the pod's container: the time from the engine's event of it until the engine began to make the next.
async fn restart(engine: &Docker, uid: &str) -> Result<Duration> {
    let attempt = async |attempt| {
        let found = engine
            .list(Some(uid))
            .await?
            .into_iter()
            .find(|one| one.label(label::CONTAINER) == "app" && one.attempt() == attempt);
        found.context("the pod's container is not on this engine: run this on the node's machine")
    };
    let (first, mut events) = (attempt(0).await?, engine.events().await?);
    let heard = async {
        let mut died = None;
        while let Some(event) = events.next().await {
            match (event.action.as_str(), died) {
                _ if event.pod_uid != uid => {}
                ("die", _) => died = Some(jiff::Timestamp::now()),
                ("start", Some(died)) => return Ok(died),
                _ => {}
            }
        }
        bail!("the engine tells of no more events")
    };
    let (died, ()) = tokio::try_join!(heard, async { Ok(engine.signal(&first.id, "SIGKILL").await?) })?;
    Ok(attempt(1).await?.created.duration_since(died).try_into().unwrap_or_default())
}

async fn clear(api: &Api<Pod>) -> Result<()> {
    let ours = ListParams::default().labels(LABEL);
    api.delete_collection(&DeleteParams::default(), &ours).await?;
    while !api.list_metadata(&ours).await?.items.is_empty() {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(())
}

async fn timed<T>(step: impl Future<Output = Result<T>>) -> Result<(Duration, T)> {
    let since = Instant::now();
    let done =
        tokio::time::timeout(STEP_WITHIN, step).await.context("the node does not get on; look at `hactl events`")??;
    Ok((since.elapsed(), done))
}

pub fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

pub fn verdict(good: bool) -> &'static str {
    if good { "good" } else { "MISSED" }
}

fn compare(what: &str, ours: Duration, docker: Duration) {
    let (factor, ours, docker) = (ours.div_duration_f64(docker), ours.as_millis(), docker.as_millis());
    let verdict = verdict(factor <= FACTOR_MAX);
    println!(
        "{verdict:<7} {what}: {ours} ms from create to Running, Docker alone {docker} ms: {factor:.2} × (aim: {FACTOR_MAX} ×)"
    );
}
