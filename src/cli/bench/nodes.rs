//! `hactl bench nodes`: this process joins a cluster as many hollow nodes, whose pods only pretend to run.
//!
//! **Invariant:** each is tainted before it is first Ready, so that it gets no pod that does not tolerate it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams};
use serde_json::json;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::super::credentials::Access;
use super::super::progress::{Progress, note};
use super::super::{cluster, run};

/// Their taint, and their label.
const HOLLOW: &str = "hactl.io/hollow";
const AT_ONCE: usize = 16;
const READY_WITHIN: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Be many hollow nodes, whose pods only pretend to run; only pods that tolerate the taint hactl.io/hollow come to them
#[derive(Debug, clap::Args)]
pub struct Nodes {
    /// How many
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// How long they stay once all are Ready [default: until Ctrl-C]
    #[arg(long, value_name = "DURATION", value_parser = super::options::duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    access: Access,
}

/// The nodes of one run.
struct Fleet {
    api: Api<Node>,
    id: String,
    dir: PathBuf,
    address: String,
    token: String,
}

impl Nodes {
    pub async fn run(self) -> Result<()> {
        crate::cli::run::allow_all_files()?;
        let dir = tempfile::Builder::new()
            .prefix("hactl-hollow-")
            .tempdir_in("/dev/shm")
            .context("cannot write to /dev/shm")?;
        let fleet = Fleet {
            api: Api::all(self.access.kube().await?),
            id: objects::meta::suffix(rand::random()),
            dir: dir.path().to_owned(),
            address: cluster::living(&self.access).await?,
            token: cluster::create_token(&self.access, false, true, READY_WITHIN, "hactl bench nodes").await?,
        };
        let (stop, mut kubelets) = (CancellationToken::new(), JoinSet::new());
        run::cancel_on_signal(stop.clone())?;
        let ran = stop.run_until_cancelled(self.be(&fleet, &mut kubelets, &stop)).await;
        stop.cancel();
        kubelets.join_all().await;
        cluster::revoke_token(&self.access, &rpc::token::Token::parse(&fleet.token)?.id).await?;
        let removed = futures::stream::iter(0..self.count).map(|number| fleet.remove(number)).buffer_unordered(AT_ONCE);
        removed
            .try_collect::<()>()
            .await
            .with_context(|| format!("remove them with `kubectl delete nodes -l {HOLLOW}`"))?;
        note("the hollow nodes are removed");
        ran.unwrap_or(Ok(()))
    }

    async fn be(
        &self,
        fleet: &Fleet,
        kubelets: &mut JoinSet<Result<(), kubelet::Error>>,
        stop: &CancellationToken,
    ) -> Result<()> {
        let (since, mut progress) = (Instant::now(), Progress::start(format!("{} hollow nodes join", self.count)));
        let mut joins = futures::stream::iter(0..self.count).map(|number| fleet.join(number)).buffer_unordered(AT_ONCE);
        while let Some(config) = joins.try_next().await? {
            kubelets.spawn(kubelet::bench::run_hollow(config, stop.child_token()));
        }
        while let ready = fleet.ready().await?
            && ready < kubelets.len()
        {
            if let Some(ended) = kubelets.try_join_next() {
                ended?.context("a hollow node has ended")?;
            }
            if since.elapsed() > READY_WITHIN {
                bail!("only {ready} are Ready after {} s; look at `hactl cluster status`", READY_WITHIN.as_secs());
            }
            progress.detail(&format!("{ready} are Ready"));
            tokio::time::sleep(LOOK_EVERY).await;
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

impl Fleet {
    fn name(&self, number: u32) -> String {
        format!("hollow-{}-{number}", self.id)
    }

    async fn join(&self, number: u32) -> Result<kubelet::Config> {
        let name = self.name(number);
        let asked = master::Join {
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
        let mut joined = master::join(&asked).await?;
        let marks = json!({"metadata": {"labels": {HOLLOW: "true"}}, "spec": {"taints": [{"key": HOLLOW, "effect": "NoSchedule"}]}});
        self.api.patch(&name, &PatchParams::default(), &Patch::Merge(marks)).await?;
        let first = number as usize % joined.masters.len().max(1);
        joined.masters.rotate_left(first);
        Ok(kubelet::Config {
            data_dir: asked.data_dir,
            cluster_id: joined.cluster_id,
            epoch: joined.epoch,
            node_name: name,
            node_uid: joined.node_uid.context("the masters made no node")?,
            masters: joined.masters,
            labels: [(format!("{HOLLOW}-run"), self.id.clone())].into(),
            ..kubelet::Config::default()
        })
    }

    async fn ready(&self) -> Result<usize> {
        let nodes = self.api.list(&ListParams::default().labels(&format!("{HOLLOW}-run={}", self.id))).await?;
        let conditions = nodes.into_iter().filter_map(|node| node.status?.conditions).flatten();
        Ok(conditions.filter(|condition| condition.type_ == "Ready" && condition.status == "True").count())
    }

    async fn remove(&self, number: u32) -> Result<()> {
        match self.api.delete(&self.name(number), &DeleteParams::default()).await {
            // It had not joined yet.
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            deleted => Ok(deleted.map(drop)?),
        }
    }
}
