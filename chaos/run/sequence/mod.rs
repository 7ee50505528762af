//! Injects a fixed sequence of faults, and measures what each costs.
//!
//! **Invariant:** the cluster is healthy before each fault, so that a measurement has one cause.

mod controllers;
mod limits;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::context::NemesisVictimPreference;
use super::history::{Micros, RecordedFault};
use super::report::{format_micros, quantile};
use super::wait::eventually;
use super::{RECOVERY_TIMEOUT, RunningChaosTest, nemeses};
pub use limits::Limit;
use limits::{Round, longest_pause};

/// How long a recovered cluster is observed, so that a late reaction counts towards its fault.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// A fault, its victim, and the limits of its effects.
#[derive(Clone, Copy)]
pub struct Step {
    /// The text in the table of results.
    pub about: &'static str,
    pub nemesis: &'static str,
    pub victim: NemesisVictimPreference,
    /// How often the fault is injected.
    pub rounds: usize,
    /// How long it lasts each time.
    pub duration: Duration,
    pub limits: &'static [Limit],
}

impl Step {
    /// Returns the step with another number of rounds, in each of which the fault lasts `seconds`.
    pub const fn repeat(self, rounds: usize, seconds: u64) -> Self {
        Self { rounds, duration: Duration::from_secs(seconds), ..self }
    }
}

/// The measurements of one step.
#[derive(Clone, Debug, Serialize)]
pub struct StepResult {
    pub about: &'static str,
    /// The longest time without an acknowledged write in each completed round, sorted.
    pub pauses: Vec<Micros>,
    /// The longest time from the end of the fault until all masters served again.
    pub recovery: Micros,
    /// The limits that were exceeded, or why the step was not completed.
    pub violations: Vec<String>,
}

/// Runs the steps and records their results. An exceeded limit does not end the sequence.
///
/// # Errors
/// When a fault cannot be injected or healed, the cluster does not recover, or the run is interrupted.
pub async fn run(session: &mut RunningChaosTest, steps: &[Step], interrupted: &CancellationToken) -> Result<()> {
    for (index, step) in steps.iter().enumerate() {
        eprintln!("[{}/{}] {}", index + 1, steps.len(), step.about);
        let mut rounds: Vec<Round> = Vec::new();
        let mut violations = Vec::new();
        while rounds.len() < step.rounds && violations.is_empty() {
            match run_round(session, step, interrupted).await {
                Ok(round) => rounds.push(round),
                Err(error) => violations.push(format!("{error:#}")),
            }
        }

        let pauses = limits::pauses(&rounds);
        let recovery = rounds.iter().map(|round| round.recovered - round.healed).max().unwrap_or_default();

        let mut record = session.context.history.record();
        for limit in step.limits {
            if let Err(error) = limit.check(&record, &rounds) {
                violations.push(format!("{error:#}"));
            }
        }
        record.steps.push(StepResult { about: step.about, pauses, recovery, violations });
        ensure!(rounds.len() == step.rounds, "step {} of {} was not completed", index + 1, steps.len());
    }
    Ok(())
}

/// Injects the fault once, heals it, and waits until the cluster has recovered.
async fn run_round(session: &mut RunningChaosTest, step: &Step, interrupted: &CancellationToken) -> Result<Round> {
    let history = session.context.history.clone();
    let mut nemesis = (nemeses::find(step.nemesis)?.create)();
    session.context.victim = step.victim;
    session.context.wait_for_leader(RECOVERY_TIMEOUT).await?;

    let begun = history.now();
    let mut controller_delay = None;
    let fault = async {
        let injected = nemesis.inject(&mut session.context).await?.context("the fault found no victim")?;
        ensure!(injected.effective, "the fault was not injected: {}", injected.description);
        eprintln!("{:>8.1} s  {}: {}", begun as f64 / 1e6, step.nemesis, injected.description);
        let index = history.record_fault(RecordedFault {
            nemesis: step.nemesis,
            what: injected.description,
            begun,
            ended: None,
            leader: injected.leader,
            effective: true,
        });
        if step.limits.iter().any(|limit| matches!(limit, Limit::ControllerDelayMs(_))) {
            controller_delay = Some(controllers::measure_delay(session).await?);
        }
        interrupted.run_until_cancelled(tokio::time::sleep(step.duration)).await.context("interrupted")?;
        anyhow::Ok(index)
    }
    .await;

    // A partly injected fault must be healed too.
    let healed = history.now();
    nemesis.heal(&mut session.context).await.context("failed to heal the fault")?;
    history.record_healed(fault?);
    session.context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
    eventually("a write is acknowledged", async || history.accepted_after(healed).context("none was")).await?;
    let recovered = history.now();

    tokio::time::sleep(SETTLE_TIME).await;
    let ended = history.now();
    let pause = longest_pause(&history.record(), begun..ended);
    eprintln!("{:>8.1} s  recovered; the longest write pause was {}", ended as f64 / 1e6, format_micros(pause));
    Ok(Round { begun, healed, recovered, ended, pause, controller_delay })
}

/// Formats the results as a table for the terminal.
pub fn table(results: &[StepResult]) -> String {
    let width = results.iter().map(|result| result.about.len()).max().unwrap_or_default();
    let row = |[fault, times, pause, recovery, verdict]: [&str; 5]| {
        format!("{fault:<width$}  {times:>5}  {pause:>11}  {recovery:>8}  {verdict}\n")
    };

    let mut text = row(["FAULT", "TIMES", "WRITE PAUSE", "RECOVERY", "RESULT"]);
    for result in results {
        let measured = |time: Micros| if result.pauses.is_empty() { "-".to_owned() } else { format_micros(time) };
        let times = result.pauses.len().to_string();
        let pause = measured(quantile(&result.pauses, 1.0));
        let recovery = measured(result.recovery);
        let verdict = if result.violations.is_empty() { "passed" } else { "FAILED" };
        text.push_str(&row([result.about, times.as_str(), pause.as_str(), recovery.as_str(), verdict]));
    }

    text.push_str("\nWrite pause: the longest time in which no master acknowledged a write.\n");
    text.push_str("Recovery: the longest time from the end of the fault until all masters served again.\n");
    text
}
