//! The `chaos figures` command: availability benchmarks that measure how long the cluster is unavailable when a part of
//! it fails, and compare that with its targets. Each has one file and one entry in `ALL`.
//!
//! The `probe` workload writes continuously. A write gap lasts from the last write accepted before a fault took effect
//! to the next accepted write. The cluster is healthy again before each fault.

mod controllers;
mod false_evictions;
mod follower;
mod leader_killed;
mod leader_partitioned;
mod node_killed;
mod probe;
mod restarts;
mod topology;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::history::Micros;
use super::report::{format_micros, gap_at, quantile};
use super::targets::{Capability, ClusterSpec, Target, TargetArgs};
use super::{Recorders, RunningChaosTest, command};
use crate::{SeededRng, parse_duration};

/// The kind of cluster that an availability benchmark needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKind {
    /// Only masters.
    Masters,
    /// Masters and two nodes.
    Nodes,
    /// Masters on machines that can be partitioned from each other.
    Machines,
    /// Masters and two nodes, on machines that can be partitioned.
    MachinesAndNodes,
}

type MeasureFn = for<'a> fn(
    &'a mut AvailabilityBenchmarkContext,
) -> Pin<Box<dyn Future<Output = Result<AvailabilityBenchmarkResult>> + Send + 'a>>;

/// A benchmark that measures the cluster's availability under one kind of failure.
pub struct AvailabilityBenchmark {
    /// The name by which the benchmark is selected and reported.
    pub name: &'static str,
    /// Description of the target that the result must meet.
    pub objective: &'static str,
    /// The kind of cluster that the benchmark needs.
    pub requires: ClusterKind,
    /// Settings that differ from the defaults for this benchmark.
    settings: &'static [(&'static str, &'static str)],
    /// Default duration, for benchmarks that run for a fixed time.
    default_duration: Duration,
    measure: MeasureFn,
}

/// All availability benchmarks of `chaos figures`.
pub const ALL: &[AvailabilityBenchmark] = &[
    AvailabilityBenchmark {
        name: "leader-killed",
        objective: "last to next accepted write: median at most 500 ms, p99 at most 1.5 s",
        requires: ClusterKind::Masters,
        settings: &[],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(leader_killed::measure(bench)),
    },
    AvailabilityBenchmark {
        name: "restarts",
        objective: "planned restart of every master under load: no request fails with retries, none takes more than 500 ms",
        requires: ClusterKind::Masters,
        settings: &[],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(restarts::measure(bench)),
    },
    AvailabilityBenchmark {
        name: "controllers",
        objective: "after loss of the leader controllers act within 1 s of the new leader's first write",
        requires: ClusterKind::Masters,
        settings: &[],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(controllers::measure(bench)),
    },
    AvailabilityBenchmark {
        name: "follower",
        objective: "a follower that was down under load catches up without slowing writes",
        requires: ClusterKind::Masters,
        settings: &[],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(follower::measure(bench)),
    },
    AvailabilityBenchmark {
        name: "node-killed",
        objective: "a dead node's pods run elsewhere within 15 s",
        requires: ClusterKind::Nodes,
        settings: &[],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(node_killed::measure(bench, false, Duration::from_secs(15))),
    },
    AvailabilityBenchmark {
        name: "node-killed-tuned",
        objective: "the same within 5 s, with node-monitor-grace-period and pod-eviction-timeout at 1 s",
        requires: ClusterKind::Nodes,
        settings: &[("node-monitor-grace-period", "1s"), ("pod-eviction-timeout", "1s")],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(node_killed::measure(bench, false, Duration::from_secs(5))),
    },
    AvailabilityBenchmark {
        name: "machine-killed",
        objective: "a machine that leads and runs pods dies: pods elsewhere within 15 s, and the gap of a killed leader",
        requires: ClusterKind::Nodes,
        settings: &[],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(node_killed::measure(bench, true, Duration::from_secs(15))),
    },
    AvailabilityBenchmark {
        name: "cut-off",
        objective: "the leader is cut off: a write is accepted within 2 s, and the old leader serves no stale read",
        requires: ClusterKind::Machines,
        settings: &[],
        default_duration: Duration::ZERO,
        measure: |bench| Box::pin(leader_partitioned::measure(bench)),
    },
    AvailabilityBenchmark {
        name: "topology",
        objective: "one-way and flapping partitions: at most one change of leader per change of topology",
        requires: ClusterKind::Machines,
        settings: &[],
        default_duration: Duration::from_secs(1_800),
        measure: |bench| Box::pin(topology::measure(bench)),
    },
    AvailabilityBenchmark {
        name: "needless",
        objective: "10 % of packets lost, every core busy: no pod is moved",
        requires: ClusterKind::MachinesAndNodes,
        settings: &[],
        default_duration: Duration::from_secs(3_600),
        measure: |bench| Box::pin(false_evictions::measure(bench)),
    },
];

/// The result of one availability benchmark.
pub struct AvailabilityBenchmarkResult {
    summary: String,
    /// Whether the result meets the benchmark's objective.
    passed: bool,
}

/// The cluster and parameters with which an availability benchmark runs.
pub struct AvailabilityBenchmarkContext {
    session: RunningChaosTest,
    kills: usize,
    duration: Duration,
    follower_downtime: Duration,
    spinners: Option<usize>,
}

/// Arguments of `chaos figures`.
#[derive(Debug, clap::Args)]
pub struct AvailabilityBenchmarkArgs {
    /// Run only these benchmarks, as named by `chaos list` [default: all that the target supports]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
    /// Number of times that the leader is killed or partitioned
    #[arg(long, value_name = "N", default_value_t = 100)]
    kills: usize,
    /// Duration of the partition and packet loss benchmarks [default: 30m and 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// How long the follower stays down
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    away: Duration,
    /// Number of threads that keep the CPUs busy during packet loss; use fewer on a loaded machine [default: one per
    /// core]
    #[arg(long, value_name = "N")]
    spinners: Option<usize>,
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<std::path::PathBuf>,
    /// The cluster to run on.
    #[command(flatten)]
    pub target_args: TargetArgs,
}

impl AvailabilityBenchmarkArgs {
    /// Runs the selected benchmarks and prints their results.
    ///
    /// # Errors
    /// Fails if a benchmark cannot be run or misses its objective.
    pub async fn run(self) -> Result<()> {
        for name in &self.only {
            if !ALL.iter().any(|figure| figure.name == *name) {
                bail!("there is no figure `{name}`; `chaos list` shows them");
            }
        }
        let seed = self.seed.unwrap_or_else(command::fresh_seed);
        let chosen =
            |figure: &&AvailabilityBenchmark| self.only.is_empty() || self.only.iter().any(|name| name == figure.name);
        let mut bad = Vec::new();
        let mut rows = Vec::new();
        for (number, figure) in ALL.iter().filter(chosen).enumerate() {
            match self.run_benchmark(figure, seed + number as u64).await.with_context(|| figure.name)? {
                None => println!("{:<18} -       needs --target lab ({})", figure.name, figure.objective),
                Some(found) => {
                    println!(
                        "{:<18} {:<7} {}",
                        figure.name,
                        if found.passed { "good" } else { "MISSED" },
                        found.summary
                    );
                    println!("{:<18}         aim: {}", "", figure.objective);
                    rows.push(serde_json::json!({
                        "name": figure.name, "aim": figure.objective, "good": found.passed, "found": found.summary,
                    }));
                    if !found.passed {
                        bad.push(figure.name);
                    }
                }
            }
        }
        if let Some(path) = &self.json {
            std::fs::write(path, serde_json::to_vec_pretty(&rows)?)?;
        }
        if !bad.is_empty() {
            bail!("objectives missed: {}", bad.join(", "));
        }
        Ok(())
    }

    async fn run_benchmark(
        &self,
        figure: &AvailabilityBenchmark,
        seed: u64,
    ) -> Result<Option<AvailabilityBenchmarkResult>> {
        let nodes = if matches!(figure.requires, ClusterKind::Nodes | ClusterKind::MachinesAndNodes) { 2 } else { 0 };
        let settings = figure.settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let target =
            self.target_args.create(ClusterSpec { masters: 3, nodes, settings, ..ClusterSpec::default() }, seed)?;
        let abilities = target.capabilities();
        let machines = matches!(figure.requires, ClusterKind::Machines | ClusterKind::MachinesAndNodes);
        if machines && !abilities.contains(&Capability::Partitions) {
            return Ok(None);
        }
        eprintln!("measuring {}", figure.name);
        let measured = self.run_on_target(figure, &target, seed).await;
        target.down(measured.is_err()).await?;
        measured.map(Some)
    }

    async fn run_on_target(
        &self,
        figure: &AvailabilityBenchmark,
        target: &Arc<dyn Target>,
        seed: u64,
    ) -> Result<AvailabilityBenchmarkResult> {
        target.up().await?;
        let session = RunningChaosTest::begin(target.clone(), SeededRng::new(seed), seed).await?;
        let mut bench = AvailabilityBenchmarkContext {
            session,
            kills: self.kills,
            duration: self.duration.unwrap_or(figure.default_duration),
            follower_downtime: self.away,
            spinners: self.spinners,
        };
        let found = tokio::select! {
            found = (figure.measure)(&mut bench) => found,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        };
        bench.session.end().await?;
        found
    }
}

/// Timeout for the first accepted write after a fault.
const WRITE_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time between two faults, so that each fault hits a cluster in its steady state.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl AvailabilityBenchmarkContext {
    fn probe(&mut self) -> Recorders {
        self.session.start(&[&probe::PROBE], false)
    }

    /// Waits until writes are accepted again, and returns the write gap caused by the fault that began at `at`.
    async fn write_gap(&self, at: Micros) -> Result<Micros> {
        let history = &self.session.context.history;
        let struck = history.now();
        let since = std::time::Instant::now();
        while history.accepted_after(struck).is_none() {
            if since.elapsed() > WRITE_RECOVERY_TIMEOUT {
                bail!("no write was accepted for {} s", WRITE_RECOVERY_TIMEOUT.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        gap_at(&history.record().operations, at).context("no write was accepted")
    }

    /// Waits until the cluster is healthy and has settled, and returns the leader's name.
    async fn wait_until_settled(&self) -> Result<String> {
        self.session.context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        self.session.context.wait_for_leader(RECOVERY_TIMEOUT).await
    }
}

/// Sorts the durations and formats their median, p99 and maximum.
fn format_distribution(times: &mut [Micros]) -> String {
    times.sort_unstable();
    let at = |part| format_micros(quantile(times, part));
    format!(
        "median {}, p99 {}, longest {} of {}",
        at(0.5),
        at(0.99),
        format_micros(times.last().copied().unwrap_or_default()),
        times.len()
    )
}
