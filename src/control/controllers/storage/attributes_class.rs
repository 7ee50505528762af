//! Keeps a VolumeAttributesClass until no volume or claim uses it. Counterpart of
//! `pkg/controller/volume/vacprotection`.

use objects::typed::DecodeError;
use state::resource::{CLAIMS, VOLUME_ATTRIBUTES_CLASSES, VOLUMES};
use state::{ChangeEvent, Key, State};

use crate::controllers::keys_of;
use crate::object::header::VolumeHeader;
use crate::object::write;
use crate::storage::ATTRIBUTES_CLASS_PROTECTION;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The controller that removes the protection finalizer of VolumeAttributesClasses.
pub const CONTROLLER: Controller = Controller {
    name: "volumeattributesclass-protection",
    watches: &[VOLUME_ATTRIBUTES_CLASSES, CLAIMS, VOLUMES],
    keys,
    reconcile,
    resync: |state| keys_of(state, VOLUME_ATTRIBUTES_CLASSES),
};

fn keys(_state: &State, event: &ChangeEvent) -> Vec<Key> {
    if event.key.resource == VOLUME_ATTRIBUTES_CLASSES.name {
        return vec![event.key.clone()];
    }
    let classes = event.old.iter().flat_map(|user| VolumeHeader::new(user).attributes_classes());
    classes.map(|name| VOLUME_ATTRIBUTES_CLASSES.key("", name)).collect()
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key).filter(|class| class.header.deletion_ms != 0) else { return Ok(plan) };
    let mut users = state.list(VOLUMES, None).chain(state.list(CLAIMS, None));
    if !users.any(|(_, user)| VolumeHeader::new(user).attributes_classes().any(|name| name == key.name)) {
        plan.writes.extend(write::remove_finalizer(key, current, ATTRIBUTES_CLASS_PROTECTION, cx));
    }
    Ok(plan)
}
