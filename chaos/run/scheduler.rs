//! Decides when each nemesis injects and heals its fault, based on the seed and with several faults at once.
//!
//! Every nemesis of the scenario gets a turn before any gets a second one, so that a short run covers them all. No new
//! fault is injected while one cannot be healed, because healing may need something, such as a quorum, that another
//! fault prevents. A nemesis that has had no effect by the end then runs alone, on a healthy cluster with a leader.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::RECOVERY_TIMEOUT;
use super::context::NemesisContext;
use super::history::RecordedFault;
use super::nemeses::{InjectedFaultDescription, Nemesis, NemesisRegistryEntry};

/// Range of the pause between two fault injections, in milliseconds.
const PAUSE_MS: (u64, u64) = (300, 2_500);
const HEAL_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a nemesis that runs alone to take effect. An election can still defeat a single attempt.
const INJECTION_TIMEOUT: Duration = Duration::from_secs(120);

struct ActiveNemesisFault {
    spec: &'static NemesisRegistryEntry,
    nemesis: Box<dyn Nemesis>,
    until: Instant,
    fault: usize,
    /// Whether healing has failed so far, perhaps because of another fault.
    heal_failed: bool,
    /// Time since which healing has failed although no other fault is left to heal first.
    stuck_since: Option<Instant>,
}

/// Injects and heals the faults of a chaos run in a seeded random order.
pub struct NemesisScheduler {
    nemeses: Vec<&'static NemesisRegistryEntry>,
    /// The nemeses that have not had their turn in this round.
    remaining: Vec<&'static NemesisRegistryEntry>,
    /// The nemeses that have not injected a fault in any round.
    pending: Vec<&'static NemesisRegistryEntry>,
    max_concurrent_faults: usize,
    active: Vec<ActiveNemesisFault>,
}

impl NemesisScheduler {
    /// Creates a scheduler for the given nemeses, with a limit on concurrent faults.
    pub fn new(nemeses: Vec<&'static NemesisRegistryEntry>, at_once: usize) -> Self {
        let pending = nemeses.clone();
        Self { nemeses, remaining: Vec::new(), pending, max_concurrent_faults: at_once, active: Vec::new() }
    }

    /// Injects faults for `duration` and then those that are missing, or until interrupted. Heals them all.
    ///
    /// # Errors
    /// Fails if a fault could not be injected or healed, or the cluster does not recover.
    pub async fn run(
        &mut self,
        context: &mut NemesisContext,
        duration: Duration,
        interrupted: &CancellationToken,
    ) -> Result<()> {
        let end = Instant::now() + duration;
        let mut next = Instant::now();
        while Instant::now() < end && !interrupted.is_cancelled() {
            if let Some(due) = self.active.iter().position(|active| active.until <= Instant::now()) {
                self.heal(context, due).await?;
                continue;
            }
            if next <= Instant::now() {
                if let Some(spec) = self.choose(context) {
                    self.inject(context, spec).await;
                }
                let pause = context.random.between(PAUSE_MS.0, PAUSE_MS.1);
                next = Instant::now() + Duration::from_millis(pause);
            }
            let due = self.active.iter().map(|active| active.until).min().unwrap_or(end);
            tokio::select! {
                () = tokio::time::sleep_until(due.min(next).min(end)) => {}
                () = interrupted.cancelled() => {}
            }
        }
        self.heal_all(context, interrupted).await?;
        self.inject_pending(context, interrupted).await
    }

    /// Runs each nemesis that has had no effect yet, one at a time and on a healthy cluster.
    async fn inject_pending(&mut self, context: &mut NemesisContext, interrupted: &CancellationToken) -> Result<()> {
        for spec in self.pending.clone() {
            let deadline = Instant::now() + INJECTION_TIMEOUT;
            while self.pending.iter().any(|other| other.name == spec.name) && !interrupted.is_cancelled() {
                ensure!(Instant::now() < deadline, "{} has no effect on a healthy cluster", spec.name);
                context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
                context.wait_for_leader(RECOVERY_TIMEOUT).await?;
                self.inject(context, spec).await;
                self.heal_all(context, interrupted).await?;
            }
        }
        Ok(())
    }

    /// Heals each active fault when it is due, or at once if the run is interrupted.
    async fn heal_all(&mut self, context: &mut NemesisContext, interrupted: &CancellationToken) -> Result<()> {
        loop {
            let first = self.active.iter().enumerate().min_by_key(|(_, active)| (active.heal_failed, active.until));
            let Some(at) = first.map(|(at, _)| at) else { return Ok(()) };
            let due = self.active[at].until;
            if self.active[at].heal_failed {
                tokio::time::sleep_until(due).await;
            } else {
                interrupted.run_until_cancelled(tokio::time::sleep_until(due)).await;
            }
            self.heal(context, at).await?;
        }
    }

    /// Chooses the next nemesis that may inject its fault now.
    fn choose(&mut self, context: &mut NemesisContext) -> Option<&'static NemesisRegistryEntry> {
        let full = self.active.len() >= self.max_concurrent_faults;
        if full || self.active.iter().any(|active| active.spec.exclusive || active.heal_failed) {
            return None;
        }
        if self.remaining.is_empty() {
            self.remaining = self.nemeses.clone();
        }
        let active = |name: &str| self.active.iter().any(|active| active.spec.name == name);
        let may: Vec<usize> = (0..self.remaining.len()).filter(|at| !active(self.remaining[*at].name)).collect();
        let at = *context.random.pick(&may)?;
        // An exclusive nemesis waits for the others to heal, and keeps its turn.
        if self.remaining[at].exclusive && !self.active.is_empty() {
            return None;
        }
        Some(self.remaining.swap_remove(at))
    }

    /// Tries to heal the active fault at index `at`, and schedules a retry if that fails.
    async fn heal(&mut self, context: &mut NemesisContext, at: usize) -> Result<()> {
        let mut active = self.active.swap_remove(at);
        let Err(error) = active.nemesis.heal(context).await else {
            context.history.record_healed(active.fault);
            self.active.iter_mut().for_each(|other| other.stuck_since = None);
            return Ok(());
        };
        let now = Instant::now();
        // Another fault can keep this one from healing, so the time counts only once none of them heals.
        let all_failed = self.active.iter().all(|other| other.heal_failed);
        let stuck = if all_failed { *active.stuck_since.get_or_insert(now) } else { now };
        let other_timeouts = self.active.iter().map(|other| other.nemesis.heal_timeout());
        if now - stuck > other_timeouts.fold(active.nemesis.heal_timeout(), Duration::max) {
            return Err(error).context(format!("failed to heal {}", active.spec.name));
        }
        active.until = now + HEAL_RETRY_INTERVAL;
        active.heal_failed = true;
        self.active.push(active);
        Ok(())
    }

    async fn inject(&mut self, context: &mut NemesisContext, spec: &'static NemesisRegistryEntry) {
        let mut nemesis = (spec.create)();
        let begun = context.history.now();
        let strike = match nemesis.inject(context).await {
            Ok(Some(strike)) => strike,
            Ok(None) => return,
            // A partly injected fault must still be healed.
            Err(error) => InjectedFaultDescription::ineffective(format!("injection failed: {error:#}")),
        };
        let InjectedFaultDescription { description: what, leader, effective } = strike;
        if effective {
            self.pending.retain(|other| other.name != spec.name);
        }
        eprintln!("{:>8.1} s  {}: {what}", begun as f64 / 1e6, spec.name);
        let fault = context.history.record_fault(RecordedFault {
            nemesis: spec.name,
            what,
            begun,
            ended: None,
            leader,
            effective,
        });
        let duration = Duration::from_millis(context.random.between(spec.duration_ms.0, spec.duration_ms.1 + 1));
        self.active.push(ActiveNemesisFault {
            spec,
            nemesis,
            until: Instant::now() + duration,
            fault,
            heal_failed: false,
            stuck_since: None,
        });
    }
}
