//! Runs the plans of [`crate::generator`] on systemd machines, each on a new cluster.

mod queue;
mod runner;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};

use super::targets::{blocking, find_program};
use super::trials::cluster::{Cluster, OBSERVER};
use crate::generator::{Plan, Tally, Violation, check, execute, shrink};
use runner::LabRunner;

/// After this many plans in a row without a verdict, the host or the binary is taken to be unusable.
const MAX_CONSECUTIVE_ERRORS: usize = 5;
const PLAN_FILE: &str = "plan.json";
const REPORT_FILE: &str = "report.txt";

/// Arguments of `chaos generated`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The hactl binary [default: the one next to this program]
    #[arg(long, value_name = "FILE", env = "HACTL_PROGRAM")]
    hactl: Option<PathBuf>,
    /// The first seed [default: a new one, printed]
    #[arg(long)]
    seed: Option<u64>,
    /// How many seeds, counting up from the first
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Start new seeds for this long, such as `120m`
    #[arg(long, value_parser = crate::parse_duration, conflicts_with = "seeds")]
    duration: Option<Duration>,
    /// Run this fixed plan, or the plan in this JSON file
    #[arg(long, value_name = "NAME|FILE", conflicts_with_all = ["seed", "seeds", "duration"])]
    plan: Option<String>,
    /// The size of the largest cluster, at least 3; the plan of a seed depends on it
    #[arg(long, default_value_t = 5)]
    max_machines: usize,
    /// Reduce each failing plan to a short one; every attempt takes minutes
    #[arg(long)]
    shrink: bool,
    /// Where each failing plan gets a directory with its report and journals
    #[arg(long, value_name = "DIR", default_value = "/var/tmp/hactl-chaos")]
    output: PathBuf,
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Passed,
    Violated,
    /// The plan could not be set up or carried out.
    Error,
}

/// What a plan that was carried out has shown.
struct Verdict {
    violations: Vec<Violation>,
    steps: Tally,
}

impl Args {
    /// Runs the plans, and prints one line for each. The process must be in the lab's network.
    ///
    /// # Errors
    /// When a plan has violated an invariant or could not be run.
    pub async fn run(self) -> Result<()> {
        let program = find_program(self.hactl.as_deref())?;
        let outcomes = match &self.plan {
            Some(name) => {
                let plan = Plan::fixed(name).map_or_else(|| Plan::read(Path::new(name)), Ok)?;
                vec![self.run_plan(&program, "plan", plan).await]
            }
            None => self.run_seeds(&program).await?,
        };

        let count = |kind: Outcome| outcomes.iter().filter(|outcome| **outcome == kind).count();
        let passed = count(Outcome::Passed);
        println!(
            "{passed} passed, {} with violations, {} with errors",
            count(Outcome::Violated),
            count(Outcome::Error)
        );
        ensure!(passed == outcomes.len(), "not all plans passed; see {}", self.output.display());
        Ok(())
    }

    async fn run_seeds(&self, program: &Path) -> Result<Vec<Outcome>> {
        let first = match self.seed {
            Some(seed) => seed,
            None => u64::try_from(UNIX_EPOCH.elapsed()?.as_micros())?,
        };
        let began = Instant::now();
        let mut outcomes = Vec::<Outcome>::new();
        for seed in first..u64::MAX {
            let is_done = match self.duration {
                Some(duration) => began.elapsed() >= duration,
                None => seed - first >= self.seeds,
            };
            if is_done || outcomes.ends_with(&[Outcome::Error; MAX_CONSECUTIVE_ERRORS]) {
                break;
            }
            outcomes.push(self.run_plan(program, &format!("seed-{seed}"), Plan::draw(seed, self.max_machines)).await);
        }
        Ok(outcomes)
    }

    /// Runs a plan, prints its outcome, and shrinks it if that was asked for.
    async fn run_plan(&self, program: &Path, name: &str, plan: Plan) -> Outcome {
        let dir = self.output.join(format!("{name}-{}", std::process::id()));
        let began = Instant::now();
        let result = attempt(program, &plan, &dir).await;
        let size = format!("{}, {:.0?}", plan.summary(), began.elapsed());

        let verdict = match result {
            Ok(verdict) => verdict,
            Err(error) => {
                println!("{name}: ERROR ({size}): {error:#}");
                print_report(&dir).await;
                return Outcome::Error;
            }
        };
        let Some(violation) = verdict.violations.first() else {
            println!("{name}: ok ({size}): {}", verdict.steps);
            return Outcome::Passed;
        };
        println!("{name}: VIOLATION ({size}): {violation}");
        print_report(&dir).await;
        if self.shrink
            && let Err(error) = shrink_failure(program, plan, violation.invariant, &dir).await
        {
            println!("failed to shrink {name}: {error:#}");
        }
        Outcome::Violated
    }
}

/// Runs a plan on a new cluster. Unless it passes, `dir` gets the evidence.
async fn attempt(program: &Path, plan: &Plan, dir: &Path) -> Result<Verdict> {
    let runner = match LabRunner::install(program, plan).await {
        Ok(runner) => runner,
        Err(error) => {
            save_report(dir, plan, &format!("{error:#}")).await?;
            return Err(error.context("failed to install the cluster"));
        }
    };

    let executed = tokio::select! {
        history = execute(plan, &runner) => history,
        Err(error) = runner.boot_rebooted_machines() => Err(error),
        Err(error) = queue::serve() => Err(error),
    };
    let history = match executed {
        Ok(history) => history,
        Err(error) => {
            save_evidence(dir, plan, &runner.cluster, &format!("{error:#}")).await?;
            remove(runner.cluster).await;
            return Err(error);
        }
    };
    let violations = check(plan, &history, runner::MARGINS);
    if !violations.is_empty() {
        let lines = Vec::from_iter(violations.iter().map(Violation::to_string));
        let findings = format!("{}\n\n{}", lines.join("\n"), history.timeline());
        save_evidence(dir, plan, &runner.cluster, &findings).await?;
    }
    remove(runner.cluster).await;
    Ok(Verdict { violations, steps: history.tally })
}

/// Removes a cluster. A failure is only printed, so that it hides no verdict.
async fn remove(cluster: Cluster) {
    if let Err(error) = blocking(cluster.lab, |lab| lab.stop(false)).await {
        eprintln!("failed to remove the cluster: {error:#}");
    }
}

async fn shrink_failure(program: &Path, plan: Plan, invariant: &str, dir: &Path) -> Result<()> {
    let mut attempts = 0_u32;
    let fails = async |candidate: Plan| {
        attempts += 1;
        let verdict = attempt(program, &candidate, &dir.join(format!("attempt-{attempts}"))).await?;
        anyhow::Ok(verdict.violations.iter().any(|violation| violation.invariant == invariant))
    };
    let shrunk = shrink(plan, fails).await?;

    let dir = dir.join("shrunk");
    save_report(&dir, &shrunk, &format!("This shrunk plan still violates: {invariant}")).await?;
    print_report(&dir).await;
    Ok(())
}

/// Saves a report with the cluster's status, and each machine's journal as `NAME.log`.
async fn save_evidence(dir: &Path, plan: &Plan, cluster: &Cluster, findings: &str) -> Result<()> {
    let describe = |error: anyhow::Error| format!("unavailable: {error:#}");
    let status = cluster.sh(OBSERVER, "timeout 40 hactl cluster status 2>&1 || true").await.unwrap_or_else(describe);
    save_report(dir, plan, &format!("{findings}\n\n{status}")).await?;

    for machine in &plan.machines {
        let journal = cluster.sh(&machine.name, "journalctl --merge --output short-iso-precise").await;
        tokio::fs::write(dir.join(format!("{}.log", machine.name)), journal.unwrap_or_else(describe)).await?;
    }
    Ok(())
}

async fn save_report(dir: &Path, plan: &Plan, findings: &str) -> Result<()> {
    tokio::fs::create_dir_all(dir).await.with_context(|| format!("failed to create {}", dir.display()))?;
    plan.write(&dir.join(PLAN_FILE))?;
    Ok(tokio::fs::write(dir.join(REPORT_FILE), format!("{plan}\n\n{findings}\n")).await?)
}

async fn print_report(dir: &Path) {
    match tokio::fs::read_to_string(dir.join(REPORT_FILE)).await {
        Ok(report) => println!("{report}again: chaos generated --plan {}", dir.join(PLAN_FILE).display()),
        Err(error) => println!("there is no report in {}: {error}", dir.display()),
    }
}
