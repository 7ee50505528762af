//! `hactl-bench pods`: measures how fast a node on this machine starts pods and restarts containers, compared with
//! plain Docker in the same run.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::{docker_host, process};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use hactl::cli::client::credentials::KubeconfigFlags;
use hactl::cli::client::{admin, api};
use hactl::cli::output::Progress;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, ApiResource, DeleteParams, DynamicObject, ListParams, PostParams, WatchEvent, WatchParams};
use kubelet::runtime::docker::{DockerBaseline, DockerRuntime};
use kubelet::runtime::{RuntimeService, label};
use serde_json::json;
use tokio_util::sync::CancellationToken;

const IMAGE: &str = "hactl.local/sample:1";
const LABEL: &str = "hactl.io/bench-pods";
const TARGET_SLOWDOWN: f64 = 1.3;
const TARGET_RESTART_TIME: Duration = Duration::from_millis(100);
const STEP_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Measure how fast a local node starts pods and restarts containers, compared with plain Docker
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Measure a node that runs on this machine
  sudo hactl-bench pods node-1")]
pub struct PodsBenchArgs {
    /// Name of the node; it must run on this machine
    node: String,
    /// Number of pods to start sequentially
    #[arg(long, value_name = "N", default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Number of pods to start concurrently
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=200))]
    at_once: u32,
    /// The node's Docker Engine [default: the one that the `docker` command uses]
    #[arg(long, value_name = "SOCKET")]
    docker_host: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl PodsBenchArgs {
    /// Runs the pod start benchmark, prints the results and deletes its pods and containers.
    pub async fn run(self) -> Result<()> {
        let client = self.access.kube_client().await?;
        let node = api::untyped_api::<Node>(client.clone()).get_opt(&self.node).await?;
        let uid = node.and_then(|node| node.metadata.uid).with_context(|| format!("there is no node {}", self.node))?;
        let host = self.docker_host.clone().map_or_else(docker_host::current, Ok)?;
        let engine = DockerRuntime::new(&host, &admin::fetch_status(&self.access).await?.cluster_id, &uid);
        let api = Api::default_namespaced_with(client, &ApiResource::erase::<Pod>(&()));
        let bare = DockerBaseline::connect(&host, IMAGE).await?;
        let stop = CancellationToken::new();
        process::cancel_on_signal(stop.clone())?;
        let measured = stop.run_until_cancelled(self.measure(&api, &engine, &bare)).await;
        bare.remove().await?;
        timed(clear(&api)).await?;
        measured.unwrap_or(Ok(()))
    }

    async fn measure(&self, api: &Api<DynamicObject>, engine: &DockerRuntime, bare: &DockerBaseline) -> Result<()> {
        let mut ours = Vec::new();
        let mut dockers = Vec::new();
        let mut restarts = Vec::new();
        let progress = Progress::new();
        for round in 0..self.rounds {
            progress.update_on_terminal(format!("starting one pod, round {} of {}", round + 1, self.rounds));
            dockers.push(timed(async { Ok(bare.start(round).await?) }).await?.0);
            let (took, uids) = timed(self.start(api, 1)).await?;
            ours.push(took);
            for uid in uids {
                restarts.push(timed(restart(engine, &uid)).await?.1);
            }
        }
        progress.finish();
        compare(&format!("one pod, median of {}", self.rounds), median(ours), median(dockers));
        let restart = median(restarts);
        let ms = restart.as_millis();
        let target = TARGET_RESTART_TIME.as_millis();
        println!(
            "{:<7} container exit to replacement created: median {ms} ms (aim: {target} ms)",
            verdict(restart <= TARGET_RESTART_TIME)
        );
        timed(clear(api)).await?;
        bare.clear().await?;
        let docker =
            timed(async { Ok(try_join_all((0..self.at_once).map(|number| bare.start(number))).await?) }).await?.0;
        bare.clear().await?;
        compare(&format!("{} pods at once", self.at_once), timed(self.start(api, self.at_once)).await?.0, docker);
        Ok(())
    }

    /// Creates `count` pods, waits until a watch reports them as Running, and returns their UIDs.
    async fn start(&self, api: &Api<DynamicObject>, count: u32) -> Result<BTreeSet<String>> {
        let batch = objects::meta::suffix(rand::random());
        let pod: DynamicObject = serde_json::from_value(json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"generateName": "bench-", "labels": {LABEL: batch}},
            "spec": {"nodeSelector": {"kubernetes.io/hostname": self.node}, "containers": [{"name": "app",
            "image": IMAGE}]},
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

/// Kills the pod's container and returns the time from Docker's `die` event until the replacement container is created.
async fn restart(engine: &DockerRuntime, uid: &str) -> Result<Duration> {
    let attempt = async |attempt| {
        let found = engine
            .list_containers(Some(uid))
            .await?
            .into_iter()
            .find(|one| one.label(label::CONTAINER) == "app" && one.attempt() == attempt);
        found.context("the pod's container is not on this engine: run this on the node's machine")
    };
    let first = attempt(0).await?;
    let mut events = engine.get_container_events().await?;
    let restarted = async {
        let mut died = None;
        while let Some(event) = events.next().await {
            match (event.action.as_str(), died) {
                _ if event.pod_uid != uid => {}
                ("die", _) => died = Some(jiff::Timestamp::now()),
                ("start", Some(died)) => return Ok(died),
                _ => {}
            }
        }
        bail!("the Docker event stream ended")
    };
    let (died, ()) = tokio::try_join!(restarted, async { Ok(engine.signal_container(&first.id, "SIGKILL").await?) })?;
    Ok(attempt(1).await?.created.duration_since(died).try_into().unwrap_or_default())
}

async fn clear(api: &Api<DynamicObject>) -> Result<()> {
    let ours = ListParams::default().labels(LABEL);
    api.delete_collection(&DeleteParams::default(), &ours).await?;
    while !api.list_metadata(&ours).await?.items.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn timed<T>(step: impl Future<Output = Result<T>>) -> Result<(Duration, T)> {
    let since = Instant::now();
    let done = tokio::time::timeout(STEP_TIMEOUT, step)
        .await
        .context("timed out waiting for the node; check `kubectl events`")??;
    Ok((since.elapsed(), done))
}

/// Returns the median of `times`, or zero if it is empty.
pub fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// Returns the word that a report prints for a met or missed target.
pub fn verdict(good: bool) -> &'static str {
    if good { "good" } else { "MISSED" }
}

fn compare(what: &str, ours: Duration, docker: Duration) {
    let factor = ours.div_duration_f64(docker);
    let ours = ours.as_millis();
    let docker = docker.as_millis();
    let verdict = verdict(factor <= TARGET_SLOWDOWN);
    println!(
        "{verdict:<7} {what}: {ours} ms from create to Running, Docker alone {docker} ms: {factor:.2} × (aim: \
         {TARGET_SLOWDOWN} ×)"
    );
}
