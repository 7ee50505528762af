//! The PersistentVolume controller. It binds claims to volumes, maintains their phases, and removes their protection
//! finalizers when they are unused. Counterpart of `pkg/controller/volume/persistentvolume`.
//!
//! ```text
//! volume: Available ─▶ Bound ─(its claim is gone)─▶ Released ─(claimRef removed by a user)─▶ Available
//! claim:  Pending ─▶ Bound ─(its volume is gone)─▶ Lost
//! ```
//!
//! The `provision` module creates and reclaims the volumes of hactl's drivers. An external provisioner acts on a
//! claim's annotations and on the phase Released, and an external resizer on a claim's size.
//!
//! **Invariant:** a claim is Bound only to a volume whose `claimRef` has its UID, and one atomic write changes both.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, PersistentVolumeStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use objects::kinds::CLOUD_DRIVER;
use objects::typed::{self, DecodeError, TypedApiObject, text};
use state::resource::{CLAIMS, PODS, STORAGE_CLASSES, VOLUMES};
use state::{ChangeEvent, Key, Record, Resource, State};

use super::provision;
use crate::controllers::keys_of;
use crate::node::problems;
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{ClaimHeader, PodHeader, VolumeHeader};
use crate::object::{query, record, write};
use crate::storage::NotProvisionable::NoProvisioner;
use crate::storage::{self, CandidatePersistentVolume, SELECTED_NODE, csi};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch};

const COMPONENT: &str = "persistentvolume-controller";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The annotation in which an external resizer keeps a volume's old size until a node has expanded its file system.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The annotations that ask an external provisioner for a volume.
const PROVISIONER_ANNOTATIONS: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// Maximum number of pods that an Event about a claim names.
const MAX_NAMED_PODS: usize = 16;
const REQUEUE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(15);

/// The controller that binds PersistentVolumeClaims to PersistentVolumes.
pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume",
    watches: &[CLAIMS, VOLUMES, PODS, STORAGE_CLASSES],
    keys,
    reconcile,
    resync: |state| [keys_of(state, VOLUMES), keys_of(state, CLAIMS)].concat(),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let records = || [&event.old, &event.new].into_iter().flatten();
    let changed = std::iter::once(event.key.clone());
    let pending = state.list(CLAIMS, None).filter(|(_, claim)| !ClaimHeader::new(claim).is_bound());
    let pending = pending.map(|(key, _)| key.clone());
    match Resource::of(&event.key) {
        PODS => {
            // The Event of a claim that waits for the scheduler names its unscheduled pods.
            let changes_consumers = query::changes(event, is_unscheduled);
            let is_affected = |claim: &Record| {
                claim.header.deletion_ms != 0 || (changes_consumers && ClaimHeader::new(claim).is_pending())
            };
            let claims = records().take(1).flat_map(|pod| storage::claims_of(&event.key.namespace, pod));
            claims.filter(|key| state.get(key).is_some_and(|claim| is_affected(claim))).collect()
        }
        CLAIMS => changed
            .chain(records().flat_map(|claim| {
                let provisioned = storage::volume_key(&provision::volume_name(&claim.header.uid));
                storage::volume_of(claim).into_iter().chain([provisioned])
            }))
            .collect(),
        VOLUMES => {
            let is_free = event.new.as_ref().is_some_and(|volume| storage::claim_of(volume).is_none());
            let named = records().filter_map(|volume| storage::claim_of(volume));
            let mut found = Vec::from_iter(changed.chain(named));
            if is_free {
                found.extend(pending);
            }
            found
        }
        _ => pending.collect(),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let sync = if key.resource == CLAIMS.name { sync_claim } else { sync_volume };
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
) -> Result<Option<WriteBatch>, DecodeError> {
    if current.header.deletion_ms != 0 && !is_protected(state, key) {
        return Ok(write::remove_finalizer(key, current, storage::CLAIM_PROTECTION, cx));
    }
    if current.header.deletion_ms != 0
        && let Some((pod_key, pod)) = stranded_user(state, key, current)
    {
        return Ok(write::delete(pod_key, pod, cx));
    }
    let claim = record::read::<PersistentVolumeClaim>(current)?;
    let volume_key = storage::volume_key(storage::named_volume(&claim));
    let named = match state.get(&volume_key) {
        Some(stored) => Some((&**stored, record::read::<PersistentVolume>(stored)?)),
        None => None,
    };
    let is_bound = ClaimHeader::new(current).is_bound();
    Ok(match named {
        Some((stored, volume)) if is_bound && storage::bound_uid(&volume) == current.header.uid => {
            let driver = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).map(|source| &source.driver);
            if driver.is_some_and(|driver| !csi::is_external(driver)) {
                provision::expand((key, current, claim), (&volume_key, stored, volume), cx)
            } else {
                sync_external_claim(state, (key, current), claim, &volume, cx)
            }
        }
        named => {
            let named = named.as_ref().map(|(stored, volume)| (*stored, &**volume));
            sync_unbound_claim(state, (key, current), claim, named, cx)
        }
    })
}

/// Returns whether a pod keeps a claim from being deleted. Even a finished pod does, except for its ephemeral volumes,
/// whose deletion it may be waiting for.
fn is_protected(state: &State, claim: &Key) -> bool {
    state.pods_with_claim(claim).any(|(_, pod)| {
        let is_shut_down = pod.header.deletion_ms != 0 && !PodHeader::new(pod).may_run();
        !pod.header.node.is_empty() && (!is_shut_down || !storage::is_ephemeral(state, claim, pod))
    })
}

/// Returns a pod that waits for the missing data of a deleted claim. It can never start, and would hold the claim for
/// ever. Its controller replaces it.
fn stranded_user<'a>(state: &'a State, key: &'a Key, claim: &Record) -> Option<(&'a Key, &'a Arc<Record>)> {
    storage::pods_using(state, key).find(|(_, pod)| {
        let is_waiting = PodHeader::new(pod).is_pending() && pod.header.deletion_ms == 0;
        is_waiting && query::controller_of(pod).is_some() && problems::misses_data(state, &pod.header.node, claim)
    })
}

/// Keeps the access modes in the status of a bound claim whose capacity the resizer and the kubelet report.
fn sync_external_claim(
    state: &State,
    (key, current): (&Key, &Record),
    mut claim: TypedApiObject<PersistentVolumeClaim>,
    volume: &PersistentVolume,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let status = claim.edit().status.get_or_insert_default();
    status.access_modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.clone());
    let capacity = status.capacity.as_ref().and_then(|capacity| capacity.get(storage::STORAGE));
    let capacity_bytes = capacity.map_or(i64::MAX, |size| objects::quantity::value(&size.0));
    if let Some(changed) = claim.changed() {
        return write::update_status(key, current, &changed, cx);
    }
    if storage::requested_bytes(&claim) <= capacity_bytes {
        return None;
    }
    let message = "waiting for an external controller to expand this PVC";
    let spec =
        EventSpec { component: "volume_expand", event_type: EventType::Normal, reason: "ExternalExpanding", message };
    event::record_event_once(state, claim.raw(), &spec, cx)
}

/// Returns the reason and message of the warning for a claim that cannot be bound to the volume that it names.
fn named_volume_conflict(
    (current, claim): (&Record, &PersistentVolumeClaim),
    (stored, volume): (&Record, &PersistentVolume),
) -> (&'static str, String) {
    let name = storage::named_volume(claim);
    if storage::claim_of(stored).is_some() {
        return ("FailedBinding", format!("volume {name:?} already bound to a different claim."));
    }
    let cause = match storage::mismatch(volume, claim) {
        _ if stored.header.deletion_ms != 0 => format!("the volume is marked for deletion {name:?}"),
        Some(cause) if VolumeHeader::new(stored).storage_class() == ClaimHeader::new(current).storage_class() => {
            cause.to_owned()
        }
        _ => "storageClassName does not match".to_owned(),
    };
    ("VolumeMismatch", format!("Cannot bind to requested volume {name:?}: {cause}"))
}

fn is_unscheduled(pod: &Record) -> bool {
    pod.header.node.is_empty() && PodHeader::new(pod).is_active()
}

/// Returns the reason and message of the Event for a claim that waits for the scheduler.
fn waiting_for_consumer(state: &State, key: &Key) -> (&'static str, String) {
    let unscheduled = state.pods_with_claim(key).filter(|(_, pod)| is_unscheduled(pod));
    match Vec::from_iter(unscheduled.take(MAX_NAMED_PODS).map(|(pod, _)| pod.name.as_str())).as_slice() {
        [] => ("WaitForFirstConsumer", "waiting for first consumer to be created before binding".into()),
        [pod] => ("WaitForPodScheduled", format!("waiting for pod {pod} to be scheduled")),
        pods => ("WaitForPodScheduled", format!("waiting for pods {} to be scheduled", pods.join(","))),
    }
}

/// Binds a claim that has no volume or provisions one for it, and otherwise records why the claim waits. `named` is the
/// volume in its `spec.volumeName`.
fn sync_unbound_claim(
    state: &State,
    (key, current): (&Key, &Record),
    mut claim: TypedApiObject<PersistentVolumeClaim>,
    named: Option<(&Record, &PersistentVolume)>,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let waits = storage::waits_for_consumer(state, &claim);
    let candidates = storage::candidate_volumes(state, key, &claim);
    let was_bound = claim.status.as_ref().is_some_and(|status| matches!(text(&status.phase), "Bound" | "Lost"))
        || typed::annotation(&claim.metadata, BIND_COMPLETED).is_some();
    let names_volume = !storage::named_volume(&claim).is_empty();
    let may_bind = |candidate: &&CandidatePersistentVolume<'_>| candidate.is_reserved() || !waits;
    if (names_volume || !was_bound)
        && let Some(candidate) = candidates.first().filter(may_bind)
    {
        return Some(bind(key, current, claim, candidate, cx));
    }
    let may_provision = !waits || state.get(&Key::node(storage::selected_node(&claim))).is_some();
    let has_class = !ClaimHeader::new(current).storage_class().is_empty();
    let (event_type, (reason, message)) = match storage::provisioning_class(state, &claim) {
        _ if was_bound => {
            claim.edit().status =
                Some(PersistentVolumeClaimStatus { phase: Some("Lost".into()), ..Default::default() });
            let (reason, message) = match named {
                Some(_) => ("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly"),
                None if names_volume => {
                    ("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!")
                }
                None => {
                    ("ClaimLost", "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!")
                }
            };
            (EventType::Warning, (reason, message.to_owned()))
        }
        // A claim waits silently for the creation of the volume that it names.
        _ if names_volume => (EventType::Warning, named_volume_conflict((current, &*claim), named?)),
        _ if !has_class => {
            let mut defaulted = claim.to_json();
            crate::admission::default_storage_class(&mut defaulted, state);
            if !objects::kinds::storage_class(&defaulted).is_empty() {
                return write::update(key, current, &defaulted, cx);
            }
            let message = "no persistent volumes available for this claim and no storage class is set";
            (EventType::Normal, ("FailedBinding", message.to_owned()))
        }
        Ok(class) if may_provision && storage::is_builtin_provisioner(&class.provisioner) => {
            match provision::provision_volume(state, (key, &*claim), &class, cx) {
                Ok(creation) => return Some(creation),
                Err(error) => (EventType::Warning, ("ProvisioningFailed", error.to_string())),
            }
        }
        Ok(class) if may_provision && class.provisioner == CLOUD_DRIVER => match cx.settings.cloud {
            Some(_) => (EventType::Normal, ("Provisioning", "waiting for a cloud disk to be created".into())),
            None => (EventType::Warning, ("ProvisioningFailed", "cloud disks require a cloud-provider".into())),
        },
        Ok(class) if may_provision => {
            for annotation in PROVISIONER_ANNOTATIONS {
                typed::set_annotation(&mut claim.edit().metadata, annotation, &class.provisioner);
            }
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner '{}' or manually by the system \
                 administrator. If volume creation is delayed, please verify that the provisioner is running and \
                 correctly registered.",
                class.provisioner
            );
            (EventType::Normal, ("ExternalProvisioning", message))
        }
        Err(error) if !waits || (candidates.is_empty() && !matches!(error, NoProvisioner(_))) => {
            (EventType::Warning, ("ProvisioningFailed", error.to_string()))
        }
        _ => {
            typed::remove_annotation(&mut claim.edit().metadata, SELECTED_NODE);
            (EventType::Normal, waiting_for_consumer(state, key))
        }
    };
    let claim = claim.to_json();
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
) -> WriteBatch {
    let edited = claim.edit();
    if storage::named_volume(edited).is_empty() {
        typed::set_annotation(&mut edited.metadata, storage::BOUND_BY_CONTROLLER, "yes");
    }
    typed::set_annotation(&mut edited.metadata, BIND_COMPLETED, "yes");
    edited.spec.get_or_insert_default().volume_name = Some(candidate.key.name.clone());
    let offered = candidate.volume.spec.as_ref();
    let mut capacity = offered.and_then(|spec| spec.capacity.clone());
    if let Some(size) = typed::annotation(&candidate.volume.metadata, PRE_RESIZE_CAPACITY)
        && objects::quantity::value(size) > 0
    {
        capacity.get_or_insert_default().insert(storage::STORAGE.to_owned(), Quantity(size.to_owned()));
    }
    edited.status = Some(PersistentVolumeClaimStatus {
        phase: Some("Bound".into()),
        access_modes: offered.and_then(|spec| spec.access_modes.clone()),
        capacity,
        current_volume_attributes_class_name: offered.and_then(|spec| spec.volume_attributes_class_name.clone()),
        ..PersistentVolumeClaimStatus::default()
    });
    let still_reserved = || WriteBatch::default().if_unchanged(candidate.key, candidate.record);
    candidate.bind_to(&claim, cx).unwrap_or_else(still_reserved).and(write::update(key, current, &claim.to_json(), cx))
}

fn sync_volume(
    state: &State,
    key: &Key,
    current: &Record,
    cx: &mut ReconcileContext,
) -> Result<Option<WriteBatch>, DecodeError> {
    let mut volume = record::read::<PersistentVolume>(current)?;
    let uid = storage::bound_uid(&volume);
    let provisioner = provision::provisioner_of(&volume);
    let claim = storage::claim_of(current).and_then(|claim| state.get(&claim)).filter(|claim| claim.header.uid == uid);
    let deletes = storage::reclaim_policy(&volume) == "Delete" && storage::is_builtin_provisioner(provisioner);
    if deletes && !uid.is_empty() && claim.is_none() {
        return provision::reclaim(state, (key, current), volume, cx);
    }
    let is_abandoned =
        claim.is_some_and(|claim| !["", key.name.as_str()].contains(&ClaimHeader::new(claim).volume_name()));
    if is_abandoned && (provisioner.is_empty() || storage::reclaim_policy(&volume) != "Delete") {
        unbind(volume.edit());
        return Ok(write::update(key, current, &volume.to_json(), cx));
    }
    let is_bound = claim.is_some() && !is_abandoned;
    let failure = if is_bound || uid.is_empty() { None } else { reclaim_failure(&volume) };
    let phase = match failure {
        _ if uid.is_empty() => "Available",
        _ if is_bound => "Bound",
        Some(_) => "Failed",
        None => "Released",
    };
    // The phase comes first, because an external provisioner removes its own finalizer only from a Released volume.
    if volume.status.as_ref().is_some_and(|status| text(&status.phase) == phase) {
        let is_unused = current.header.deletion_ms != 0 && !is_bound;
        if is_unused {
            return Ok(write::remove_finalizer(key, current, storage::VOLUME_PROTECTION, cx));
        }
        return Ok(None);
    }
    let event = failure
        .as_ref()
        .and_then(|(reason, message)| event::warn_once(state, volume.raw(), (COMPONENT, *reason), message, cx));
    volume.edit().status = Some(PersistentVolumeStatus {
        phase: Some(phase.into()),
        message: failure.map(|(_, message)| message),
        last_phase_transition_time: Some(typed::time(cx.now)),
        reason: None,
    });
    Ok(write::update_status(key, current, &volume.to_json(), cx).map(|update| update.and(event)))
}

/// Frees a volume whose claim is bound to another one. A reservation that a user has made stays.
fn unbind(volume: &mut PersistentVolume) {
    let is_by_controller = typed::annotation(&volume.metadata, storage::BOUND_BY_CONTROLLER).is_some();
    typed::remove_annotation(&mut volume.metadata, storage::BOUND_BY_CONTROLLER);
    let claim = &mut volume.spec.get_or_insert_default().claim_ref;
    if is_by_controller {
        *claim = None;
    } else if let Some(claim) = claim {
        claim.uid = None;
    }
}

/// Returns the Event reason and the message for a released volume whose reclaim policy nothing can carry out.
fn reclaim_failure(volume: &PersistentVolume) -> Option<(&'static str, String)> {
    let spec = volume.spec.as_ref()?;
    let name = text(&volume.metadata.name);
    let has_external_deleter = spec.csi.as_ref().is_some_and(|source| csi::is_external(&source.driver));
    let message = match (storage::reclaim_policy(volume), &spec.host_path) {
        ("Recycle", _) => {
            return Some(("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned()));
        }
        ("Delete", _) if has_external_deleter || !provision::provisioner_of(volume).is_empty() => return None,
        ("Delete", Some(source)) if !source.path.contains("/tmp/") => {
            format!("host_path deleter only supports /tmp/.+ but received provided {}", source.path)
        }
        ("Delete", _) => {
            format!("error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched")
        }
        _ => return None,
    };
    Some(("VolumeFailedDelete", message))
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
        world.create(VOLUMES, json!({"metadata": {"name": name}, "spec": spec}))
    }

    fn claim(world: &mut ControllerTestHarness, name: &str) -> Key {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "disks", "resources": {"requests": {"storage": "2Gi"}}});
        world.create(CLAIMS, json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
    }

    fn pod_with_claim(world: &mut ControllerTestHarness, name: &str, claim: &str, node: &str) -> Key {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        world.create(PODS, pod(name, json!({"volumes": volumes, "nodeSelector": {"kubernetes.io/hostname": node}})))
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
        world.create(STORAGE_CLASSES, class);
        volume(&mut world, "a", "2Gi", Some("node-1"));
        volume(&mut world, "b", "3Gi", Some("node-2"));
        let data = claim(&mut world, "data");
        let other = claim(&mut world, "other");
        assert_eq!(at(&mut world, &data, "status.phase"), "Pending");
        pod_with_claim(&mut world, "p", "data", "node-2");
        let late = pod_with_claim(&mut world, "q", "other", "node-2");
        assert_eq!(at(&mut world, &data, "spec.volumeName"), "b");
        assert_eq!(at(&mut world, &other, "status.phase"), "Pending");
        assert_eq!(at(&mut world, &late, "spec.nodeName"), "");
    }
}
