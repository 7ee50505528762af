//! The `chaos sim` command: runs each seed in its own process, and shrinks the faults or the plan of a failing seed.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream;

use super::mutants::MutationTestBug;
use super::{SimulationOptions, SimulationReport, failover};
use crate::generator::{self, Plan};
use crate::parse_duration;

/// Wall-clock timeout for one simulation. Exceeding it means a busy loop in which virtual time does not advance.
const WALL_CLOCK_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of seeds after which the totals are printed, so that a run that is ended early still has a result.
const PROGRESS_SEEDS: u64 = 5;
/// The pace of a drill that looks for an injected bug. It needs no load from the workloads.
const DRILL_MUTANT_PACE: u64 = 16;

/// A possibly empty list of indexes into a simulation's fault schedule.
#[derive(Clone, Debug)]
struct FaultIndexes(Vec<usize>);

fn parse_fault_indexes(text: &str) -> Result<FaultIndexes, String> {
    let numbers = text.split(',').filter(|one| !one.is_empty()).map(str::parse).collect::<Result<_, _>>();
    numbers.map(FaultIndexes).map_err(|_| "write for example 0,4,7".to_owned())
}

fn parse_fault_name(name: &str) -> Result<String, String> {
    let known = super::faults::ALL.iter().any(|fault| fault.name == name);
    if known { Ok(name.to_owned()) } else { Err("there is no such fault; `chaos list` shows them".to_owned()) }
}

fn parse_workload_name(name: &str) -> Result<String, String> {
    let known = super::workloads::ALL.iter().any(|workload| workload.name == name);
    if known { Ok(name.to_owned()) } else { Err("there is no such workload; `chaos list` shows them".to_owned()) }
}

fn parse_drill_name(name: &str) -> Result<String, String> {
    let known = super::drills::ALL.iter().any(|drill| drill.name == name) || failover::plan(name, 0).is_some();
    if known { Ok(name.to_owned()) } else { Err("there is no such drill; `chaos list` shows them".to_owned()) }
}

/// Arguments of `chaos sim`.
#[derive(Clone, Debug, clap::Args)]
pub struct SimulationArgs {
    /// The first seed [default: a new one, printed]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// How many seeds, counting up from the first
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seeds: u64,
    #[arg(long, value_name = "NUMBER", default_value_t = 3)]
    masters: u64,
    /// Number of nodes; 0 simulates only the replicated store
    #[arg(long, value_name = "NUMBER", default_value_t = 3)]
    nodes: u64,
    /// How long to inject faults, in virtual time, such as `60s` or `10m`
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_duration)]
    duration: Duration,
    /// Multiply all pauses by this factor [default: chosen by the seed]
    #[arg(long, value_name = "NUMBER")]
    pace: Option<u64>,
    /// Multiply the heartbeat interval and the election timeouts by this factor
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    timings: u64,
    /// Choose only from these faults, as named by `chaos list`, such as `kill,halves`
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = parse_fault_name)]
    faults: Vec<String>,
    /// Leave out these workloads, as named by `chaos list`, such as `jobs,hoard`
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = parse_workload_name)]
    without: Vec<String>,
    /// Inject only these of the seed's faults, by index, such as `0,4,7`
    #[arg(long, value_name = "NUMBERS", value_parser = parse_fault_indexes)]
    only: Option<FaultIndexes>,
    /// Run this scripted failure instead of random faults and clients, as `chaos list` shows them
    #[arg(long, value_name = "NAME", value_parser = parse_drill_name, conflicts_with = "faults")]
    drill: Option<String>,
    /// Run the failover plan in this JSON file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["faults", "drill"])]
    plan: Option<PathBuf>,
    /// Write the event trace to this file; `-` prints it
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Number of seeds to run in parallel
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    jobs: usize,
    /// Do not reduce a failing seed to a minimal set of faults
    #[arg(long)]
    no_shrink: bool,
    /// Inject this known bug; an optimized build needs `--features mutants`
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// Run the simulation in this process and print its report as JSON
    #[arg(long, hide = true)]
    alone: bool,
}

impl SimulationArgs {
    /// Runs all seeds in child processes and prints their results.
    ///
    /// # Errors
    /// Fails if an invariant is violated or a simulation cannot be run.
    pub async fn run(self) -> Result<()> {
        let first = self.seed.unwrap_or_else(|| {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            now.map_or(0, |since| since.as_nanos() as u64) & 0xFFFF_FFFF
        });
        let began = std::time::Instant::now();
        let seeds = stream::iter(first..first + self.seeds);
        let mut reports = seeds.map(|seed| self.run_child(seed, self.only())).buffered(self.jobs.max(1));
        let mut virtual_seconds = 0.0;
        let mut cpu_seconds = 0.0;
        let mut failed = Vec::new();
        let totals = |seeds: u64, virtual_seconds: f64, cpu_seconds: f64, failed: usize| {
            let hours = virtual_seconds / 3600.0;
            let wall = began.elapsed().as_secs_f64();
            let cost = format!("{cpu_seconds:.1} s of one core: {:.0} × real time", virtual_seconds / cpu_seconds);
            format!("{seeds} seeds, {hours:.2} virtual hours in {wall:.1} s, {cost}; {failed} failed")
        };
        let mut done = 0;
        let mut steps = generator::Tally::default();
        while let Some(report) = reports.next().await {
            let report = report?;
            virtual_seconds += report.virtual_seconds;
            cpu_seconds += report.cpu_seconds;
            steps.add(&report.steps);
            println!("{}", line(&report));
            if !report.violations.is_empty() {
                self.print_failure(&report)?;
                failed.push(report);
            }
            done += 1;
            if done % PROGRESS_SEEDS == 0 && done < self.seeds {
                println!("so far {}", totals(done, virtual_seconds, cpu_seconds, failed.len()));
            }
        }
        println!("{}", totals(done, virtual_seconds, cpu_seconds, failed.len()));
        if !steps.is_empty() {
            println!("carried out: {steps}");
        }
        if let Some(report) = failed.first() {
            let arguments = match self.plan(report.seed)? {
                Some(plan) if !self.no_shrink => self.shrink_plan(plan, report).await?.arguments(report.seed, None),
                None if !self.no_shrink && self.drill.is_none() => {
                    self.arguments(report.seed, Some(self.shrink(report).await?.as_slice()))
                }
                _ => self.arguments(report.seed, self.only().as_deref()),
            };
            println!("again: cargo run -p chaos -- {}", arguments.join(" "));
            bail!("{} of {} seeds violate an invariant, the first is {}", failed.len(), self.seeds, report.seed);
        }
        Ok(())
    }

    /// Returns whether this process should run the simulation itself instead of spawning children.
    pub fn is_in_process(&self) -> bool {
        self.alone
    }

    /// Runs one simulation in this process.
    ///
    /// # Errors
    /// When its trace or report cannot be written.
    pub fn run_in_process(&self) -> Result<()> {
        let seed = self.seed.context("a simulation has a seed")?;
        if let Some(name) = &self.mutant {
            super::mutants::activate(name)?;
        }
        if std::env::var_os("RUST_LOG").is_some() {
            tracing_subscriber::fmt()
                .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
                .with_writer(std::io::stderr)
                .with_ansi(false)
                .without_time()
                .init();
        }
        let report = super::run(&SimulationOptions {
            seed,
            masters: self.masters,
            nodes: self.nodes,
            duration: self.duration,
            pace: self.pace,
            timings: self.timings,
            kinds: self.faults.clone(),
            without: self.without.clone(),
            only: self.only(),
            drill: self.drill.clone(),
            plan: self.plan(seed)?,
            trace: self.trace.is_some(),
        });
        if let Some(path) = &self.trace {
            if path.as_os_str() == "-" {
                eprint!("{}", report.trace);
            } else {
                std::fs::write(path, &report.trace).with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        println!("{}", serde_json::to_string(&report)?);
        Ok(())
    }

    fn plan(&self, seed: u64) -> Result<Option<Plan>> {
        match &self.plan {
            Some(path) => Plan::read(path).map(Some),
            None => Ok(self.drill.as_deref().and_then(|drill| failover::plan(drill, seed))),
        }
    }

    fn print_failure(&self, report: &SimulationReport) -> Result<()> {
        report.violations.iter().for_each(|broken| println!("    {broken}"));
        if let Some(plan) = self.plan(report.seed)? {
            println!("{plan}");
        }
        Ok(())
    }

    fn only(&self) -> Option<Vec<usize>> {
        self.only.as_ref().map(|only| only.0.clone())
    }

    fn arguments(&self, seed: u64, only: Option<&[usize]>) -> Vec<String> {
        let mut arguments = vec!["sim".to_owned(), "--seed".to_owned(), seed.to_string()];
        arguments.extend(["--masters".to_owned(), self.masters.to_string()]);
        arguments.extend(["--nodes".to_owned(), self.nodes.to_string()]);
        arguments.extend(["--duration".to_owned(), format!("{}s", self.duration.as_secs())]);
        if !self.faults.is_empty() {
            arguments.extend(["--faults".to_owned(), self.faults.join(",")]);
        }
        if !self.without.is_empty() {
            arguments.extend(["--without".to_owned(), self.without.join(",")]);
        }
        if let Some(drill) = &self.drill {
            arguments.extend(["--drill".to_owned(), drill.clone()]);
        }
        if let Some(path) = &self.plan {
            arguments.extend(["--plan".to_owned(), path.display().to_string()]);
        }
        if let Some(pace) = self.pace {
            arguments.extend(["--pace".to_owned(), pace.to_string()]);
        }
        if self.timings != 1 {
            arguments.extend(["--timings".to_owned(), self.timings.to_string()]);
        }
        if let Some(mutant) = &self.mutant {
            arguments.extend(["--mutant".to_owned(), mutant.clone()]);
        }
        if let Some(only) = only {
            let numbers: Vec<String> = only.iter().map(ToString::to_string).collect();
            arguments.push(format!("--only={}", numbers.join(",")));
        }
        arguments
    }

    /// Returns the arguments of a mutant's simulation, with or without its bug.
    pub(super) fn for_mutant(mutant: &MutationTestBug, planted: bool) -> Self {
        Self {
            seed: Some(mutant.seed),
            seeds: 1,
            masters: mutant.masters,
            nodes: mutant.nodes,
            duration: mutant.duration,
            pace: mutant.drill.map(|_| DRILL_MUTANT_PACE),
            timings: 1,
            faults: mutant.faults.iter().map(ToString::to_string).collect(),
            // No injected bug needs these workloads, which would only add time.
            without: super::workloads::controllers::NAMES.map(str::to_owned).into(),
            only: None,
            drill: mutant.drill.map(str::to_owned),
            plan: None,
            trace: None,
            jobs: 1,
            no_shrink: true,
            mutant: planted.then(|| mutant.name.to_owned()),
            alone: false,
        }
    }

    pub(super) async fn run_child(&self, seed: u64, only: Option<Vec<usize>>) -> Result<SimulationReport> {
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        command.args(self.arguments(seed, only.as_deref())).arg("--alone");
        if let Some(path) = &self.trace {
            command.arg("--trace").arg(path);
        }
        // `Command::output` would capture the standard error stream, where the trace and the log go.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()).kill_on_drop(true);
        let output = command.spawn()?.wait_with_output();
        let broken = |what: String| SimulationReport { seed, violations: vec![what], ..SimulationReport::default() };
        let Ok(output) = tokio::time::timeout(WALL_CLOCK_TIMEOUT, output).await else {
            return Ok(broken(format!(
                "virtual time advances: the simulation did not finish in {} s",
                WALL_CLOCK_TIMEOUT.as_secs()
            )));
        };
        let output = output?;
        if !output.status.success() {
            return Ok(broken(format!("the simulation ends: {}", output.status)));
        }
        serde_json::from_slice(&output.stdout).with_context(|| format!("seed {seed} reports something else"))
    }

    /// Writes a short plan that violates the same invariant to a file, and returns the arguments that run it.
    async fn shrink_plan(&self, plan: Plan, report: &SimulationReport) -> Result<Self> {
        let seed = report.seed;
        let invariant =
            report.violations.first().and_then(|broken| broken.split(':').next()).context("nothing failed")?;
        let (_, path) = tempfile::Builder::new().prefix("hactl-plan-").suffix(".json").tempfile()?.keep()?;
        let replay = Self { drill: None, plan: Some(path.clone()), trace: None, ..self.clone() };

        let shrunk = generator::shrink(plan, async |candidate: Plan| {
            candidate.write(&path)?;
            let violations = replay.run_child(seed, None).await?.violations;
            anyhow::Ok(violations.iter().any(|broken| broken.starts_with(invariant)))
        });
        shrunk.await?.write(&path)?;

        println!("seed {seed} also fails with a shorter plan:");
        replay.print_failure(&replay.run_child(seed, None).await?)?;
        Ok(replay)
    }

    /// Returns a minimal set of fault indexes with which a seed still fails.
    async fn shrink(&self, report: &SimulationReport) -> Result<Vec<usize>> {
        let number = |name: &String| name.split(':').next().and_then(|number| number.parse().ok());
        let all: Vec<usize> = report.faults.iter().filter_map(number).collect();
        let fails = async |fewer: Vec<usize>| {
            anyhow::Ok(!self.run_child(report.seed, Some(fewer)).await?.violations.is_empty())
        };
        let left = generator::minimize(all, fails).await?;
        let named: Vec<&str> = report
            .faults
            .iter()
            .filter(|name| number(name).is_some_and(|one| left.contains(&one)))
            .map(String::as_str)
            .collect();
        println!("seed {} fails with these faults alone: {}", report.seed, named.join(" "));
        Ok(left)
    }
}

fn line(report: &SimulationReport) -> String {
    let work = match &report.plan {
        Some(plan) => plan.clone(),
        None => format!(
            "{} faults of {} took effect, {} calls answered, {} unknown",
            report.effective.len(),
            report.faults.len(),
            report.answered,
            report.unknown
        ),
    };
    format!(
        "seed {}: {}, {:.0} s in {:.2} s ({:.0} ×), {work}, {} messages, digest {}",
        report.seed,
        if report.violations.is_empty() { "all invariants hold" } else { "BROKEN" },
        report.virtual_seconds,
        report.cpu_seconds,
        report.virtual_seconds / report.cpu_seconds.max(f64::EPSILON),
        report.messages,
        report.digest
    )
}
