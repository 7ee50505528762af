//! Predicts that a move would be refused, so that a dry run says so and no pod starts in vain.

use state::State;
use state::resource::PODS;

use super::{MAX_MOVES, Move};
use crate::context::QuotaMessage;
use crate::eviction;
use crate::maintenance::workload::{HEADER_COST, is_stopping};
use crate::scheduler::Scheduler;

/// Why a move cannot start.
pub(in crate::maintenance) enum Obstacle {
    /// Other moves must end, or pods must stop, first.
    Busy,
    /// The move would be given up, for this reason.
    Refused(String),
}

impl Scheduler {
    /// Returns what keeps a pod that can overlap with its replacement from moving now.
    pub(in crate::maintenance) fn obstacle(&mut self, state: &State, planned: &Move<'_>) -> Option<Obstacle> {
        let namespace = planned.key.namespace.as_str();
        // A quota may have room for just one extra pod. The slow moves of one namespace must not block all others.
        let limit = if state.namespace_quotas(namespace).next().is_some() { 1 } else { MAX_MOVES / 2 };
        let moving = &self.cache.moving;
        if moving.len() >= MAX_MOVES || moving.keys().filter(|key| key.namespace == namespace).count() >= limit {
            return Some(Obstacle::Busy);
        }
        if let Some(reason) = eviction::refusal_despite_extra_pod(state, namespace, planned.current) {
            return Some(Obstacle::Refused(reason));
        }

        let extra = PODS.key(namespace, "");
        let exceeded = state.exceeded_quota(&extra, &planned.current.header)?;
        // The pod of the previous move keeps its quota until it has stopped.
        for (_, pod) in state.list(PODS, Some(namespace)) {
            self.cache.cost += HEADER_COST;
            if is_stopping(state, pod) {
                return Some(Obstacle::Busy);
            }
        }
        let reason = QuotaMessage::new(&exceeded);
        Some(Obstacle::Refused(format!("there is no room for an extra pod: {reason}")))
    }
}
