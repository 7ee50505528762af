//! What the loops of one term share: whether they are paused, and how far their start has come.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tokio::time::Instant;

/// A part of a new leader's start. The parts overlap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartPhase {
    /// Queueing the keys that the previous leader may have left unfinished.
    EarlyKeys,
    /// The scheduler's first pass, which builds its cache.
    Scheduler,
    /// Queueing all keys of all controllers.
    AllKeys,
    /// Reconciling each of those keys once.
    Resync,
}

/// The status of the loops of one term. Clones share it.
#[derive(Clone)]
pub struct TermStatus {
    started: Instant,
    paused: watch::Sender<bool>,
    /// The end of each finished phase, in milliseconds after `started`.
    phases: watch::Sender<BTreeMap<StartPhase, u128>>,
}

impl TermStatus {
    /// Creates the status of loops that start now.
    pub fn new() -> Self {
        Self { started: Instant::now(), paused: watch::Sender::default(), phases: watch::Sender::default() }
    }

    /// Pauses or resumes the loops. A paused loop keeps its queue and caches, but plans nothing.
    pub fn set_paused(&self, is_paused: bool) {
        self.paused.send_replace(is_paused);
    }

    /// Returns whether the loops are paused.
    pub fn is_paused(&self) -> bool {
        *self.paused.borrow()
    }

    /// Waits until the loops are not paused.
    pub async fn wait_until_resumed(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self.paused.subscribe().wait_for(|is_paused| !is_paused).await;
    }

    /// Records the end of a phase, unless it has ended before. After the last one, logs when each of them ended.
    pub fn finish(&self, phase: StartPhase) {
        if self.phases.borrow().contains_key(&phase) {
            return;
        }
        self.phases.send_modify(|phases| {
            phases.insert(phase, self.started.elapsed().as_millis());
            if let Some(early_keys_ms) = phases.get(&StartPhase::EarlyKeys)
                && let Some(scheduler_ms) = phases.get(&StartPhase::Scheduler)
                && let Some(all_keys_ms) = phases.get(&StartPhase::AllKeys)
                && let Some(resync_ms) = phases.get(&StartPhase::Resync)
            {
                tracing::info!(early_keys_ms, scheduler_ms, all_keys_ms, resync_ms, "leader start finished");
            }
        });
    }

    /// Waits until a phase has ended.
    pub async fn wait_for(&self, phase: StartPhase) {
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self.phases.subscribe().wait_for(|phases| phases.contains_key(&phase)).await;
    }
}
