//! Binds claims to the volumes there are, says their phases, and lets them go when nobody uses them.
//!
//! ```text
//! volume: Available ─▶ Bound ─(its claim is gone)─▶ Released ─(claimRef taken out by hand)─▶ Available
//! claim:  Pending ─▶ Bound ─(its volume is gone)─▶ Lost
//! ```
//!
//! Not here: making volumes or emptying them (`provision`). **Invariant:** a claim is Bound only to a volume that
//! names its uid, and both are written by one command.

use objects::meta;
use serde_json::{Value, json};
use state::{Command, Event, Expect, Key, Record, State};

use super::{keys_of, provision};
use crate::emit::{self, Notice};
use crate::storage::{self, CLAIMS, CLASSES, Offer, SELECTED_NODE, VOLUMES};
use crate::{Context, Plan, Row, json, record};

const COMPONENT: &str = "persistentvolume-controller";
const AGAIN: std::time::Duration = std::time::Duration::from_secs(15);

pub const ROW: Row = Row {
    name: "persistentvolume",
    watches: &[("", CLAIMS), ("", VOLUMES), ("", "pods"), CLASSES],
    keys,
    plan,
    resync: |root| [keys_of(root, "", VOLUMES), keys_of(root, "", CLAIMS)].concat(),
};

fn keys(root: &State, event: &Event) -> Vec<Key> {
    let records = || [&event.old, &event.new].into_iter().flatten();
    let own = std::iter::once(event.key.clone());
    let pending = root.list("", CLAIMS, None).filter(|(_, claim)| emit::field(claim, "phase") != "Bound");
    let pending = pending.map(|(key, _)| key.clone());
    match event.key.resource.as_str() {
        "pods" => {
            let claims = event.old.iter().flat_map(|pod| storage::claims_of(&event.key.namespace, pod));
            claims.filter(|key| root.get(key).is_some_and(|claim| claim.header.deletion_ms != 0)).collect()
        }
        CLAIMS => own
            .chain(records().map(|claim| {
                storage::volume_of(claim).unwrap_or_else(|| storage::volume_key(&provision::name(&claim.header.uid)))
            }))
            .collect(),
        VOLUMES => {
            let is_free = event.new.as_ref().is_some_and(|volume| storage::claim_of(volume).is_none());
            let named = records().filter_map(|volume| storage::claim_of(volume));
            own.chain(named).chain(is_free.then_some(pending).into_iter().flatten()).collect()
        }
        _ => pending.collect(),
    }
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let plan_one = if key.resource == CLAIMS { plan_claim } else { plan_volume };
    let command = root.get(key).and_then(|present| plan_one(root, key, present, cx));
    // What these wait for may be a node, whose events do not wake them.
    let waits = root.get(key).is_some_and(|one| emit::field(one, "phase") == "Pending" || one.header.deletion_ms != 0);
    Plan { commands: command.into_iter().collect(), again: waits.then_some(AGAIN) }
}

fn plan_claim(root: &State, key: &Key, present: &Record, cx: &mut Context) -> Option<Command> {
    if present.header.deletion_ms != 0 && storage::users(root, key).next().is_none() {
        return emit::drop_finalizer(key, present, storage::CLAIM_PROTECTION);
    }
    let mut claim = record::parse(present);
    if let Some(volume_key) = storage::volume_of(present)
        && let Some(volume) = root.get(&volume_key)
        && json::text(&record::parse(volume), "spec.claimRef.uid") == present.header.uid
    {
        return provision::expand((key, present), (&volume_key, volume));
    }
    let waits = storage::waits_for_consumer(root, &claim);
    if let Some(offer) = storage::offers(root, key, &claim).first().filter(|offer| !waits || offer.is_reserved()) {
        return bind(key, present, claim, offer);
    }
    let selected = root.get(&Key::node(meta::annotation(&claim, SELECTED_NODE))).is_some();
    let (kind, reason, message) = match storage::maker(root, &claim) {
        _ if matches!(json::text(&claim, "status.phase"), "Bound" | "Lost") => {
            json::set(&mut claim, "status", json!({"phase": "Lost"}));
            (
                "Warning",
                "ClaimLost",
                "Bound claim has lost its PersistentVolume. Data on the volume is lost!".to_owned(),
            )
        }
        Ok(class) if (selected || !waits) && storage::is_ours(json::text(&class, "provisioner")) => {
            match provision::make(root, (key, &claim), &class, cx) {
                Ok(made) => return Some(made),
                Err(why) => ("Warning", "ProvisioningFailed", why),
            }
        }
        Ok(class) if (selected || !waits) && class["provisioner"] == objects::kinds::CLOUD_DRIVER => {
            match cx.settings.cloud {
                Some(_) => ("Normal", "Provisioning", "waiting for a disk of the cloud".to_owned()),
                None => ("Warning", "ProvisioningFailed", "there are no disks without a cloud-provider".to_owned()),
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
                format!("waiting for a volume of the provisioner {}, which is none of hactl's", class["provisioner"]),
            )
        }
        Err(why) if !waits || storage::offers(root, key, &claim).is_empty() => {
            crate::admission::default_storage_class(&mut claim, root);
            (
                "Normal",
                "FailedBinding",
                format!(
                    "no persistent volume of storage class {:?} fits this claim, and none is provisioned: {why}",
                    emit::field(present, "class")
                ),
            )
        }
        _ => {
            json::remove_entry(&mut claim, "metadata.annotations", SELECTED_NODE);
            ("Normal", "WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned())
        }
    };
    let said = emit::first_notice(root, &claim, &Notice { component: COMPONENT, kind, reason, message: &message }, cx);
    match emit::update(key, present, &claim) {
        Some(command) => Some(emit::told(command, said)),
        None => said,
    }
}

fn bind(key: &Key, present: &Record, mut claim: Value, offer: &Offer<'_>) -> Option<Command> {
    if json::text(&claim, "spec.volumeName").is_empty() {
        json::set_entry(&mut claim, "metadata.annotations", storage::BY_CONTROLLER, "yes".into());
    }
    json::set_entry(&mut claim, "metadata.annotations", "pv.kubernetes.io/bind-completed", "yes".into());
    json::set(&mut claim, "spec.volumeName", offer.key.name.as_str().into());
    let spec = json::at(&offer.volume, "spec");
    let status = json!({"phase": "Bound", "accessModes": spec["accessModes"], "capacity": spec["capacity"]});
    json::set(&mut claim, "status", status);
    let expects = vec![Expect::revision(offer.key.clone(), offer.record.revision)];
    let taken = offer.take(&claim).unwrap_or(Command { expects, ..Command::default() });
    Some(emit::told(taken, emit::update(key, present, &claim)))
}

fn plan_volume(root: &State, key: &Key, present: &Record, cx: &mut Context) -> Option<Command> {
    let mut volume = record::parse(present);
    let uid = json::text(&volume, "spec.claimRef.uid");
    let claim = storage::claim_of(present).and_then(|claim| root.get(&claim)).filter(|claim| claim.header.uid == uid);
    let deletes =
        volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete" && storage::is_ours(provision::maker(&volume));
    if deletes && !uid.is_empty() && claim.is_none() {
        return provision::reclaim(root, (key, present), volume, cx);
    }
    if present.header.deletion_ms != 0 && claim.is_none() {
        return emit::drop_finalizer(key, present, storage::VOLUME_PROTECTION);
    }
    let mut status = match json::text(&volume, "spec.persistentVolumeReclaimPolicy") {
        _ if uid.is_empty() => json!({"phase": "Available"}),
        _ if claim.is_some() => json!({"phase": "Bound"}),
        policy if policy == "Retain" || !provision::maker(&volume).is_empty() => json!({"phase": "Released"}),
        policy => {
            let message = format!("reclaim policy {policy}: a volume that was made by hand is emptied by hand");
            json!({"phase": "Failed", "message": message})
        }
    };
    if status["phase"] == *json::at(&volume, "status.phase") {
        return None;
    }
    status["lastPhaseTransitionTime"] = cx.time().into();
    json::set(&mut volume, "status", status);
    emit::update(key, present, &volume)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{World, pod};

    fn volume(world: &mut World, name: &str, size: &str, node: Option<&str>) -> Key {
        let mut spec = json!({"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "disks",
            "hostPath": {"path": "/a"}});
        if let Some(node) = node {
            let term =
                json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
            spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
        }
        world.create("", VOLUMES, json!({"metadata": {"name": name}, "spec": spec}))
    }

    fn claim(world: &mut World, name: &str) -> Key {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "disks", "resources": {"requests": {"storage": "2Gi"}}});
        world.create("", CLAIMS, json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
    }

    fn user(world: &mut World, name: &str, claim: &str, node: &str) -> Key {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        world.create(
            "",
            "pods",
            pod(name, json!({"volumes": volumes, "nodeSelector": {"kubernetes.io/hostname": node}})),
        )
    }

    fn at(world: &mut World, key: &Key, path: &str) -> String {
        world.settle_quietly();
        json::text(&world.object(key), path).to_owned()
    }

    #[test]
    fn the_smallest_volume_that_fits_is_bound_kept_while_used_and_given_to_nobody_else() {
        let mut world = World::with_nodes(1);
        let [_, _, fitting] =
            [("a", "1Gi"), ("b", "9Gi"), ("c", "2Gi")].map(|(name, size)| volume(&mut world, name, size, None));
        let data = claim(&mut world, "data");
        let pod = user(&mut world, "p", "data", "node-1");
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
        let mut world = World::with_nodes(2);
        let says = |world: &World, pod, words| world.said(pod).iter().any(|(_, message)| message.contains(words));
        let first = user(&mut world, "first", "data", "node-1");
        assert_eq!(at(&mut world, &first, "spec.nodeName"), "");
        assert!(says(&world, "first", "persistentvolumeclaim \"data\" not found"));
        claim(&mut world, "data");
        let second = user(&mut world, "second", "data", "node-2");
        volume(&mut world, "v", "2Gi", None);
        assert_eq!(at(&mut world, &first, "spec.nodeName"), "node-1");
        assert!(says(&world, "second", "in use on another node"));
        world.delete(&first);
        assert_eq!(at(&mut world, &second, "spec.nodeName"), "node-2");
    }

    #[test]
    fn a_claim_that_waits_for_its_consumer_gets_a_volume_on_its_node() {
        let mut world = World::with_nodes(2);
        let class = json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer"});
        world.create(CLASSES.0, CLASSES.1, class);
        volume(&mut world, "a", "2Gi", Some("node-1"));
        volume(&mut world, "b", "3Gi", Some("node-2"));
        let (data, other) = (claim(&mut world, "data"), claim(&mut world, "other"));
        assert_eq!(at(&mut world, &data, "status.phase"), "Pending");
        user(&mut world, "p", "data", "node-2");
        let late = user(&mut world, "q", "other", "node-2");
        assert_eq!(at(&mut world, &data, "spec.volumeName"), "b");
        assert_eq!(at(&mut world, &other, "status.phase"), "Pending");
        assert_eq!(at(&mut world, &late, "spec.nodeName"), "");
    }
}
