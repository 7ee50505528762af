//! Decides, for a ReplicaSet, whether a pod that was lost or its stand-in stays. The first row that applies counts.
//!
//! | Situation | Result |
//! |---|---|
//! | the machine is unsteady, the pod keeps no data there, and the stand-in serves | the original is deleted |
//! | the machine is away | both stay, until the node lifecycle controller evicts the original |
//! | it returned 300 s ago | the stand-in is deleted, unless it alone serves and the original keeps no data |
//! | the stand-in has no node, or the original is Ready and no Service selects it | the stand-in is deleted |
//! | the machine is unsteady, and the pod keeps no data there | both stay |
//! | the original has served for 10 s | the stand-in is deleted |
//!
//! A pod that has a node is deleted only just after a heartbeat from the node of the pod that stays.
//!
//! **Invariant:** one command deletes a stand-in and unmarks its original, so the ReplicaSet never sees a surplus for
//! which it could delete another pod.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use objects::typed::{self, items};
use state::{Key, Record, State};

use super::kinds::PodTemplateWorkload;
use super::workload::{KeyedRecord, WorkloadReconciler};
use crate::failover::gate;
use crate::failover::health::{Health, Verdict, confirm_alive};
use crate::failover::replica::{self, STAND_IN_FOR, WARM_UP_TIME};
use crate::network::backends;
use crate::object::header::PodHeader;
use crate::object::{conditions, json, record, write};
use crate::{WriteBatch, eviction, storage};

/// Time for which a pod must be Ready after its node's return. At first, its status may date from before a reboot.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Time after a machine's return at which only one of the two pods is kept, whatever their state.
const MAX_OVERLAP: Duration = Duration::from_secs(300);
/// Interval for reading Nodes and PodDisruptionBudgets again, whose changes do not trigger a ReplicaSet.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pods that exist for one replica after a node failure.
pub struct Replica<'a> {
    /// The name that these pods share. See [`replica::replica_name`].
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

/// Adds the writes that make stand-ins ordinary pods, which their nodes no longer evict first.
pub fn promote<'a>(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    successors: impl Iterator<Item = KeyedRecord<'a>>,
) {
    for (key, pod) in successors {
        if !set.has_budget() {
            return;
        }
        // An unreadable pod cannot be changed.
        let Some(mut object) = record::parse_or_skip(pod) else { continue };
        json::remove_entry(&mut object, "metadata.annotations", STAND_IN_FOR);
        set.plan.writes.extend(write::update(key, pod, &object, set.cx));
    }
}

/// Adds the writes that end the overlaps that are decided.
pub fn resolve(set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>, replicas: &[Replica<'_>]) {
    for replica in replicas {
        let Some((key, stand_in)) = replica.stand_in else { continue };
        if !set.has_budget() {
            return;
        }

        let mut originals = replica.originals.iter().enumerate();
        let decided = originals.find_map(|(at, &original)| Some((at, choose_survivor(set, original, stand_in)?)));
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
    let Some(mut batch) = replica::unmark(key, original, set.cx) else { return };
    for (key, pod) in replica.originals[at + 1..].iter().chain(&replica.stand_in) {
        batch = batch.and(write::delete(key, pod, set.cx));
    }
    set.push(batch.and(charge), "PodReturned", &format!("Pod {} has returned, and needs no stand-in", key.name));
}

/// Returns which pod remains, or `None` while both do.
fn choose_survivor(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    (key, original): KeyedRecord<'_>,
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
    if !header.is_lost() {
        set.plan.requeue_after(POLL_INTERVAL);
    }

    // An unreadable pod may keep data, and cannot be unmarked.
    let pod = record::decode_or_skip::<Pod>(original)?;
    let is_disposable = storage::local_data(set.state, key, original).ok()?.is_empty();
    let has_service = !backends::services_selecting(set.state, &key.namespace, [Some(original), None]).is_empty();
    let is_better_placed = verdict(set.state, stand_in).is_none_or(|node| !node.is_unsteady);
    let should_move = home.is_unsteady && is_disposable && is_better_placed;
    if should_move && can_succeed(set, original, stand_in, has_service) {
        return Some(Survivor::StandIn);
    }
    let is_home_ready = home.health <= Health::Degraded;
    if header.is_lost() || !(is_home_ready || header.is_ready()) {
        return None;
    }

    let mark = conditions::find(&pod.status.as_ref()?.conditions, replica::CONDITION)?;
    let returned_ms = typed::time_ms(&mark.last_transition_time).unwrap_or(original.header.creation_ms);
    if has_passed(set, returned_ms, MAX_OVERLAP) {
        let is_superseded = is_disposable && !header.is_ready() && can_succeed(set, original, stand_in, has_service);
        return Some(if is_superseded { Survivor::StandIn } else { Survivor::OverdueOriginal });
    }
    // An overlap protects only the clients of a Service. Any other pod would do its work twice.
    if stand_in.header.node.is_empty() || (!has_service && header.is_ready()) {
        return Some(Survivor::Original);
    }
    if should_move {
        return None;
    }

    let is_confirmed = is_home_ready
        && set.is_available(original)
        && has_passed(set, returned_ms, SETTLE_TIME)
        && has_passed(set, header.ready_since_ms().unwrap_or(returned_ms), SETTLE_TIME);
    let is_ahead = unprobed_start_ms(original, &pod).is_none_or(|start_ms| {
        start_ms < stand_in.header.creation_ms
            || !PodHeader::new(stand_in).is_ready()
            || has_passed(set, start_ms, WARM_UP_TIME)
    });
    if is_confirmed && is_ahead { Some(Survivor::Original) } else { None }
}

fn verdict(state: &State, pod: &Record) -> Option<Verdict> {
    state.get(&Key::node(&pod.header.node)).map(|node| Verdict::of(node))
}

/// Returns whether the gate allows the move and the stand-in is available. If it has a Service, its containers without
/// probes must also have warmed up.
fn can_succeed(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    original: &Record,
    stand_in: &Record,
    has_service: bool,
) -> bool {
    if !set.is_available(stand_in) || gate::check_move(set.state, original, stand_in).is_err() {
        return false;
    }
    if !has_service {
        return true;
    }
    let Some(pod) = record::decode_or_skip::<Pod>(stand_in) else { return false };
    unprobed_start_ms(stand_in, &pod).is_none_or(|start_ms| has_passed(set, start_ms, WARM_UP_TIME))
}

/// Returns when the last container without a readiness or startup probe started, in Unix milliseconds, or `None` if
/// all have such a probe. The pod's creation is the lower limit, because its node's clock may be behind.
fn unprobed_start_ms(stored: &Record, pod: &Pod) -> Option<i64> {
    let statuses = pod.status.as_ref().map_or(&[][..], |status| items(&status.container_statuses));
    let containers = pod.spec.as_ref()?.containers.iter();
    let unprobed = containers.filter(|one| one.readiness_probe.is_none() && one.startup_probe.is_none());
    let starts = unprobed.map(|container| {
        let status = statuses.iter().find(|status| status.name == container.name);
        let running = status.and_then(|status| status.state.as_ref()?.running.as_ref());
        let started_ms = running.and_then(|running| typed::time_ms(&running.started_at));
        started_ms.unwrap_or(i64::MIN).max(stored.header.creation_ms)
    });
    starts.max()
}

/// Returns whether a delay is over, and otherwise requeues the ReplicaSet for its end.
fn has_passed(set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>, since_ms: i64, delay: Duration) -> bool {
    set.plan.is_delay_over(since_ms, delay.as_millis() as i64, set.cx)
}
