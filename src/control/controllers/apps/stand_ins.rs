//! Carries out, for a ReplicaSet, what [`Replica::resolve`] decides about a pod that was lost and its stand-in.
//!
//! **Invariant:** one command deletes a stand-in and unmarks its original, so the ReplicaSet never sees a surplus for
//! which it could delete another pod.

use std::time::Duration;

use super::kinds::PodTemplateWorkload;
use super::workload::{KeyedRecord, WorkloadReconciler};
use crate::failover::clock::Clock;
use crate::failover::replica::survivor::Survivor;
use crate::failover::replica::{self, Replica, STAND_IN_FOR};
use crate::object::header::PodHeader;
use crate::object::{json, record, write};
use crate::{WriteBatch, eviction};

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

        let mut clock = Clock::at(set.cx.now_ms());
        let min_ready = Duration::from_millis(set.min_ready_ms().max(0).unsigned_abs());
        let decided = replica.resolve(set.state, min_ready, set.cx, &mut clock);
        clock.requeue(&mut set.plan);
        let Some((at, survivor)) = decided else { continue };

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
    set.push(
        batch.and(charge),
        "PodReturned",
        &format!("Pod {} counts as a replica again, without a stand-in", key.name),
    );
}
