//! Creates the GatewayClass `hactl` whenever its CustomResourceDefinition exists and the class does not.

use objects::typed::DecodeError;
use serde_json::json;
use state::resource::CRDS;
use state::{ChangeEvent, Key, State};

use crate::network::gateway::{self, CLASS, CLASSES, GROUP, class};
use crate::object::write;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The controller that creates hactl's GatewayClass.
pub const CONTROLLER: Controller = Controller {
    name: "gateway-class",
    watches: &[CRDS, CLASSES],
    keys,
    reconcile,
    resync: |state| Vec::from_iter(state.get(&class::definition()).map(|_| class_key())),
};

fn class_key() -> Key {
    CLASSES.key("", CLASS)
}

fn keys(_: &State, event: &ChangeEvent) -> Vec<Key> {
    if event.key == class::definition() || event.key == class_key() { vec![class_key()] } else { Vec::new() }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let definition_key = class::definition();
    let Some(definition) = state.get(&definition_key) else { return Ok(plan) };
    let Some(kind) = cx.kinds.by_resource(GROUP, CLASSES.name) else { return Ok(plan) };
    if definition.header.deletion_ms != 0 || state.get(key).is_some() {
        return Ok(plan);
    }

    let class = json!({
        "apiVersion": kind.api_version(),
        "kind": kind.kind,
        "metadata": {"name": CLASS},
        "spec": {"controllerName": gateway::CONTROLLER},
    });
    plan.writes.push(write::create(CLASSES, class, cx).if_unchanged(&definition_key, definition));
    Ok(plan)
}
