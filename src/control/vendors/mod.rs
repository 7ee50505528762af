//! What hactl knows of other projects' software. Each project has one file, and the rest of the crate asks the
//! questions below without knowing who answers.

pub(crate) mod longhorn;
mod patroni;
pub(crate) mod rook;

use std::time::Duration;

use serde_json::Value;
use state::{Key, Record, State};

/// A pod that a drain leaves on its node until the machine stops.
pub(crate) struct LastingPod<'a> {
    pub key: &'a Key,
    pub current: &'a Record,
    /// Names the pod, and says why it stays and how a user can end it.
    pub description: String,
}

/// Explains, with the remedy, why an operator will never lift the budget of the pod of `owner` during a drain.
pub(crate) fn explain_budget(state: &State, owner: &Key, lasting: &[LastingPod<'_>]) -> Option<String> {
    longhorn::explain_budget(state, owner, lasting)
}

/// Describes data of which a storage system has too few copies, and is making more. It parses that system's objects.
pub(crate) fn rebuilding(state: &State) -> Option<String> {
    longhorn::rebuilding(state).or_else(|| rook::rebuilding(state))
}

/// Returns the time after which a node that is cut off acknowledges writes to a volume of this CSI driver that no
/// other node will see, or `None` if the driver is not known to do that. A fencing lease must end sooner.
pub(crate) fn write_alone_after(state: &State, driver: &str) -> Option<Duration> {
    if driver == longhorn::DRIVER { Some(longhorn::replica_timeout(state)) } else { None }
}

/// Returns whether an Endpoints object or a ConfigMap holds the state of an application's election.
pub(crate) fn is_lock(object: &Value) -> bool {
    patroni::is_lock(object)
}

/// Returns the warning for a Deployment that installs software in a way that does not work on hactl.
pub(crate) fn installation_warning(deployment: &Value) -> Option<String> {
    longhorn::deployer_warning(deployment)
}
