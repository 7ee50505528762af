//! Decides what happens to each pod of a failed node. `failover/mod.rs` has the diagram of a pod's [`Role`].
//!
//! | File | Decides |
//! |---|---|
//! | `status.rs` | when a pod loses its traffic and gets it back, and when it counts as returned |
//! | `fate.rs` | when it gets a stand-in, and **when it is evicted** |
//! | `overlap.rs` | whether it may overlap with a copy, which a stand-in requires |
//! | `survivor.rs` | whether it or its stand-in stays |
//! | `facts.rs` | nothing: it reads the input of `fate` and `survivor` |
//! | `mark.rs`, `pod_deletion.rs` | nothing: they build the writes that carry out a step |
//!
//! The role is stored in a status condition, which neither a kubelet's report nor a user without access to
//! `pods/status` changes. A stand-in has an annotation with the name of its original, until the move is final. Users
//! can set that, but it grants nothing. If the node of a stand-in fails too, it gets a stand-in of its own.

pub(crate) mod facts;
pub(crate) mod fate;
mod mark;
mod overlap;
pub mod pod_deletion;
pub(crate) mod status;
pub(crate) mod survivor;

use std::sync::Arc;
use std::time::Duration;

pub use objects::kinds::Role;
use objects::kinds::pod_fields;
use state::resource::PODS;
use state::{Key, Record, State};

pub(crate) use self::mark::set_mark;
pub use self::mark::{Mark, mark, unmark};
pub use self::overlap::{OverlapError, can_overlap, check_overlap};
pub(crate) use self::overlap::{declaration_condition, is_new_declaration};
use self::survivor::Survivor;
use crate::ReconcileContext;
use crate::failover::clock::Clock;
use crate::failover::fence::lease;
use crate::failover::gate;
use crate::object::header::PodHeader;
use crate::object::query;

/// The type of the pod condition that stores the [`Role`].
pub const CONDITION: &str = pod_fields::REPLACING;
/// The annotation of a stand-in, whose value is the [`replica_name`] of its original.
pub const STAND_IN_FOR: &str = pod_fields::STAND_IN_FOR;

/// The pods that exist for one replica of a ReplicaSet after a node failure.
pub(crate) struct Replica<'a> {
    /// The name that these pods share. See [`replica_name`].
    pub name: &'a str,
    /// The lost and returned pods, oldest first. There are several if the node of a stand-in has failed too.
    pub originals: Vec<(&'a Key, &'a Arc<Record>)>,
    /// The pod that counts as the replica.
    pub stand_in: Option<(&'a Key, &'a Arc<Record>)>,
}

/// What a ReplicaSet does with a replica that has no stand-in.
pub(crate) enum Vacancy {
    /// Make the original at this position the replica again, and delete the younger ones.
    Restore(usize),
    CreateStandIn,
    /// Delete the originals.
    Delete,
}

impl Replica<'_> {
    /// Returns the position in `originals` of the oldest pod whose node has returned.
    pub fn first_returned(&self) -> Option<usize> {
        self.originals.iter().position(|(_, pod)| PodHeader::new(pod).role() == Role::Returned)
    }

    /// Decides about a replica without a stand-in. It `is_needed` unless its ReplicaSet has been scaled down so far
    /// that the other pods fill all places.
    pub fn fill(&self, state: &State, is_needed: bool) -> Vacancy {
        let may_overlap = || self.originals.iter().all(|(key, pod)| can_overlap(state, key, pod));
        match self.first_returned() {
            Some(at) => Vacancy::Restore(at),
            None if !is_needed => Vacancy::Delete,
            None if may_overlap() => Vacancy::CreateStandIn,
            // Its owner has withdrawn the declaration.
            None => Vacancy::Restore(0),
        }
    }

    /// Decides about a replica with a stand-in. Returns the position of the oldest original whose overlap ends now,
    /// and which of the two remains. `min_ready` is the workload's `minReadySeconds`.
    pub fn resolve(
        &self,
        state: &State,
        min_ready: Duration,
        cx: &ReconcileContext,
        clock: &mut Clock,
    ) -> Option<(usize, Survivor)> {
        let (_, stand_in) = self.stand_in?;
        for (at, &(key, original)) in self.originals.iter().enumerate() {
            let mut decided = facts::survivor(state, key, original, stand_in, min_ready, clock);
            if state::mutants::is_chosen("stand-in-is-final") && PodHeader::new(stand_in).is_ready() {
                decided = Ok(Survivor::StandIn);
            }
            let Ok(survivor) = decided else { continue };

            let kept = match survivor {
                Survivor::Original | Survivor::OverdueOriginal => original,
                Survivor::StandIn => stand_in,
            };
            // A stand-in without a node has never run, so its deletion loses nothing.
            let is_safe = stand_in.header.node.is_empty() || gate::is_proven_alive(&kept.header.node, cx, clock);
            return if is_safe { Some((at, survivor)) } else { None };
        }
        None
    }
}

/// Returns whether a pod that is not active may still run, and its replacement must wait until it has stopped.
pub(crate) fn delays_replacement(pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    lease::is_exclusive(pod) || (header.role() == Role::Stopping && header.may_run())
}

/// Returns the name that a pod shares with its stand-ins and with theirs, which is that of the first of them.
pub fn replica_name<'a>(key: &'a Key, pod: &'a Record) -> &'a str {
    PodHeader::new(pod).stand_in_for().unwrap_or(&key.name)
}

/// Returns the name of the pod for which this one stands in, or `None` if there is none or the move is final.
pub fn original_of<'a>(state: &'a State, namespace: &str, pod: &'a Record) -> Option<&'a str> {
    let name = PodHeader::new(pod).stand_in_for()?;
    let owner = query::controller_of(pod)?;
    let precedes = |other: &Record| {
        other.created < pod.created && PodHeader::new(other).is_awaited() && query::controller_of(other) == Some(owner)
    };
    if state.get(&PODS.key(namespace, name)).is_some_and(|first| precedes(first)) {
        return Some(name);
    }

    let mut siblings = query::controlled_by(state, owner, PODS);
    let found =
        siblings.find(|(key, other)| key.namespace == namespace && precedes(other) && replica_name(key, other) == name);
    found.map(|(key, _)| key.name.as_str())
}

/// Returns the pod that counts as the replica in place of this one, or `None` if there is none or the move is final.
pub(crate) fn stand_in_of<'a>(state: &'a State, key: &Key, pod: &'a Record) -> Option<(&'a Key, &'a Record)> {
    if !PodHeader::new(pod).is_awaited() {
        return None;
    }
    let name = replica_name(key, pod);
    for (other_key, other) in query::controlled_by(state, query::controller_of(pod)?, PODS) {
        let header = PodHeader::new(other);
        let is_replica = other_key.namespace == key.namespace && header.is_active() && !header.is_awaited();
        if is_replica && header.stand_in_for() == Some(name) {
            return Some((other_key, other));
        }
    }
    None
}
