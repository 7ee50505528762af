//! Decides whether the stop signal of a terminating pod waits for the proxies. `termination` decides for how long.

use jiff::Timestamp;

use super::{DrainState, PodGoal};

/// The facts from which a pod's next [`DrainState`] is computed.
#[derive(Debug, Clone, Copy)]
pub struct DrainInputs {
    /// Whether the pod should run or terminate.
    pub goal: PodGoal,
    /// Whether the pod has a `deletionTimestamp`.
    pub is_deleted: bool,
    /// Whether a node shutdown keeps the pod's containers stopped.
    pub is_suspended: bool,
    /// The time of this sync, if it has found the pod as a ready endpoint in this node's rules.
    pub routed_at: Option<Timestamp>,
}

impl DrainState {
    /// Returns the state that follows this one. Applying the same inputs again changes nothing.
    ///
    /// `is_behind_service` is called only when the pod begins to terminate, because it reads all Services of the
    /// namespace.
    pub fn next(self, inputs: DrainInputs, is_behind_service: impl FnOnce() -> bool) -> DrainState {
        if inputs.goal == PodGoal::Run && !inputs.is_suspended {
            return DrainState::Serving;
        }
        let last_routed = match self {
            DrainState::Serving if is_behind_service() => None,
            DrainState::Serving | DrainState::Unneeded => return DrainState::Unneeded,
            DrainState::Draining { last_routed } => last_routed,
        };

        // Any other pod, such as a static pod whose manifest is gone, may stay an endpoint until it has stopped.
        if inputs.is_deleted || inputs.is_suspended {
            DrainState::Draining { last_routed: inputs.routed_at.or(last_routed) }
        } else {
            DrainState::Draining { last_routed }
        }
    }
}
