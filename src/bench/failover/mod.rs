//! `hactl-bench failover`: the gap in accepted writes when the leader's machine loses power.
//!
//! A gap lasts from the `kill -9` until any master acknowledges a write that was sent after it. The killed master is
//! restarted and must catch up before the next kill, so that every gap is measured on a fully healthy cluster.

pub mod killer;
mod writer;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base::command::Command;
use hactl::cli::client::credentials::KubeconfigFlags;
use hactl::cli::client::{admin, api};
use hactl::cli::local::{self, LocalClusterLayout};
use hactl::cli::local_dir;
use hactl::cli::output::{self, ProgressLine, pluralize};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use self::writer::{AcknowledgedWrites, FailoverBenchWriter};
use crate::flags::duration;
use crate::results::summary_json;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longest gap in accepted writes that still counts as a failover; a longer one fails the benchmark.
const MAX_GAP: Duration = Duration::from_secs(60);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// A master of a large cluster loads its state for a long time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// Time of normal writing between two kills, so that each kill hits a cluster in steady state.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// Number of log entries that a member may lag and still count as caught up, since writes continue meanwhile.
const MAX_LAG_ENTRIES: u64 = 200;

/// Kill the leader repeatedly and measure how long no write is accepted
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Kill the leader of the local cluster five times
  sudo hactl-bench failover --kills 5")]
pub struct FailoverBenchArgs {
    /// Number of times to kill the leader
    #[arg(long, value_name = "N", default_value_t = 10)]
    kills: usize,
    /// The local cluster's directory [default: that of $KUBECONFIG, then ~/.hactl/local]
    #[arg(long, value_name = "DIR", env = "HACTL_LOCAL_DIR", hide_env = true)]
    dir: Option<PathBuf>,
    /// Namespace to write to
    #[arg(long, value_name = "NAME", default_value = "default")]
    namespace: String,
    /// Number of concurrent writers [default: one per endpoint]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: Option<u32>,
    /// Payload size of each write, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=500_000))]
    value_size: u32,
    /// Stop killing the leader after this time, in seconds or as 10s, 1m
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    duration: Option<Duration>,
    /// Masters to write to, each as host:port [default: all]
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Minimum time between two writes of one writer, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 5)]
    pace: u64,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct FailoverBenchReport {
    kills: usize,
    /// The gap in accepted writes after each leader kill, in milliseconds.
    gaps_ms: Vec<f64>,
    median_ms: f64,
    p99_ms: f64,
    worst_ms: f64,
    writes_acknowledged: u64,
    writes_lost: Vec<String>,
    /// Write throughput and latency, under the same JSON keys as in the other benchmarks.
    #[serde(flatten)]
    writes: serde_json::Map<String, serde_json::Value>,
}

impl FailoverBenchArgs {
    /// Runs the failover benchmark and prints the report.
    ///
    /// # Errors
    /// Fails if the cluster does not recover or an acknowledged write is lost.
    pub async fn run(self) -> Result<()> {
        let layout = self.layout()?;
        wait_until_healthy(&layout, "before the first kill", HEALTH_TIMEOUT).await?;
        let report = self.write_during(&layout, async |ledger| self.kill_leader_repeatedly(&layout, ledger).await);
        self.print(&report.await?)
    }

    /// Returns the selected local cluster, if it can survive the loss of a master.
    fn layout(&self) -> Result<LocalClusterLayout> {
        let layout = match &self.dir {
            Some(dir) => LocalClusterLayout::load(dir)?,
            None => local_cluster(std::env::var_os("KUBECONFIG"))?,
        };
        anyhow::ensure!(
            layout.spec.masters.len() >= 3,
            "a cluster of {} master(s) cannot lose its leader; use `hactl local up --masters 3`",
            layout.spec.masters.len()
        );
        Ok(layout)
    }

    /// Runs the writers until `kills` has returned its gaps, and then looks for lost writes.
    async fn write_during(
        &self,
        layout: &LocalClusterLayout,
        kills: impl AsyncFnOnce(&AcknowledgedWrites) -> Result<Vec<Duration>>,
    ) -> Result<FailoverBenchReport> {
        let run = format!("bench-{:08x}", rand::random::<u32>());
        let urls = self.urls(layout);
        let count = self.clients.map_or(urls.len(), |clients| clients as usize);
        let ledger = AcknowledgedWrites::new(run, self.namespace.clone(), count);
        let stop = CancellationToken::new();
        let mut writers = tokio::task::JoinSet::new();
        let started = Instant::now();
        for index in 0..count {
            let mut clients = Vec::new();
            for step in 0..urls.len() {
                let url = &urls[(index + step) % urls.len()];
                clients.push(client_for_master(&layout.kubeconfig(), url, CONNECT_TIMEOUT).await?);
            }
            let pace = Duration::from_millis(self.pace);
            let payload = "x".repeat(self.value_size as usize);
            let writer = FailoverBenchWriter { index, clients, ledger: ledger.clone(), pace, payload };
            writers.spawn(writer.run(stop.clone()));
        }
        let gaps = tokio::select! {
            gaps = kills(&ledger) => gaps,
            Some(ended) = writers.join_next() => {
                Err(ended?.err().unwrap_or_else(|| anyhow::anyhow!("a writer stopped early")))
            }
        };
        stop.cancel();
        while let Some(ended) = writers.join_next().await {
            ended??;
        }
        let gaps = gaps?;
        let client = KubeconfigFlags::from_path(layout.kubeconfig()).kube_client().await?;
        let lost = ledger.lost_writes(client.clone()).await?;
        ledger.measured().time = started.elapsed();
        let report = report(gaps, &ledger, lost);
        if report.writes_lost.is_empty() {
            // If writes were lost, the objects stay in the cluster as evidence.
            ledger.clean(client).await?;
        }
        Ok(report)
    }

    fn urls(&self, layout: &LocalClusterLayout) -> Vec<String> {
        if self.endpoints.is_empty() {
            return layout.spec.masters.iter().map(|master| master.url()).collect();
        }
        let url = |text: &String| if text.contains("://") { text.clone() } else { format!("https://{text}") };
        self.endpoints.iter().map(url).collect()
    }

    async fn kill_leader_repeatedly(
        &self,
        layout: &LocalClusterLayout,
        ledger: &AcknowledgedWrites,
    ) -> Result<Vec<Duration>> {
        let program = hactl_program()?;
        let mut gaps = Vec::new();
        let started = Instant::now();
        tokio::time::sleep(SETTLE_TIME).await;
        for round in 1..=self.kills {
            if self.duration.is_some_and(|duration| started.elapsed() >= duration) {
                break;
            }
            let leader = leader(layout).await?;
            ledger.forget_times();
            let killed = Instant::now();
            local::kill(layout, &leader)?;
            let gap = self.gap(ledger, killed).await;
            start_master(&program, layout, &leader).await?;
            let gap = gap.with_context(|| format!("after {leader} was killed"))?;
            output::note(format!("kill {round}/{}: {leader}, gap {} ms", self.kills, gap.as_millis()));
            gaps.push(gap);
            wait_until_healthy(layout, &format!("after kill {round}"), HEALTH_TIMEOUT).await?;
            tokio::time::sleep(SETTLE_TIME).await;
        }
        Ok(gaps)
    }

    async fn gap(&self, ledger: &AcknowledgedWrites, killed: Instant) -> Result<Duration> {
        loop {
            if let Some(acknowledged_at) = ledger.first_after(killed) {
                return Ok(acknowledged_at - killed);
            }
            if killed.elapsed() > MAX_GAP {
                bail!("no write was accepted for {} s; look at `hactl local status` and the logs", MAX_GAP.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn print(&self, report: &FailoverBenchReport) -> Result<()> {
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(report)?);
        } else {
            println!(
                "{}: median {:.0} ms, p99 {:.0} ms, worst {:.0} ms without an accepted write",
                pluralize(report.kills, "kill"),
                report.median_ms,
                report.p99_ms,
                report.worst_ms
            );
            println!(
                "{} acknowledged, {} lost",
                pluralize(report.writes_acknowledged, "write"),
                report.writes_lost.len()
            );
            let times = ["p50_ms", "p90_ms", "p99_ms", "p999_ms", "max_ms"].map(|name| &report.writes[name]);
            let [p50, p90, p99, p999, max] = times;
            println!("write latency: p50 {p50}  p90 {p90}  p99 {p99}  p99.9 {p999}  max {max} (ms)");
        }
        if !report.writes_lost.is_empty() {
            bail!("acknowledged writes were lost: {}", report.writes_lost.join("; "));
        }
        Ok(())
    }
}

/// Creates a Kubernetes API client that connects to the master at `url` with the credentials in `kubeconfig`, without
/// retries.
async fn client_for_master(kubeconfig: &Path, url: &str, timeout: Duration) -> Result<kube::Client> {
    let mut config = KubeconfigFlags::from_path(kubeconfig).config().await?;
    config.cluster_url = url.parse().with_context(|| format!("{url} is not a valid URL"))?;
    config.connect_timeout = Some(timeout);
    config.default_retry = false;
    api::client(config)
}

/// Returns the path of the `hactl` binary that restarts a master, which is in the directory of this program.
fn hactl_program() -> Result<PathBuf> {
    let program = std::env::current_exe()?.with_file_name("hactl");
    anyhow::ensure!(program.exists(), "{} is needed to restart a master", program.display());
    Ok(program)
}

/// Starts the master `name` with the `hactl` binary `program`, and does not wait until it serves.
async fn start_master(program: &Path, layout: &LocalClusterLayout, name: &str) -> Result<()> {
    let start = Command::new(program, RECOVERY_TIMEOUT).args(["local", "start", name, "--no-wait", "--dir"]);
    start.arg(&layout.dir).run().await?;
    Ok(())
}

async fn leader(layout: &LocalClusterLayout) -> Result<String> {
    let since = Instant::now();
    loop {
        if let Some(name) = local::collect(layout).await.leader() {
            return Ok(name.to_owned());
        }
        if since.elapsed() > HEALTH_TIMEOUT {
            bail!("there is no leader; check `hactl local status`");
        }
        tokio::time::sleep(HEALTH_POLL_INTERVAL).await;
    }
}

/// Returns the local cluster that `$KUBECONFIG` belongs to, so that the benchmark targets the same cluster as other
/// commands.
fn local_cluster(kubeconfig: Option<OsString>) -> Result<LocalClusterLayout> {
    let Some(list) = kubeconfig.filter(|list| !list.is_empty()) else {
        return LocalClusterLayout::load(&local_dir::default_dir());
    };
    let file = std::env::split_paths(&list).next().unwrap_or_default();
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !local_dir::has_cluster(dir) {
        bail!(
            "$KUBECONFIG names {}, which is not a local cluster's; this kills processes, so select one with --dir, or \
             unset KUBECONFIG",
            file.display()
        );
    }
    LocalClusterLayout::load(dir)
}

/// Waits until every master is a reachable voter that has caught up with the leader.
async fn wait_until_healthy(layout: &LocalClusterLayout, when: &str, timeout: Duration) -> Result<()> {
    let since = Instant::now();
    let mut progress = None;
    loop {
        let why = match admin::fetch_status(&KubeconfigFlags::from_path(layout.kubeconfig())).await {
            Err(error) => format!("{error:#}"),
            Ok(status) => {
                let ready =
                    |member: &&rpc::pb::MemberStatus| member.voter && member.reachable && member.lag <= MAX_LAG_ENTRIES;
                let count = status.members.iter().filter(ready).count();
                let all = layout.spec.masters.len();
                if count >= all && admin::leader_name(&status).is_some() {
                    return Ok(());
                }
                format!("{count} of {all} masters have caught up")
            }
        };
        if since.elapsed() > timeout {
            bail!("the cluster is not healthy {when}: {why}; `hactl local up` starts what is missing");
        }
        if since.elapsed() > Duration::from_secs(3) {
            progress.get_or_insert_with(|| ProgressLine::start("waiting until the cluster is healthy")).update(&why);
        }
        // The status of a large cluster is costly, and its masters take long to catch up.
        tokio::time::sleep(HEALTH_POLL_INTERVAL.max(since.elapsed() / 10)).await;
    }
}

fn report(gaps: Vec<Duration>, ledger: &AcknowledgedWrites, lost: Vec<String>) -> FailoverBenchReport {
    let gaps_ms: Vec<f64> = gaps.iter().map(|gap| (gap.as_secs_f64() * 1e4).round() / 10.0).collect();
    let mut sorted = gaps_ms.clone();
    sorted.sort_by(f64::total_cmp);
    FailoverBenchReport {
        kills: gaps_ms.len(),
        median_ms: quantile(&sorted, 0.5),
        p99_ms: quantile(&sorted, 0.99),
        worst_ms: sorted.last().copied().unwrap_or_default(),
        gaps_ms,
        writes_acknowledged: ledger.acknowledged(),
        writes_lost: lost,
        writes: summary_json(&ledger.measured()),
    }
}

/// Returns the nearest-rank quantile `part` (0 to 1) of sorted values.
fn quantile(sorted: &[f64], part: f64) -> f64 {
    let rank = (part * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kubeconfig_selects_the_local_cluster() {
        let dir = tempfile::tempdir().expect("dir");
        let file = dir.path().join("admin.kubeconfig");
        let rejected = local_cluster(Some(file.clone().into())).expect_err("no cluster there").to_string();
        assert!(rejected.contains("not a local cluster's"), "{rejected}");
        let (created, _ports) = LocalClusterLayout::load_or_create(dir.path(), 3, 0).expect("plan");
        assert_eq!(local_cluster(Some(file.into())).expect("found").spec.port, created.spec.port);
    }

    #[test]
    fn quantiles_of_gaps() {
        let gaps = [300, 100, 200, 900].map(Duration::from_millis).to_vec();
        let ledger = AcknowledgedWrites::new("r".into(), "default".into(), 1);
        ledger.measured().record_latency(Duration::from_millis(8));
        let report = report(gaps, &ledger, vec![]);
        assert!(report.writes["p99_ms"].as_f64().expect("a number") >= 8.0);
        assert_eq!((report.median_ms, report.p99_ms, report.worst_ms), (200.0, 900.0, 900.0));
        assert_eq!(report.gaps_ms, [300.0, 100.0, 200.0, 900.0]);
        assert_eq!(quantile(&[], 0.5), 0.0);
    }
}
