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
//! **Invariant:** a claim is Bound only to a volume whose `claimRef` has its UID, and one command writes both.

use objects::meta;
use serde_json::{Value, json};
use state::{ChangeEvent, Command, Key, Precondition, Record, State};

use super::provision;
use crate::controllers::keys_of;
use crate::object::emit::{self, EventSpec};
use crate::object::{json, record};
use crate::storage::{self, CLAIMS, CLASSES, CandidateVolume, SELECTED_NODE, VOLUMES};
use crate::{Controller, Plan, ReconcileContext};

const COMPONENT: &str = "persistentvolume-controller";
const REQUEUE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(15);

/// The controller that binds PersistentVolumeClaims to PersistentVolumes.
pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume",
    watches: &[("", CLAIMS), ("", VOLUMES), ("", "pods"), CLASSES],
    keys,
    reconcile,
    resync: |root| [keys_of(root, "", VOLUMES), keys_of(root, "", CLAIMS)].concat(),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let records = || [&event.old, &event.new].into_iter().flatten();
    let changed = std::iter::once(event.key.clone());
    let pending = state.list("", CLAIMS, None).filter(|(_, claim)| emit::field(claim, "phase") != "Bound");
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

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let sync_one = if key.resource == CLAIMS { sync_claim } else { sync_volume };
    let command = state.get(key).and_then(|current| sync_one(state, key, current, cx));
    // A pending or terminating object may be waiting for a node, and Node events do not trigger this controller.
    let waits = state.get(key).is_some_and(|one| emit::field(one, "phase") == "Pending" || one.header.deletion_ms != 0);
    Plan { commands: command.into_iter().collect(), requeue_after: waits.then_some(REQUEUE_INTERVAL) }
}

fn sync_claim(state: &State, key: &Key, current: &Record, cx: &mut ReconcileContext) -> Option<Command> {
    if current.header.deletion_ms != 0 && storage::pods_using(state, key).next().is_none() {
        return emit::remove_finalizer(key, current, storage::CLAIM_PROTECTION);
    }
    let mut claim = record::parse(current);
    if let Some(volume_key) = storage::volume_of(current)
        && let Some(volume) = state.get(&volume_key)
        && json::text(&record::parse(volume), "spec.claimRef.uid") == current.header.uid
    {
        return provision::expand((key, current), (&volume_key, volume));
    }
    let waits = storage::waits_for_consumer(state, &claim);
    if let Some(candidate) =
        storage::candidate_volumes(state, key, &claim).first().filter(|candidate| !waits || candidate.is_reserved())
    {
        return bind(key, current, claim, candidate);
    }
    let selected = state.get(&Key::node(meta::annotation(&claim, SELECTED_NODE))).is_some();
    let (kind, reason, message) = match storage::provisioning_class(state, &claim) {
        _ if matches!(json::text(&claim, "status.phase"), "Bound" | "Lost") => {
            json::set(&mut claim, "status", json!({"phase": "Lost"}));
            (
                "Warning",
                "ClaimLost",
                "Bound claim has lost its PersistentVolume. Data on the volume is lost!".to_owned(),
            )
        }
        Ok(class) if (selected || !waits) && storage::is_builtin_provisioner(json::text(&class, "provisioner")) => {
            match provision::provision_volume(state, (key, &claim), &class, cx) {
                Ok(creation) => return Some(creation),
                Err(why) => ("Warning", "ProvisioningFailed", why),
            }
        }
        Ok(class) if (selected || !waits) && class["provisioner"] == objects::kinds::CLOUD_DRIVER => {
            match cx.settings.cloud {
                Some(_) => ("Normal", "Provisioning", "waiting for a cloud disk to be created".to_owned()),
                None => ("Warning", "ProvisioningFailed", "cloud disks require a cloud-provider".to_owned()),
            }
        }
        Ok(class) if selected || !waits => {
            json::set_entry(
                &mut claim,
                "metadata.annotations",
                "volume.kubernetes.io/storage-provisioner",
                class["provisioner"].clone(),
            );
            (
                "Normal",
                "ExternalProvisioning",
                format!("waiting for a volume to be created by the external provisioner {}", class["provisioner"]),
            )
        }
        Err(why) if !waits || storage::candidate_volumes(state, key, &claim).is_empty() => {
            crate::admission::default_storage_class(&mut claim, state);
            (
                "Normal",
                "FailedBinding",
                format!(
                    "no persistent volume of storage class {:?} fits this claim, and none is provisioned: {why}",
                    emit::field(current, "class")
                ),
            )
        }
        _ => {
            json::remove_entry(&mut claim, "metadata.annotations", SELECTED_NODE);
            ("Normal", "WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned())
        }
    };
    let event = emit::record_event_once(
        state,
        &claim,
        &EventSpec { component: COMPONENT, event_type: kind, reason, message: &message },
        cx,
    );
    match emit::update(key, current, &claim) {
        Some(command) => Some(emit::combine(command, event)),
        None => event,
    }
}

fn bind(key: &Key, current: &Record, mut claim: Value, candidate: &CandidateVolume<'_>) -> Option<Command> {
    if json::text(&claim, "spec.volumeName").is_empty() {
        json::set_entry(&mut claim, "metadata.annotations", storage::BOUND_BY_CONTROLLER, "yes".into());
    }
    json::set_entry(&mut claim, "metadata.annotations", "pv.kubernetes.io/bind-completed", "yes".into());
    json::set(&mut claim, "spec.volumeName", candidate.key.name.as_str().into());
    let spec = json::at(&candidate.volume, "spec");
    let status = json!({"phase": "Bound", "accessModes": spec["accessModes"], "capacity": spec["capacity"]});
    json::set(&mut claim, "status", status);
    let expects = vec![Precondition::revision(candidate.key.clone(), candidate.record.revision)];
    let taken = candidate.bind_to(&claim).unwrap_or(Command { preconditions: expects, ..Command::default() });
    Some(emit::combine(taken, emit::update(key, current, &claim)))
}

fn sync_volume(state: &State, key: &Key, current: &Record, cx: &mut ReconcileContext) -> Option<Command> {
    let mut volume = record::parse(current);
    let uid = json::text(&volume, "spec.claimRef.uid");
    let claim = storage::claim_of(current).and_then(|claim| state.get(&claim)).filter(|claim| claim.header.uid == uid);
    let deletes = volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && storage::is_builtin_provisioner(provision::provisioner_of(&volume));
    if deletes && !uid.is_empty() && claim.is_none() {
        return provision::reclaim(state, (key, current), volume, cx);
    }
    if current.header.deletion_ms != 0 && claim.is_none() {
        return emit::remove_finalizer(key, current, storage::VOLUME_PROTECTION);
    }
    let mut status = match json::text(&volume, "spec.persistentVolumeReclaimPolicy") {
        _ if uid.is_empty() => json!({"phase": "Available"}),
        _ if claim.is_some() => json!({"phase": "Bound"}),
        policy if policy == "Retain" || !provision::provisioner_of(&volume).is_empty() => json!({"phase": "Released"}),
        policy => {
            let message = format!("reclaim policy {policy}: a manually created volume must be reclaimed manually");
            json!({"phase": "Failed", "message": message})
        }
    };
    if status["phase"] == *json::at(&volume, "status.phase") {
        return None;
    }
    status["lastPhaseTransitionTime"] = cx.time().into();
    json::set(&mut volume, "status", status);
    emit::update(key, current, &volume)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{ControlHarness, pod};

    fn volume(world: &mut ControlHarness, name: &str, size: &str, node: Option<&str>) -> Key {
        let mut spec = json!({"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "disks",
            "hostPath": {"path": "/a"}});
        if let Some(node) = node {
            let term =
                json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
            spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
        }
        world.create("", VOLUMES, json!({"metadata": {"name": name}, "spec": spec}))
    }

    fn claim(world: &mut ControlHarness, name: &str) -> Key {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "disks", "resources": {"requests": {"storage": "2Gi"}}});
        world.create("", CLAIMS, json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
    }

    fn pod_with_claim(world: &mut ControlHarness, name: &str, claim: &str, node: &str) -> Key {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        world.create(
            "",
            "pods",
            pod(name, json!({"volumes": volumes, "nodeSelector": {"kubernetes.io/hostname": node}})),
        )
    }

    fn at(world: &mut ControlHarness, key: &Key, path: &str) -> String {
        world.settle_and_verify();
        json::text(&world.object(key), path).to_owned()
    }

    #[test]
    fn the_smallest_volume_that_fits_is_bound_kept_while_used_and_given_to_nobody_else() {
        let mut world = ControlHarness::with_nodes(1);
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
        let mut world = ControlHarness::with_nodes(2);
        let says = |world: &ControlHarness, pod, words| {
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
        let mut world = ControlHarness::with_nodes(2);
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
