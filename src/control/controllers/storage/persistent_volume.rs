//! The PersistentVolume controller. It binds claims to volumes, maintains their phases, and removes their protection
//! finalizers when they are unused. Counterpart of `pkg/controller/volume/persistentvolume`.
//!
//! ```text
//! volume: Available ─▶ Bound ─(its claim is gone)─▶ Released ─(claimRef removed by a user)─▶ Available
//! claim:  Pending ─▶ Bound ─(its volume is gone)─▶ Lost
//! ```
//!
//! The `provision` module creates and reclaims volumes.
//!
//! **Invariant:** a claim is Bound only to a volume whose `claimRef` has its UID, and one atomic write changes both.

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, PersistentVolumeStatus,
};
use objects::kinds::CLOUD_DRIVER;
use objects::typed::{self, DecodeError, TypedApiObject, text};
use state::{Key, ObjectChangeEvent, Record, State};

use super::provision;
use crate::controllers::keys_of;
use crate::object::event::{self, EventSpec};
use crate::object::header::ClaimHeader;
use crate::object::{record, write};
use crate::storage::{self, CLAIMS, CLASSES, CandidatePersistentVolume, SELECTED_NODE, VOLUMES};
use crate::{Controller, PreAdmissionWriteBatch, ReconcileContext, ReconcilePlan};

const COMPONENT: &str = "persistentvolume-controller";
const REQUEUE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(15);

/// The controller that binds PersistentVolumeClaims to PersistentVolumes.
pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume",
    watches: &[("", CLAIMS), ("", VOLUMES), ("", "pods"), CLASSES],
    keys,
    reconcile,
    resync: |state| [keys_of(state, "", VOLUMES), keys_of(state, "", CLAIMS)].concat(),
};

fn keys(state: &State, event: &ObjectChangeEvent) -> Vec<Key> {
    let records = || [&event.old, &event.new].into_iter().flatten();
    let changed = std::iter::once(event.key.clone());
    let pending = state.list("", CLAIMS, None).filter(|(_, claim)| !ClaimHeader::new(claim).is_bound());
    let pending = pending.map(|(key, _)| key.clone());
    match event.key.resource.as_str() {
        "pods" => {
            let claims = event.old.iter().flat_map(|pod| storage::claims_of(&event.key.namespace, pod));
            claims.filter(|key| state.get(key).is_some_and(|claim| claim.header.deletion_ms != 0)).collect()
        }
        CLAIMS => changed
            .chain(records().map(|claim| {
                storage::volume_of(claim)
                    .unwrap_or_else(|| storage::volume_key(&provision::volume_name(&claim.header.uid)))
            }))
            .collect(),
        VOLUMES => {
            let is_free = event.new.as_ref().is_some_and(|volume| storage::claim_of(volume).is_none());
            let named = records().filter_map(|volume| storage::claim_of(volume));
            changed.chain(named).chain(is_free.then_some(pending).into_iter().flatten()).collect()
        }
        _ => pending.collect(),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let sync = if key.resource == CLAIMS { sync_claim } else { sync_volume };
    plan.writes.extend(sync(state, key, current, cx)?);
    // A pending or terminating object may be waiting for a node, and Node events do not trigger this controller.
    if ClaimHeader::new(current).is_pending() || current.header.deletion_ms != 0 {
        plan.requeue_after(REQUEUE_INTERVAL);
    }
    Ok(plan)
}

fn sync_claim(
    state: &State,
    key: &Key,
    current: &Record,
    cx: &mut ReconcileContext,
) -> Result<Option<PreAdmissionWriteBatch>, DecodeError> {
    if current.header.deletion_ms != 0 && storage::pods_using(state, key).next().is_none() {
        return Ok(write::remove_finalizer(key, current, storage::CLAIM_PROTECTION, cx));
    }
    let claim = record::read::<PersistentVolumeClaim>(current)?;
    if let Some(volume_key) = storage::volume_of(current)
        && let Some(stored) = state.get(&volume_key)
    {
        let volume = record::read::<PersistentVolume>(stored)?;
        if storage::bound_uid(&volume) == current.header.uid {
            return Ok(provision::expand((key, current, claim), (&volume_key, stored, volume), cx));
        }
    }
    Ok(sync_unbound_claim(state, (key, current), claim, cx))
}

/// Binds a claim that has no volume or provisions one for it, and otherwise records why the claim waits.
fn sync_unbound_claim(
    state: &State,
    (key, current): (&Key, &Record),
    mut claim: TypedApiObject<PersistentVolumeClaim>,
    cx: &mut ReconcileContext,
) -> Option<PreAdmissionWriteBatch> {
    let waits = storage::waits_for_consumer(state, &claim);
    let candidates = storage::candidate_volumes(state, key, &claim);
    if let Some(candidate) = candidates.first().filter(|candidate| !waits || candidate.is_reserved()) {
        return Some(bind(key, current, claim, candidate, cx));
    }
    let may_provision = !waits || state.get(&Key::node(storage::selected_node(&claim))).is_some();
    let was_bound = claim.status.as_ref().is_some_and(|status| matches!(text(&status.phase), "Bound" | "Lost"));
    let mut needs_default_class = false;
    let (event_type, reason, message) = match storage::provisioning_class(state, &claim) {
        _ if was_bound => {
            claim.edit().status =
                Some(PersistentVolumeClaimStatus { phase: Some("Lost".into()), ..Default::default() });
            ("Warning", "ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!".into())
        }
        Ok(class) if may_provision && storage::is_builtin_provisioner(&class.provisioner) => {
            match provision::provision_volume(state, (key, &*claim), &class, cx) {
                Ok(creation) => return Some(creation),
                Err(error) => ("Warning", "ProvisioningFailed", error.to_string()),
            }
        }
        Ok(class) if may_provision && class.provisioner == CLOUD_DRIVER => match cx.settings.cloud {
            Some(_) => ("Normal", "Provisioning", "waiting for a cloud disk to be created".into()),
            None => ("Warning", "ProvisioningFailed", "cloud disks require a cloud-provider".into()),
        },
        Ok(class) if may_provision => {
            let provisioner = class.provisioner;
            let message = format!("waiting for a volume to be created by the external provisioner {provisioner:?}");
            typed::set_annotation(&mut claim.edit().metadata, "volume.kubernetes.io/storage-provisioner", provisioner);
            ("Normal", "ExternalProvisioning", message)
        }
        Err(error) if !waits || candidates.is_empty() => {
            needs_default_class = true;
            let class = ClaimHeader::new(current).storage_class();
            let message = format!(
                "no persistent volume of storage class {class:?} fits this claim, and none is provisioned: {error}"
            );
            ("Normal", "FailedBinding", message)
        }
        _ => {
            typed::remove_annotation(&mut claim.edit().metadata, SELECTED_NODE);
            ("Normal", "WaitForFirstConsumer", "waiting for first consumer to be created before binding".into())
        }
    };
    let mut claim = claim.to_json();
    if needs_default_class {
        crate::admission::default_storage_class(&mut claim, state);
    }
    let spec = EventSpec { component: COMPONENT, event_type, reason, message: &message };
    let event = event::record_event_once(state, &claim, &spec, cx);
    let update = if was_bound { write::update_status } else { write::update };
    match update(key, current, &claim, cx) {
        Some(intent) => Some(intent.and(event)),
        None => event,
    }
}

fn bind(
    key: &Key,
    current: &Record,
    mut claim: TypedApiObject<PersistentVolumeClaim>,
    candidate: &CandidatePersistentVolume<'_>,
    cx: &ReconcileContext,
) -> PreAdmissionWriteBatch {
    let edited = claim.edit();
    if storage::named_volume(edited).is_empty() {
        typed::set_annotation(&mut edited.metadata, storage::BOUND_BY_CONTROLLER, "yes");
    }
    typed::set_annotation(&mut edited.metadata, "pv.kubernetes.io/bind-completed", "yes");
    edited.spec.get_or_insert_default().volume_name = Some(candidate.key.name.clone());
    let offered = candidate.volume.spec.as_ref();
    edited.status = Some(PersistentVolumeClaimStatus {
        phase: Some("Bound".into()),
        access_modes: offered.and_then(|spec| spec.access_modes.clone()),
        capacity: offered.and_then(|spec| spec.capacity.clone()),
        ..PersistentVolumeClaimStatus::default()
    });
    let still_reserved = || PreAdmissionWriteBatch::default().if_unchanged(candidate.key, candidate.record);
    candidate.bind_to(&claim, cx).unwrap_or_else(still_reserved).and(write::update(key, current, &claim.to_json(), cx))
}

fn sync_volume(
    state: &State,
    key: &Key,
    current: &Record,
    cx: &mut ReconcileContext,
) -> Result<Option<PreAdmissionWriteBatch>, DecodeError> {
    let mut volume = record::read::<PersistentVolume>(current)?;
    let (uid, provisioner) = (storage::bound_uid(&volume), provision::provisioner_of(&volume));
    let claim = storage::claim_of(current).and_then(|claim| state.get(&claim)).filter(|claim| claim.header.uid == uid);
    let deletes = storage::reclaim_policy(&volume) == "Delete" && storage::is_builtin_provisioner(provisioner);
    if deletes && !uid.is_empty() && claim.is_none() {
        return provision::reclaim(state, (key, current), volume, cx);
    }
    if current.header.deletion_ms != 0 && claim.is_none() {
        return Ok(write::remove_finalizer(key, current, storage::VOLUME_PROTECTION, cx));
    }
    let (phase, message) = match storage::reclaim_policy(&volume) {
        _ if uid.is_empty() => ("Available", None),
        _ if claim.is_some() => ("Bound", None),
        policy if policy == "Retain" || !provisioner.is_empty() => ("Released", None),
        policy => {
            ("Failed", Some(format!("reclaim policy {policy}: a manually created volume must be reclaimed manually")))
        }
    };
    if volume.status.as_ref().is_some_and(|status| text(&status.phase) == phase) {
        return Ok(None);
    }
    volume.edit().status = Some(PersistentVolumeStatus {
        phase: Some(phase.into()),
        message,
        last_phase_transition_time: Some(typed::time(cx.now)),
        reason: None,
    });
    Ok(write::update_status(key, current, &volume.to_json(), cx))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{ControllerTestHarness, pod};
    use crate::object::json;

    fn volume(world: &mut ControllerTestHarness, name: &str, size: &str, node: Option<&str>) -> Key {
        let mut spec = json!({"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "disks",
            "hostPath": {"path": "/a"}});
        if let Some(node) = node {
            let term =
                json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
            spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
        }
        world.create("", VOLUMES, json!({"metadata": {"name": name}, "spec": spec}))
    }

    fn claim(world: &mut ControllerTestHarness, name: &str) -> Key {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "disks", "resources": {"requests": {"storage": "2Gi"}}});
        world.create("", CLAIMS, json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
    }

    fn pod_with_claim(world: &mut ControllerTestHarness, name: &str, claim: &str, node: &str) -> Key {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        world.create(
            "",
            "pods",
            pod(name, json!({"volumes": volumes, "nodeSelector": {"kubernetes.io/hostname": node}})),
        )
    }

    fn at(world: &mut ControllerTestHarness, key: &Key, path: &str) -> String {
        world.settle_and_verify();
        json::text(&world.object(key), path).to_owned()
    }

    #[test]
    fn the_smallest_volume_that_fits_is_bound_kept_while_used_and_given_to_nobody_else() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let [_, _, fitting] =
            [("a", "1Gi"), ("b", "9Gi"), ("c", "2Gi")].map(|(name, size)| volume(&mut world, name, size, None));
        let data = claim(&mut world, "data");
        let pod = pod_with_claim(&mut world, "p", "data", "node-1");
        assert_eq!(at(&mut world, &data, "spec.volumeName"), "c");
        world.delete(&data);
        assert_eq!(at(&mut world, &fitting, "status.phase"), "Bound");
        world.delete(&pod);
        assert_eq!(at(&mut world, &fitting, "status.phase"), "Released");
        let again = claim(&mut world, "data");
        assert_eq!(at(&mut world, &again, "spec.volumeName"), "b");
        world.remove(&storage::volume_key("b"));
        assert_eq!(at(&mut world, &again, "status.phase"), "Lost");
    }

    #[test]
    fn a_pod_waits_for_its_claim_and_for_the_node_that_holds_it() {
        let mut world = ControllerTestHarness::with_nodes(2);
        let says = |world: &ControllerTestHarness, pod, words| {
            world.events_about(pod).iter().any(|(_, message)| message.contains(words))
        };
        let first = pod_with_claim(&mut world, "first", "data", "node-1");
        assert_eq!(at(&mut world, &first, "spec.nodeName"), "");
        assert!(says(&world, "first", "persistentvolumeclaim \"data\" not found"));
        claim(&mut world, "data");
        let second = pod_with_claim(&mut world, "second", "data", "node-2");
        volume(&mut world, "v", "2Gi", None);
        assert_eq!(at(&mut world, &first, "spec.nodeName"), "node-1");
        assert!(says(&world, "second", "in use on another node"));
        world.delete(&first);
        assert_eq!(at(&mut world, &second, "spec.nodeName"), "node-2");
    }

    #[test]
    fn a_claim_that_waits_for_its_consumer_gets_a_volume_on_its_node() {
        let mut world = ControllerTestHarness::with_nodes(2);
        let class = json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer"});
        world.create(CLASSES.0, CLASSES.1, class);
        volume(&mut world, "a", "2Gi", Some("node-1"));
        volume(&mut world, "b", "3Gi", Some("node-2"));
        let (data, other) = (claim(&mut world, "data"), claim(&mut world, "other"));
        assert_eq!(at(&mut world, &data, "status.phase"), "Pending");
        pod_with_claim(&mut world, "p", "data", "node-2");
        let late = pod_with_claim(&mut world, "q", "other", "node-2");
        assert_eq!(at(&mut world, &data, "spec.volumeName"), "b");
        assert_eq!(at(&mut world, &other, "status.phase"), "Pending");
        assert_eq!(at(&mut world, &late, "spec.nodeName"), "");
    }
}
