//! Running pods stay. A workload whose spec goes back keeps what it owns now, so that its controller replaces the pods
//! by its own strategy, as after `kubectl rollout undo`.

use serde_json::Value;
use state::Record;
use state::resource::AUTOSCALERS;

use super::merge::{Choice, States, Versions};
use crate::object::header::AutoscalerHeader;
use crate::object::{json, query, record};

/// The annotation that a Deployment's controller counts up.
const REVISION: &str = "deployment.kubernetes.io/revision";

/// Keeps a workload whose configuration is unchanged, even if it was created again or an autoscaler has scaled it.
pub(super) fn workload(states: &States<'_>, workload: &Versions<'_>) -> Choice {
    let configuration = |stored: Option<&Record>| {
        let mut object = record::parse_or_skip(stored?)?;
        if is_autoscaled(states, workload, json::text(&object, "kind")) {
            json::remove(&mut object, "spec.replicas");
        }
        Some(configuration(object))
    };
    let saved = configuration(workload.saved);
    if saved.is_some() && saved == configuration(workload.live) { Choice::Now } else { Choice::Saved }
}

/// Returns the parts of an object that its users write.
pub(super) fn configuration(mut object: Value) -> Value {
    json::remove_entry(&mut object, "metadata.annotations", REVISION);
    json::remove(&mut object, "status");
    let metadata = ["labels", "annotations", "ownerReferences"].map(|field| object["metadata"][field].clone());
    object["metadata"] = metadata.into_iter().filter(|field| !objects::meta::is_empty(field)).collect();
    object
}

fn is_autoscaled(states: &States<'_>, workload: &Versions<'_>, kind: &str) -> bool {
    let mut autoscalers = states.saved.list(AUTOSCALERS, Some(&workload.key.namespace));
    autoscalers.any(|(_, one)| AutoscalerHeader::new(one).target() == Some((kind, workload.key.name.as_str())))
}

pub(super) fn replica_set(states: &States<'_>, set: &Versions<'_>) -> Choice {
    follow_controller(states, set).unwrap_or_else(|| workload(states, set))
}

pub(super) fn endpoint_slice(states: &States<'_>, slice: &Versions<'_>) -> Choice {
    follow_controller(states, slice).unwrap_or(Choice::Saved)
}

/// For the objects whose progress is a fact, such as a pod that has ended or a Job that has run.
pub(super) fn dependent(states: &States<'_>, object: &Versions<'_>) -> Choice {
    follow_controller(states, object).unwrap_or(if object.survives() { Choice::Now } else { Choice::Saved })
}

/// Decides by an object's controller. One that exists now and after the restore keeps exactly what it owns now.
/// Returns `None` if there is no such controller, nor one that the restore replaces.
fn follow_controller(states: &States<'_>, object: &Versions<'_>) -> Option<Choice> {
    let stays = |uid: &str| {
        states.restored.by_uid(uid).is_some() && states.now.by_uid(uid).is_some_and(|key| states.live(key).is_some())
    };
    if object.now.and_then(query::controller_of).is_some_and(stays) {
        return Some(Choice::Now);
    }

    let controller = object.saved.and_then(query::controller_of)?;
    let is_replaced = states.saved.by_uid(controller).is_some() && states.restored.by_uid(controller).is_none();
    (stays(controller) || is_replaced).then_some(Choice::Absent)
}
