//! The scheduler loop: places the pending pods of one state snapshot in a single pass, and proposes their bindings
//! concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use base::task::report_panic;
use control::ReconcileContext;
use control::scheduler::{Scheduler, SchedulingDecision};
use replica::{Error, Term};
use state::{Key, State};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::LeaderContext;
use super::deferred_writes::DeferringWriter;
use super::panic_isolation::{PanicBackoff, block_in_place, panic_event};
use super::term_status::{StartPhase, TermStatus};
use crate::leader::scheduler_metrics::{PendingPodsGauge, SchedulingPassMetrics};

/// The source of the Events that this loop records.
const COMPONENT: &str = "default-scheduler";
/// Delay before scheduling runs again after a conflicting or failed binding, even if nothing changed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay after a scheduler panic that cannot be attributed to an object.
const PANIC_DELAY: Duration = Duration::from_secs(1);
/// Interval between two rounds of the descheduler.
const DESCHEDULE_INTERVAL: Duration = Duration::from_secs(15);
/// Interval at which the descheduler checks its moves, while any is in flight.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two rounds of the upkeep of workloads' images.
const IMAGE_SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// While this many pods of a namespace are backing off from a panic, none of its pods is scheduled. Each panic costs a
/// rebuild of the scheduler's cache, for which all namespaces wait.
const MAX_PANICS_PER_NAMESPACE: usize = 3;

/// A scheduler that is rebuilt after a panic, without the object that caused it until that object's back-off ends.
#[derive(Default)]
struct PanicIsolatedScheduler {
    scheduler: Scheduler,
    backoff: PanicBackoff,
    /// The time at which the earliest panic back-off ends.
    retry_at: Option<Instant>,
}

impl PanicIsolatedScheduler {
    /// Returns the result of `work`, or `None` after a panic, which has then been reported.
    async fn run<T>(
        &mut self,
        (leader, term): (&LeaderContext, Term),
        state: &State,
        work: impl FnOnce(&mut Scheduler, &State, &mut ReconcileContext) -> T,
    ) -> Option<T> {
        let work = AssertUnwindSafe(|| work(&mut self.scheduler, state, &mut leader.context()));
        if let Ok(result) = block_in_place(|| catch_unwind(work)) {
            return Some(result);
        }
        if let Some(key) = self.scheduler.current_object().cloned() {
            report_panic("scheduler", &key.to_string());
            let event = panic_event(state, &key, COMPONENT, &mut leader.context());
            self.backoff.record(key, Instant::now());
            // An Event that cannot be written now is retried after the object's next panic.
            leader.write_all(term, COMPONENT, Vec::from_iter(event)).await;
        } else {
            report_panic("scheduler", "no single object");
            tokio::time::sleep(PANIC_DELAY).await;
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

/// Returns the objects that are in panic back-off, and the Namespaces that have too many of them.
fn excluded(backoff: &PanicBackoff, now: Instant) -> BTreeSet<Key> {
    let mut excluded = BTreeSet::new();
    let mut counts = BTreeMap::<&str, usize>::new();
    for (key, _) in backoff.waiting(now) {
        excluded.insert(key.clone());
        *counts.entry(&key.namespace).or_default() += 1;
    }
    counts.retain(|_, count| *count >= MAX_PANICS_PER_NAMESPACE);
    excluded.extend(counts.into_keys().map(Key::namespace));
    excluded
}

/// Schedules pending pods and periodically runs the descheduler, until the term ends. Waits while `status` is paused.
pub async fn run(leader: LeaderContext, term: Term, status: TermStatus, term_ended: CancellationToken) {
    let mut applied = leader.replica.applied_rate_limited();
    let mut contained = PanicIsolatedScheduler::default();
    let mut position = None;
    let mut deschedule_at = Instant::now() + DESCHEDULE_INTERVAL;
    let mut check_moves_at = Instant::now();
    let mut sync_images_at = Instant::now() + IMAGE_SYNC_INTERVAL;
    let writer = DeferringWriter::new(&leader, term, COMPONENT);
    let pending_pods = PendingPodsGauge;
    // The pods whose last write admission has delayed or rejected, with the node of a binding that is still to come.
    let mut held: BTreeMap<Key, Option<String>> = BTreeMap::new();
    loop {
        status.wait_until_resumed().await;
        if contained.retry_at.is_some_and(|at| at <= Instant::now()) {
            contained.rebuild();
            position = None;
        }
        let is_round_due = deschedule_at <= Instant::now();
        if is_round_due {
            deschedule_at = Instant::now() + DESCHEDULE_INTERVAL;
        }
        if is_round_due || (contained.scheduler.has_moves() && check_moves_at <= Instant::now()) {
            check_moves_at = Instant::now() + MOVE_CHECK_INTERVAL;
            let step = if is_round_due { Scheduler::deschedule } else { Scheduler::finish_moves };
            let state = leader.replica.local_state();
            let writes = contained.run((&leader, term), &state, step).await;
            drop(state);
            position = position.filter(|_| writes.is_some());
            // A rejected write is reconsidered the next time.
            writer.write_all(writes.unwrap_or_default()).await;
        }
        if sync_images_at <= Instant::now() {
            let state = leader.replica.local_state();
            let writes = contained.run((&leader, term), &state, Scheduler::sync_images).await;
            drop(state);
            match writes {
                // A rejected write is reconsidered in the next round.
                Some(writes) => drop(writer.write_all(writes).await),
                None => position = None,
            }
            sync_images_at = Instant::now() + IMAGE_SYNC_INTERVAL;
        }
        let unwritable = writer.held();
        let held_before = held.len();
        held.retain(|pod, node| {
            node.take_if(|_| unwritable.get(pod) != Some(&None));
            unwritable.contains_key(pod)
        });
        position = position.filter(|_| held.len() == held_before);
        let state = leader.replica.local_state();
        let mut retry = false;
        if contained.scheduler.has_backlog()
            || !position.is_some_and(|position| contained.scheduler.skip_irrelevant_events(&state, position))
        {
            let started = Instant::now();
            let schedule = |scheduler: &mut Scheduler, state: &State, cx: &mut ReconcileContext| {
                scheduler.schedule_except(state, &held, cx)
            };
            let placements = contained.run((&leader, term), &state, schedule).await;
            status.finish(StartPhase::Scheduler);
            retry = placements.is_none();
            let mut placements = placements.unwrap_or_default();
            metrics::histogram!("hactl_scheduler_pass_seconds").record(started.elapsed().as_secs_f64());
            let bound = placements.iter().filter(|p| matches!(p.decision, SchedulingDecision::Bind(_))).count();
            metrics::counter!("hactl_scheduler_bindings_total").increment(bound as u64);
            metrics::gauge!("hactl_scheduler_unschedulable_pods").set(contained.scheduler.unschedulable() as f64);
            pending_pods.set(contained.scheduler.unschedulable());
            let pass = SchedulingPassMetrics::new(started, &placements);
            let writes = placements.iter_mut().flat_map(|placement| std::mem::take(&mut placement.writes));
            // Admission can call webhooks, and the lease may have lapsed during the pass.
            let is_paused = status.is_paused();
            retry |= is_paused;
            let commands = if is_paused { Vec::new() } else { writer.admit(writes.collect()) };
            let unwritable = writer.held();
            for placement in placements.into_iter().filter(|placement| unwritable.contains_key(&placement.pod)) {
                let node = match placement.decision {
                    SchedulingDecision::Bind(node) => Some(node),
                    SchedulingDecision::WaitForVolumes(_) | SchedulingDecision::Unschedulable(_) => None,
                };
                held.insert(placement.pod, node);
            }
            // The write of a preemptor can also be held under the key of a victim.
            for pod in unwritable.into_keys() {
                held.entry(pod).or_default();
            }
            for outcome in leader.propose_all(term, commands).await {
                match outcome {
                    Ok(outcome) => retry |= outcome.rejection.is_some(),
                    Err(Error::Deposed(_)) => retry = true,
                    Err(error) => {
                        tracing::warn!(%error, "binding failed; will retry");
                        retry = true;
                    }
                }
            }
            pass.record(&leader.replica.local_state(), (leader.now)().as_millisecond());
        }
        position = (!retry).then(|| state.revision());
        drop(state);

        // A pod that is no longer unwritable is due at once.
        let unwritable = writer.held();
        let released_at =
            held.keys().filter_map(|pod| unwritable.get(pod).map_or(Some(Instant::now()), |until| *until));
        let moves_at = contained.scheduler.has_moves().then_some(check_moves_at);
        let round_at = deschedule_at.min(sync_images_at);
        let timer = released_at.chain(contained.retry_at).chain(moves_at).fold(round_at, Instant::min);
        tokio::select! {
            () = term_ended.cancelled() => return,
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(RETRY_DELAY), if retry => {}
            () = tokio::task::yield_now(), if contained.scheduler.has_backlog() && !retry => {}
            () = writer.write_ended() => {}
            () = tokio::time::sleep_until(timer) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use state::resource::PODS;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_namespace_is_paused_only_after_several_of_its_pods_caused_a_panic() {
        let mut backoff = PanicBackoff::default();
        let now = Instant::now();
        for (count, name) in (1..).zip(["a", "b", "c"]) {
            let pod = PODS.key("tenant", name);
            backoff.record(pod.clone(), now);
            let excluded = excluded(&backoff, now);
            assert!(excluded.contains(&pod));
            assert_eq!(excluded.contains(&Key::namespace("tenant")), count == MAX_PANICS_PER_NAMESPACE);
        }
        assert!(excluded(&backoff, now + Duration::from_secs(10)).is_empty());
    }
}
