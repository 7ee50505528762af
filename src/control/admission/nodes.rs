//! Node admission (`TaintNodesByCondition`): a Node that a client creates takes no pods until the node lifecycle
//! controller has seen its conditions.

use k8s_openapi::api::core::v1::NodeSpec;
use objects::typed::{self, items};
use serde_json::json;
use state::State;

use super::{AdmissionError, AdmissionRequest, controller_user};
use crate::object::json;

const NOT_READY: &str = "node.kubernetes.io/not-ready";

/// Adds the not-ready taint to a new Node. The control plane sets the taints of the Nodes that it registers itself.
pub(super) fn taint_not_ready(request: &mut AdmissionRequest<'_>, _state: &State) -> Result<(), AdmissionError> {
    if request.user.name == controller_user().name {
        return Ok(());
    }

    let spec: NodeSpec = typed::spec(request.object)?;
    let is_tainted = items(&spec.taints).iter().any(|taint| taint.key == NOT_READY && taint.effect == "NoSchedule");
    if !is_tainted {
        json::list(request.object, "spec.taints").push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
    }
    Ok(())
}
