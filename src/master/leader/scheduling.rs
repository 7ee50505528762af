//! The scheduler's loop: pending pods of one root are placed in one pass, and their bindings are proposed side by side.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use control::Context;
use control::scheduler::{Decision, Scheduler};
use replica::{Error, Term};
use state::{Key, Revision, State};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Leader;
use super::containment::{PanicBackoff, aside, count_panic, panic_event};

/// How long after a refused or failed binding the pass is run again though nothing changed.
const RETRY: Duration = Duration::from_millis(50);
/// The pause after a panic that no object can be blamed for.
const BROKEN: Duration = Duration::from_secs(1);
const DESCHEDULE_EVERY: Duration = Duration::from_secs(15);
/// While this many pods of a namespace are backing off from a panic, none of its pods is scheduled. Each panic costs a
/// rebuild of the scheduler's cache, for which all namespaces wait.
const PANICS_PER_NAMESPACE_MAX: usize = 3;

/// A scheduler that is rebuilt after a panic, without the object that caused it until that object's back-off ends.
#[derive(Default)]
struct ContainedScheduler {
    scheduler: Scheduler,
    backoff: PanicBackoff,
    /// When the first back-off ends.
    retry_at: Option<Instant>,
}

impl ContainedScheduler {
    /// Returns the result of `work`, or `None` after a panic, which has then been reported.
    async fn run<T>(
        &mut self,
        (leader, term): (&Leader, Term),
        root: &State,
        work: impl FnOnce(&mut Scheduler, &State, &mut Context) -> T,
    ) -> Option<T> {
        let work = AssertUnwindSafe(|| work(&mut self.scheduler, root, &mut leader.context()));
        if let Ok(result) = aside(|| catch_unwind(work)) {
            return Some(result);
        }
        if let Some(key) = self.scheduler.current_object().cloned() {
            count_panic("scheduler", &key);
            let event = panic_event(root, &key, "default-scheduler", &mut leader.context());
            self.backoff.record(key, Instant::now());
            // An Event that is not written now is tried again after the object's next panic.
            leader.propose_all(term, Vec::from_iter(event)).await;
        } else {
            count_panic("scheduler", "no single object");
            tokio::time::sleep(BROKEN).await;
        }
        self.rebuild();
        None
    }

    fn rebuild(&mut self) {
        let now = Instant::now();
        self.retry_at = self.backoff.waiting(now).map(|(_, at)| at).min();
        self.scheduler = Scheduler::excluding(excluded(&self.backoff, now));
    }
}

/// The objects that are backing off, and the Namespaces that have too many of them.
fn excluded(backoff: &PanicBackoff, now: Instant) -> BTreeSet<Key> {
    let (mut excluded, mut counts) = (BTreeSet::new(), BTreeMap::<&str, usize>::new());
    for (key, _) in backoff.waiting(now) {
        excluded.insert(key.clone());
        *counts.entry(&key.namespace).or_default() += 1;
    }
    counts.retain(|_, count| *count >= PANICS_PER_NAMESPACE_MAX);
    excluded.extend(counts.into_keys().map(Key::namespace));
    excluded
}

pub async fn run(leader: Leader, term: Term, ended: CancellationToken) {
    let mut applied = leader.replica.applied();
    let mut contained = ContainedScheduler::default();
    let (mut position, mut deschedule_at) = (None, Instant::now() + DESCHEDULE_EVERY);
    loop {
        if contained.retry_at.is_some_and(|at| at <= Instant::now()) {
            contained.rebuild();
            position = None;
        }
        if deschedule_at <= Instant::now() {
            deschedule_at = Instant::now() + DESCHEDULE_EVERY;
            let root = leader.replica.root();
            let evictions = contained.run((&leader, term), &root, Scheduler::deschedule).await;
            drop(root);
            position = position.filter(|_| evictions.is_some());
            // One that is refused is thought over in the next round.
            leader.propose_all(term, evictions.unwrap_or_default()).await;
        }
        let root = leader.replica.root();
        let mut retry = false;
        if contained.scheduler.has_backlog() || position.is_none_or(|position| concerns_us(&root, position)) {
            let started = Instant::now();
            let placements = contained.run((&leader, term), &root, Scheduler::plan).await;
            retry = placements.is_none();
            let placements = placements.unwrap_or_default();
            metrics::histogram!("hactl_scheduler_pass_seconds").record(started.elapsed().as_secs_f64());
            let bound = placements.iter().filter(|p| matches!(p.decision, Decision::Bind(_))).count();
            metrics::counter!("hactl_scheduler_bindings_total").increment(bound as u64);
            metrics::gauge!("hactl_scheduler_unschedulable_pods").set(contained.scheduler.unschedulable() as f64);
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

        let timer = contained.retry_at.map_or(deschedule_at, |at| at.min(deschedule_at));
        tokio::select! {
            () = ended.cancelled() => return,
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(RETRY), if retry => {}
            () = tokio::task::yield_now(), if contained.scheduler.has_backlog() && !retry => {}
            () = tokio::time::sleep_until(timer) => {}
        }
    }
}

/// Whether anything after `position` can change a placement.
fn concerns_us(root: &State, position: Revision) -> bool {
    root.events_after(position)
        .map_or(true, |mut events| events.any(|event| control::scheduler::depends_on(&event.key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_namespace_is_paused_only_after_several_of_its_pods_caused_a_panic() {
        let (mut backoff, now) = (PanicBackoff::default(), Instant::now());
        for (count, name) in (1..).zip(["a", "b", "c"]) {
            let pod = Key::new("", "pods", "tenant", name);
            backoff.record(pod.clone(), now);
            let excluded = excluded(&backoff, now);
            assert!(excluded.contains(&pod));
            assert_eq!(excluded.contains(&Key::namespace("tenant")), count == PANICS_PER_NAMESPACE_MAX);
        }
        assert!(excluded(&backoff, now + Duration::from_secs(10)).is_empty());
    }
}
