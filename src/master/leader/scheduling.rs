//! The scheduler's loop: every pending pod of one root is placed in one pass, and its bindings are proposed side by side.

use std::time::Duration;

use control::scheduler::{Decision, Scheduler};
use replica::{Error, Term};
use state::{Revision, State};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Leader, aside, guarded};

/// How long after a refused or failed binding the pass is run again though nothing changed.
const RETRY: Duration = Duration::from_millis(50);
/// How long after a pass that a bug broke off.
const BROKEN: Duration = Duration::from_secs(1);
const DESCHEDULE_EVERY: Duration = Duration::from_secs(15);

pub async fn run(leader: Leader, term: Term, ended: CancellationToken) {
    let mut applied = leader.replica.applied();
    let mut scheduler = Scheduler::default();
    let (mut position, mut deschedule_at) = (None, Instant::now() + DESCHEDULE_EVERY);
    loop {
        if deschedule_at <= Instant::now() {
            deschedule_at = Instant::now() + DESCHEDULE_EVERY;
            let evictions = guarded("descheduler", "all pods", || {
                scheduler.deschedule(&leader.replica.root(), &mut leader.context())
            });
            if evictions.is_none() {
                scheduler = Scheduler::default();
            }
            // One that is refused is thought over in the next round.
            leader.propose_all(term, evictions.unwrap_or_default()).await;
        }
        let root = leader.replica.root();
        let mut retry = false;
        if position.is_none_or(|position| concerns_us(&root, position)) {
            let started = Instant::now();
            let Some(placements) = guarded("scheduler", "all pods that wait", || {
                aside(&root, || scheduler.plan(&root, &mut leader.context()))
            }) else {
                // What it had derived may be half made.
                scheduler = Scheduler::default();
                position = None;
                tokio::select! {
                    () = ended.cancelled() => return,
                    () = tokio::time::sleep(BROKEN) => continue,
                }
            };
            metrics::histogram!("hactl_scheduler_pass_seconds").record(started.elapsed().as_secs_f64());
            let bound = placements.iter().filter(|p| matches!(p.decision, Decision::Bind(_))).count();
            metrics::counter!("hactl_scheduler_bindings_total").increment(bound as u64);
            metrics::gauge!("hactl_scheduler_unschedulable_pods").set(scheduler.unschedulable() as f64);
            let commands = placements.into_iter().flat_map(|placement| placement.commands);
            for outcome in leader.propose_all(term, commands.collect()).await {
                match outcome {
                    Ok(outcome) => retry |= outcome.refusal.is_some(),
                    Err(Error::Deposed(_)) => return,
                    Err(error) => {
                        tracing::warn!(%error, "binding failed; planned again");
                        retry = true;
                    }
                }
            }
        }
        position = (!retry).then(|| root.revision());
        drop(root);

        tokio::select! {
            () = ended.cancelled() => return,
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(RETRY), if retry => {}
            () = tokio::time::sleep_until(deschedule_at) => {}
        }
    }
}

/// Whether anything after `position` can change a placement.
fn concerns_us(root: &State, position: Revision) -> bool {
    root.events_after(position)
        .map_or(true, |mut events| events.any(|event| control::scheduler::depends_on(&event.key)))
}
