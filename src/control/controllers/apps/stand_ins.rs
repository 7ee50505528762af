//! Decides, for a ReplicaSet, whether a pod that was lost or its stand-in stays. The first row that applies counts.
//!
//! | Situation | Result |
//! |---|---|
//! | the machine is unsteady, the pod keeps no data there, and the stand-in serves | the original is deleted |
//! | the machine is away | both stay, until the node lifecycle controller evicts the original |
//! | it returned 300 s ago | the stand-in is deleted, unless it alone serves and the original keeps no data |
//! | it is unsteady, and the pod keeps no data there | both stay; a stand-in without a node only for 30 s |
//! | the original has served for 10 s (30 s if unsteady), or the stand-in has no node | the stand-in is deleted |
//!
//! A pod that has a node is deleted only just after a heartbeat from the node of the pod that stays.
//!
//! **Invariant:** one command deletes a stand-in and unmarks its original, so the ReplicaSet never sees a surplus for
//! which it could delete another pod.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use state::{Key, Record, State};

use super::kinds::PodTemplateWorkload;
use super::workload::{KeyedRecord, WorkloadReconciler};
use crate::node::health::{Health, Verdict, confirm_alive};
use crate::object::header::PodHeader;
use crate::object::{json, record, write};
use crate::replacement::{self, SETTLE_TIME, WARM_UP_TIME};
use crate::{WriteBatch, disruption, eviction};

/// Time after a machine's return at which only one of the two pods is kept, whatever their state.
const MAX_OVERLAP: Duration = Duration::from_secs(300);
/// Time after which an unsteady machine's return counts as lasting, so that quick flapping reuses one stand-in.
const UNSTEADY_SETTLE_TIME: Duration = Duration::from_secs(30);
/// Interval for reading Nodes and PodDisruptionBudgets again, whose changes do not trigger a ReplicaSet.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pods that exist for one replica after a node failure.
pub struct Replica<'a> {
    /// The name that these pods share. See [`replacement::replica_name`].
    pub name: &'a str,
    /// The marked pods, oldest first. There are several if the node of a stand-in has failed too.
    pub originals: Vec<KeyedRecord<'a>>,
    /// The pod that counts as the replica.
    pub stand_in: Option<KeyedRecord<'a>>,
}

impl Replica<'_> {
    /// Returns the position in `originals` of the oldest pod whose node has returned.
    pub fn first_returned(&self) -> Option<usize> {
        self.originals.iter().position(|(_, pod)| !PodHeader::new(pod).is_lost())
    }
}

/// The pod that remains of an original and its stand-in.
enum Survivor {
    Original,
    /// The original, even if a PodDisruptionBudget still needs the stand-in.
    OverdueOriginal,
    StandIn,
}

/// Keeps each stand-in out of its Services while a predecessor serves, if it lacks that pod's data or may still be
/// starting. `current` has the pods that are on standby now. Returns whether a write was added.
pub fn sync_standby(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    replicas: &[Replica<'_>],
    current: &BTreeSet<Key>,
) -> bool {
    let mut desired = BTreeSet::new();
    for replica in replicas {
        let mut pods = replica.originals.clone();
        pods.retain(|(_, pod)| !PodHeader::new(pod).is_lost());
        let Some(newest) = replica.stand_in else {
            // This plan already restores or deletes these pods.
            desired.extend(pods.iter().filter_map(|&(key, _)| current.get(key)).cloned());
            continue;
        };

        pods.push(newest);
        for (at, &(key, stand_in)) in pods.iter().enumerate() {
            if pods[..at].iter().any(|&(_, older)| needs_standby(set, older, stand_in)) {
                desired.insert(key.clone());
            }
        }
    }

    let state = set.state;
    let before = set.plan.writes.len();
    let changed = desired.symmetric_difference(current);
    let writes =
        changed.filter_map(|key| replacement::set_standby(key, state.get(key)?, desired.contains(key), set.cx));
    set.plan.writes.extend(writes);
    set.plan.writes.len() > before
}

fn needs_standby(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    original: &Record,
    stand_in: &Record,
) -> bool {
    if stand_in.header.node.is_empty() || !PodHeader::new(original).is_ready() {
        return false;
    }
    let Ok(object) = record::parse(original) else { return false };
    let start_ms = unprobed_start_ms(original, &object);
    let is_ahead = start_ms.is_some_and(|at_ms| at_ms < stand_in.header.creation_ms);
    if replacement::keeps_local_data(&object) {
        return is_ahead || start_ms.is_none_or(|at_ms| has_passed(set, at_ms, WARM_UP_TIME));
    }

    let Ok(object) = record::parse(stand_in) else { return false };
    is_ahead && unprobed_start_ms(stand_in, &object).is_some_and(|at_ms| !has_passed(set, at_ms, WARM_UP_TIME))
}

/// Adds the writes that end the overlaps that are decided.
pub fn resolve(set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>, replicas: &[Replica<'_>]) {
    for replica in replicas {
        let Some((key, stand_in)) = replica.stand_in else { continue };
        if !set.has_budget() {
            return;
        }

        let mut originals = replica.originals.iter().enumerate();
        let decided = originals.find_map(|(at, (_, original))| Some((at, choose_survivor(set, original, stand_in)?)));
        let Some((at, survivor)) = decided else { continue };
        let kept: &Record = if matches!(survivor, Survivor::StandIn) { stand_in } else { replica.originals[at].1 };
        if !stand_in.header.node.is_empty() && !confirm_alive(&kept.header.node, &mut set.plan, set.cx) {
            continue;
        }

        match survivor {
            Survivor::StandIn => {
                let (original_key, original) = replica.originals[at];
                let Some(deletion) = write::delete(original_key, original, set.cx) else { continue };
                let message = format!("Deleted pod: {}. Its stand-in {} stays", original_key.name, key.name);
                set.push(deletion.if_unchanged(key, stand_in), "SuccessfulDelete", &message);
            }
            Survivor::Original if PodHeader::new(stand_in).is_ready() => {
                // A refusal is followed by another attempt at the next poll.
                let Ok(charge) = eviction::decrement_budget(set.state, key, stand_in, set.cx) else { continue };
                let is_charged = charge.is_some();
                restore(set, replica, at, charge);
                // A second charge would conflict with this one. The deletion triggers the next plan.
                if is_charged {
                    return;
                }
            }
            Survivor::Original | Survivor::OverdueOriginal => restore(set, replica, at, None),
        }
    }
}

/// Adds the write that makes the original at this position the replica again, and deletes the younger pods.
pub fn restore(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    replica: &Replica<'_>,
    at: usize,
    charge: Option<WriteBatch>,
) {
    let (key, original) = replica.originals[at];
    let Some(mut batch) = replacement::unmark(key, original, set.cx) else { return };
    for (key, pod) in replica.originals[at + 1..].iter().chain(&replica.stand_in) {
        batch = batch.and(write::delete(key, pod, set.cx));
    }
    set.push(batch.and(charge), "PodReturned", &format!("Pod {} has returned, and needs no stand-in", key.name));
}

/// Returns which pod remains, or `None` while both do.
fn choose_survivor(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    original: &Record,
    stand_in: &Record,
) -> Option<Survivor> {
    if state::mutants::is_chosen("stand-in-is-final") && set.is_available(stand_in) {
        return Some(Survivor::StandIn);
    }
    let header = PodHeader::new(original);
    let home = verdict(set.state, original)?;
    if header.is_lost() && !home.is_unsteady {
        return None;
    }

    // An unreadable pod may keep data, and cannot be unmarked.
    let object = record::parse(original).ok()?;
    let is_disposable = !replacement::keeps_local_data(&object);
    let is_better_placed = verdict(set.state, stand_in).is_none_or(|node| !node.is_unsteady);
    let should_move = home.is_unsteady && is_disposable && is_better_placed;
    let is_home_ready = home.health <= Health::Degraded;
    if !header.is_lost() {
        set.plan.requeue_after(POLL_INTERVAL);
    }
    if header.is_lost() || !(is_home_ready || header.is_ready()) {
        return (should_move && can_succeed(set, original, stand_in)).then_some(Survivor::StandIn);
    }

    let mark = json::condition(&object, replacement::CONDITION)?;
    let returned_ms = json::time_ms(mark, "lastTransitionTime").unwrap_or(original.header.creation_ms);
    if has_passed(set, returned_ms, MAX_OVERLAP) {
        let is_superseded = is_disposable && !header.is_ready() && can_succeed(set, original, stand_in);
        return Some(if is_superseded { Survivor::StandIn } else { Survivor::OverdueOriginal });
    }
    if stand_in.header.node.is_empty() {
        return (!should_move || has_passed(set, returned_ms, UNSTEADY_SETTLE_TIME)).then_some(Survivor::Original);
    }
    if should_move {
        return can_succeed(set, original, stand_in).then_some(Survivor::StandIn);
    }

    let settle_time = if home.is_unsteady { UNSTEADY_SETTLE_TIME } else { SETTLE_TIME };
    let is_confirmed = is_home_ready
        && set.is_available(original)
        && has_passed(set, returned_ms, settle_time)
        && has_passed(set, header.ready_since_ms().unwrap_or(returned_ms), settle_time);
    let is_ahead = unprobed_start_ms(original, &object).is_none_or(|start_ms| {
        start_ms < stand_in.header.creation_ms
            || !PodHeader::new(stand_in).is_ready()
            || has_passed(set, start_ms, WARM_UP_TIME)
    });
    (is_confirmed && is_ahead).then_some(Survivor::Original)
}

fn verdict(state: &State, pod: &Record) -> Option<Verdict> {
    state.get(&Key::node(&pod.header.node)).map(|node| Verdict::of(node))
}

/// Returns whether the gate allows the move, the pod is available, and its containers without probes have warmed up.
fn can_succeed(set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>, original: &Record, pod: &Record) -> bool {
    if !set.is_available(pod) || disruption::check_move(set.state, original, pod).is_err() {
        return false;
    }
    let Ok(object) = record::parse(pod) else { return false };
    unprobed_start_ms(pod, &object).is_none_or(|start_ms| has_passed(set, start_ms, WARM_UP_TIME))
}

/// Returns when the last container without a readiness or startup probe started, in Unix milliseconds, or `None` if
/// all have such a probe. The pod's creation is the lower limit, because its node's clock may be behind.
fn unprobed_start_ms(pod: &Record, object: &Value) -> Option<i64> {
    let statuses = json::items(object, "status.containerStatuses");
    let containers = json::items(object, "spec.containers").iter();
    let unprobed = containers.filter(|one| one["readinessProbe"].is_null() && one["startupProbe"].is_null());
    let starts = unprobed.map(|container| {
        let status = statuses.iter().find(|status| status["name"] == container["name"]);
        let started_ms = status.and_then(|status| json::time_ms(status, "state.running.startedAt"));
        started_ms.unwrap_or(i64::MIN).max(pod.header.creation_ms)
    });
    starts.max()
}

/// Returns whether a delay is over, and otherwise requeues the ReplicaSet for its end.
fn has_passed(set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>, since_ms: i64, delay: Duration) -> bool {
    set.plan.is_delay_over(since_ms, delay.as_millis() as i64, set.cx)
}
