//! `hactl bench nodes`: joins this process to a cluster as many hollow nodes, whose pods are only simulated (like
//! kubemark).
//!
//! **Invariant:** each hollow node is tainted before it first becomes Ready, so only pods that tolerate the taint are
//! scheduled to it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::process;
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use serde_json::json;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::options;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::client::{admin, api};
use crate::cli::output::{ProgressLine, note};

/// Key of the taint and of the label on hollow nodes.
const HOLLOW: &str = "hactl.io/hollow";
const CONCURRENCY: usize = 16;
const READY_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Simulate many hollow nodes; only pods that tolerate the taint hactl.io/hollow are scheduled to them
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Simulate 100 nodes for a minute
  hactl bench nodes --count 100 --duration 1m")]
pub struct HollowNodesBenchArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// How long to keep the nodes after all are Ready [default: until Ctrl-C]
    #[arg(long, value_name = "DURATION", value_parser = options::duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// The hollow nodes of one benchmark run, and the credentials with which they join.
struct HollowNodeFleet {
    api: Api<DynamicObject>,
    id: String,
    dir: PathBuf,
    address: String,
    token: String,
}

impl HollowNodesBenchArgs {
    /// Joins the hollow nodes, runs them until the duration ends or a signal arrives, and deletes them.
    pub async fn run(self) -> Result<()> {
        process::raise_open_file_limit()?;
        let dir = tempfile::Builder::new()
            .prefix("hactl-hollow-")
            .tempdir_in("/dev/shm")
            .context("cannot write to /dev/shm")?;
        let fleet = HollowNodeFleet {
            api: api::untyped_api::<Node>(self.access.kube_client().await?),
            id: objects::meta::suffix(rand::random()),
            dir: dir.path().to_owned(),
            address: admin::reachable_master(&self.access).await?,
            token: admin::create_token(&self.access, false, true, READY_TIMEOUT, "hactl bench nodes").await?,
        };
        let (stop, mut kubelets) = (CancellationToken::new(), JoinSet::new());
        process::cancel_on_signal(stop.clone())?;
        let ran = stop.run_until_cancelled(self.run_fleet(&fleet, &mut kubelets, &stop)).await;
        stop.cancel();
        kubelets.join_all().await;
        admin::revoke_token(&self.access, &rpc::token::JoinToken::parse(&fleet.token)?.id).await?;
        let removed =
            futures::stream::iter(0..self.count).map(|number| fleet.remove(number)).buffer_unordered(CONCURRENCY);
        removed
            .try_collect::<()>()
            .await
            .with_context(|| format!("remove them with `kubectl delete nodes -l {HOLLOW}`"))?;
        note("the hollow nodes are removed");
        ran.unwrap_or(Ok(()))
    }

    async fn run_fleet(
        &self,
        fleet: &HollowNodeFleet,
        kubelets: &mut JoinSet<Result<(), kubelet::Error>>,
        stop: &CancellationToken,
    ) -> Result<()> {
        let (since, mut progress) = (Instant::now(), ProgressLine::start(format!("{} hollow nodes join", self.count)));
        let mut joins =
            futures::stream::iter(0..self.count).map(|number| fleet.join(number)).buffer_unordered(CONCURRENCY);
        while let Some(config) = joins.try_next().await? {
            kubelets.spawn(kubelet::bench::run_hollow(config, stop.child_token()));
        }
        while let ready = fleet.ready().await?
            && ready < kubelets.len()
        {
            if let Some(ended) = kubelets.try_join_next() {
                ended?.context("a hollow node exited")?;
            }
            if since.elapsed() > READY_TIMEOUT {
                bail!("only {ready} are Ready after {} s; look at `hactl cluster status`", READY_TIMEOUT.as_secs());
            }
            progress.update(&format!("{ready} are Ready"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        progress.done("all are Ready");
        println!(
            "{} nodes Ready after {:.1} s, with the label and the taint {HOLLOW}",
            self.count,
            since.elapsed().as_secs_f64()
        );
        tokio::time::sleep(self.duration.unwrap_or(Duration::MAX)).await;
        println!("{} of {} are Ready at the end", fleet.ready().await?, self.count);
        Ok(())
    }
}

impl HollowNodeFleet {
    fn name(&self, number: u32) -> String {
        format!("hollow-{}-{number}", self.id)
    }

    async fn join(&self, number: u32) -> Result<kubelet::Config> {
        let name = self.name(number);
        let request = master::ClusterJoinOptions {
            data_dir: self.dir.join(&name),
            address: self.address.clone(),
            token: self.token.clone(),
            master: None,
            node: Some(name.clone()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            nonce: format!("{:032x}", rand::random::<u128>()),
            replaces: None,
            epoch: 0,
        };
        let mut joined = master::join(&request).await?;
        let marks = json!({
            "metadata": {"labels": {HOLLOW: "true"}}, "spec": {"taints": [{"key": HOLLOW, "effect": "NoSchedule"}]},
        });
        self.api.patch(&name, &PatchParams::default(), &Patch::Merge(marks)).await?;
        let first = number as usize % joined.masters.len().max(1);
        joined.masters.rotate_left(first);
        Ok(kubelet::Config {
            data_dir: request.data_dir,
            cluster_id: joined.cluster_id,
            epoch: joined.epoch,
            node_name: name,
            node_uid: joined.node_uid.context("the join response has no node UID")?,
            masters: joined.masters,
            labels: [(format!("{HOLLOW}-run"), self.id.clone())].into(),
            ..kubelet::Config::default()
        })
    }

    async fn ready(&self) -> Result<usize> {
        let nodes = self.api.list(&ListParams::default().labels(&format!("{HOLLOW}-run={}", self.id))).await?;
        Ok(nodes.iter().filter(|node| api::is_node_ready(node)).count())
    }

    async fn remove(&self, number: u32) -> Result<()> {
        match self.api.delete(&self.name(number), &DeleteParams::default()).await {
            // It had not joined yet.
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            deleted => Ok(deleted.map(drop)?),
        }
    }
}
