//! The `chaos run` command: runs one scenario on one target and writes its report.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;

use super::report::{Report, ReportHeader};
use super::scenarios::{ChaosScenario, Schedule};
use super::targets::{Target, TargetArgs};
use super::{RunSpec, RunningChaosTest, check_capabilities, cluster_spec, nemeses, run_spec, take_record};
use crate::{SeededRng, parse_duration};

/// Arguments of `chaos run`.
#[derive(Debug, Default, clap::Args)]
pub struct RunArgs {
    /// Name of the scenario, as shown by `chaos list`
    #[arg(long, value_name = "NAME")]
    scenario: String,
    /// How long to inject random faults, such as `60s` or `10m` [default: set by the scenario]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// Seed for choosing the faults [default: a new one, which is printed]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// The cluster to run on.
    #[command(flatten)]
    pub target_args: TargetArgs,
    /// Number of masters (targets local and lab) [default: set by the scenario]
    #[arg(long, value_name = "N")]
    masters: Option<usize>,
    /// Number of nodes (targets local and lab) [default: set by the scenario]
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// Nemeses of the scenario to leave out
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    without: Vec<String>,
    /// Maximum number of concurrent faults [default: set by the scenario]
    #[arg(long, value_name = "N")]
    at_once: Option<usize>,
    /// Multiply the clients' pauses between requests by this factor, to reduce the load on a busy machine
    /// [default: set by the scenario]
    #[arg(long, value_name = "TIMES", value_parser = clap::value_parser!(u64).range(1..=1000))]
    pace: Option<u64>,
    /// Directory for report.html, report.json and history.jsonl [default: a new directory, which is printed]
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Keep the cluster's data and logs even if all checks pass
    #[arg(long)]
    keep: bool,
}

/// Returns a new seed derived from the current time.
pub fn fresh_seed() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |since| since.as_nanos() as u64) & 0xFFFF_FFFF
}

/// Returns a token that is cancelled by Ctrl-C. A second Ctrl-C exits the process.
pub fn interrupted() -> CancellationToken {
    let token = CancellationToken::new();
    let cancelled = token.clone();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            eprintln!("healing the faults; press Ctrl-C again to exit immediately");
            cancelled.cancel();
            if tokio::signal::ctrl_c().await.is_ok() {
                std::process::exit(130);
            }
        }
    });
    token
}

impl RunArgs {
    /// Returns the arguments that run a scenario with its defaults on the target `lab`.
    pub(super) fn in_lab(scenario: &str, hactl: Option<PathBuf>, seed: u64) -> Self {
        let target_args = TargetArgs { target: "lab".to_owned(), hactl, ..TargetArgs::default() };
        Self { scenario: scenario.to_owned(), seed: Some(seed), target_args, ..Self::default() }
    }

    fn spec(&self, scenario: &ChaosScenario) -> Result<RunSpec> {
        for name in &self.without {
            nemeses::find(name)?;
        }
        let mut selected = scenario.nemeses()?;
        selected.retain(|nemesis| !self.without.iter().any(|name| name == nemesis.name));

        let mut schedule = scenario.schedule;
        if let Schedule::Random { at_once, duration, .. } = &mut schedule {
            *at_once = self.at_once.unwrap_or(*at_once).max(1);
            *duration = self.duration.unwrap_or(*duration);
        } else if self.at_once.is_some() || self.duration.is_some() {
            bail!("the scenario {} is a fixed sequence, and takes neither --duration nor --at-once", scenario.name);
        }
        Ok(RunSpec { workloads: scenario.workloads()?, nemeses: selected, schedule })
    }

    /// Runs the scenario and writes the report.
    ///
    /// # Errors
    /// Fails if a checker does not pass or the run could not be completed.
    pub async fn run(self) -> Result<()> {
        self.run_until(interrupted()).await
    }

    /// Like [`Self::run`], and ends the faults early when `stop` is cancelled.
    pub(super) async fn run_until(&self, stop: CancellationToken) -> Result<()> {
        let scenario = ChaosScenario::find(&self.scenario)?;
        let script = self.spec(scenario)?;
        let seed = self.seed.unwrap_or_else(fresh_seed);
        let masters = self.masters.unwrap_or(scenario.masters);
        let nodes = self.nodes.unwrap_or(scenario.nodes);
        let target = self.target_args.create(cluster_spec(masters, nodes, &script), seed)?;
        check_capabilities(&*target, &script.nemeses)?;

        let directory =
            self.report.clone().unwrap_or_else(|| std::env::temp_dir().join(format!("hactl-chaos-report-{seed}")));
        std::fs::create_dir_all(&directory).with_context(|| format!("failed to create {}", directory.display()))?;
        eprintln!("scenario {} on {}, seed {seed}", self.scenario, target.name());
        let performed = self.run_on_target(&target, &script, scenario, seed, stop).await;
        let holds = performed.as_ref().is_ok_and(Report::passed);
        let ended = target.down(self.keep || !holds).await.context("cannot clean up");
        let report = performed.with_context(|| format!("seed {seed}; the cluster's data is kept"))?;
        report.write(&directory)?;
        print!("{}", report.summary());
        println!("report: {}", directory.join("report.html").display());
        ended?;
        if !holds {
            bail!("checks failed or were inconclusive with seed {seed}; the cluster's data is kept");
        }
        Ok(())
    }

    /// Returns the command line that repeats this run.
    fn repeat_command(&self, scenario: &ChaosScenario, target: &str, seed: u64) -> String {
        let mut command = format!("chaos run --scenario {} --target {target} --seed {seed}", scenario.name);
        if let Some(duration) = self.duration {
            command = format!("{command} --duration {}s", duration.as_secs());
        }
        let counts = [("masters", self.masters), ("nodes", self.nodes), ("at-once", self.at_once)];
        for (flag, count) in counts.into_iter().filter_map(|(flag, count)| Some((flag, count?))) {
            command = format!("{command} --{flag} {count}");
        }
        if let Some(pace) = self.pace {
            command = format!("{command} --pace {pace}");
        }
        if !self.without.is_empty() {
            command = format!("{command} --without {}", self.without.join(","));
        }
        for setting in &self.target_args.settings {
            command = format!("{command} --set {setting}");
        }
        command
    }

    async fn run_on_target(
        &self,
        target: &Arc<dyn Target>,
        script: &RunSpec,
        scenario: &ChaosScenario,
        seed: u64,
        stop: CancellationToken,
    ) -> Result<Report> {
        target.up().await?;
        let mut session = RunningChaosTest::begin(target.clone(), SeededRng::new(seed), seed).await?;
        session.pace = self.pace.unwrap_or(scenario.pace);
        if script.nemeses.iter().any(|nemesis| nemesis.name == "certificates") {
            session.context.certificate_ttl = Some(nemeses::CERTIFICATE_LIFE);
        }
        // Copying the history blocks the clients, which would distort the measurements of a sequence.
        if matches!(script.schedule, Schedule::Random { .. }) {
            let history = session.context.history.clone();
            let stop = session.observers.stop.clone();
            session.observers.tasks.spawn(async move { super::observe::report_progress(&history, stop).await });
        }
        let performed = run_spec(&mut session, script, stop).await;
        let history = session.context.history.clone();
        session.end().await?;
        performed?;
        let title = ReportHeader {
            scenario: scenario.name.to_owned(),
            about: scenario.about.to_owned(),
            target: target.name().to_owned(),
            seed,
            masters: target.masters().into_iter().map(|master| master.name).collect(),
            nodes: target.nodes().len(),
            nemeses: script.nemeses.iter().map(|nemesis| (nemesis.name.to_owned(), nemesis.about.to_owned())).collect(),
            workloads: script.workloads.iter().map(|one| (one.name.to_owned(), one.about.to_owned())).collect(),
            repeat: self.repeat_command(scenario, target.name(), seed),
        };
        Ok(Report::new(title, take_record(&history)))
    }
}
