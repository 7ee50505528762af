//! Node admission (`TaintNodesByCondition`): a Node that a client creates takes no pods until the node lifecycle
//! controller has seen its conditions.

use objects::meta;
use serde_json::json;
use state::State;

use super::{AdmissionError, AdmissionRequest, controller_user};

const NOT_READY: &str = "node.kubernetes.io/not-ready";

/// Adds the not-ready taint to a new Node. The control plane sets the taints of the Nodes that it registers itself.
pub(super) fn taint_not_ready(request: &mut AdmissionRequest<'_>, _state: &State) -> Result<(), AdmissionError> {
    let mut taints = meta::list(request.object, &["spec", "taints"]).to_vec();
    let is_tainted = taints.iter().any(|taint| taint["key"] == NOT_READY && taint["effect"] == "NoSchedule");
    if !is_tainted && request.user.name != controller_user().name {
        taints.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
        meta::set(request.object, &["spec", "taints"], taints.into());
    }
    Ok(())
}
