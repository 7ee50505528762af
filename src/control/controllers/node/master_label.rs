//! Labels the Nodes that have the name of a master, for the column ROLES of `kubectl get nodes`.
//!
//! It follows the members, unlike [`crate::node::CONTROL_PLANE_LABEL`], by which manifests place their pods.
//!
//! **Invariant:** the label is only for display; hactl decides nothing by it.

use objects::typed::{self, DecodeError, PartialObjectMetadata};
use state::resource::NODES;
use state::{ChangeEvent, Key, Record, State};

use crate::object::record;
use crate::{Controller, ReconcileContext, ReconcilePlan};

const LABEL: &str = "node-role.kubernetes.io/hactl-master";

/// The controller that labels the Nodes of masters. A change of the masters causes a resync.
pub const CONTROLLER: Controller = Controller {
    name: "master-label",
    watches: &[NODES],
    keys: |_, event| if is_relevant(event) { vec![event.key.clone()] } else { Vec::new() },
    reconcile,
    resync: |state| crate::controllers::keys_of(state, NODES),
};

fn has_label(node: &Record) -> bool {
    node.header.labels.contains_key(LABEL)
}

fn is_relevant(event: &ChangeEvent) -> bool {
    match (&event.old, &event.new) {
        (Some(old), Some(new)) => has_label(old) != has_label(new),
        (_, new) => new.is_some(),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let is_master = cx.settings.master_names.contains(&key.name);
    if cx.settings.master_names.is_empty() || has_label(current) == is_master {
        return Ok(plan);
    }

    let mut node = record::read::<PartialObjectMetadata>(current)?;
    let metadata = &mut node.edit().metadata;
    if is_master {
        typed::set_label(metadata, LABEL, "");
    } else if let Some(labels) = &mut metadata.labels {
        labels.remove(LABEL);
    }
    plan.update(key, current, &node.to_json(), cx);
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{ControllerTestHarness, node};

    fn labelled(world: &mut ControllerTestHarness) -> [bool; 2] {
        world.settle_and_verify();
        ["a", "b"].map(|name| has_label(world.state.get(&Key::node(name)).expect("a node")))
    }

    #[test]
    fn the_label_follows_the_masters() {
        let mut world = ControllerTestHarness::new();
        world.settings.master_names = vec!["a".to_owned()];
        world.create(NODES, node("a"));
        let worker = world.create(NODES, node("b"));
        assert_eq!(labelled(&mut world), [true, false]);

        world.edit(&worker, |object| object["metadata"]["labels"][LABEL] = serde_json::json!(""));
        assert_eq!(labelled(&mut world), [true, false]);

        world.settings.master_names = vec!["b".to_owned()];
        world.become_leader();
        assert_eq!(labelled(&mut world), [false, true]);
    }
}
