//! Dynamic provisioning of local directories and Docker driver volumes. This module manages only the PersistentVolume
//! objects; a node creates the storage when a pod first needs it.
//!
//! ```text
//! claim ─▶ reserved volume ─▶ bound … claim gone ─(policy Delete)─▶ volume deleted, labelled for a node ─▶ data removed ─▶ gone
//! ```
//!
//! **Invariant:** data is removed only for a volume that hactl provisioned, whose reclaim policy is Delete and whose
//! claim is gone. It is never removed merely because a PersistentVolume object is missing.

use objects::kinds::{LOCAL_DRIVER, RECLAIM};
use objects::{meta, quantity};
use serde_json::{Value, json};
use state::{Command, Key, Precondition, Record, State};

use crate::ReconcileContext;
use crate::node::placement;
use crate::object::{emit, json, record};
use crate::storage::{self, SELECTED_NODE, VOLUMES};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// StorageClass parameter that says that the driver exposes the same volume on every node.
const SHARED: &str = "shared";

/// Returns the name of the PersistentVolume that is provisioned for the claim with this UID.
pub fn volume_name(claim: &str) -> String {
    format!("pvc-{claim}")
}

fn ready_nodes(state: &State) -> impl Iterator<Item = (&Key, &std::sync::Arc<Record>)> {
    state.list("", "nodes", None).filter(|(_, node)| emit::is_ready(node))
}

/// Returns the command that creates a PersistentVolume reserved for the claim.
///
/// # Errors
/// Fails if no node is eligible or admission rejects the volume.
pub fn provision_volume(
    state: &State,
    (key, claim): (&Key, &Value),
    class: &Value,
    cx: &mut ReconcileContext,
) -> Result<Command, String> {
    let name = volume_name(meta::uid(claim));
    let node = match meta::annotation(claim, SELECTED_NODE) {
        "" => {
            let open = |node: &Record| {
                placement::taints(node).is_empty() && storage::can_provision_on(class, &node.header.labels)
            };
            let nodes = ready_nodes(state).filter(|(_, node)| open(node)).map(|(key, _)| key.name.as_str());
            nodes
                .max_by_key(|node| json::fnv32(format!("{node}{name}").as_bytes()))
                .ok_or("no eligible node is ready")?
        }
        node => node,
    };
    let mut attributes = meta::strings(class, &["parameters"]);
    let is_shared =
        attributes.remove(SHARED).is_some_and(|shared| shared == "true") && class["provisioner"] != LOCAL_DRIVER;
    attributes.values_mut().for_each(|value| *value = value.replace("${pv.name}", &name));
    let mut volume = new_volume(claim, class);
    json::set_entry(&mut volume, "metadata.annotations", SELECTED_NODE, node.into());
    if !attributes.is_empty() {
        json::set(&mut volume, "spec.csi.volumeAttributes", json!(attributes));
    }
    if !is_shared {
        json::set(&mut volume, "spec.nodeAffinity.required", placement::single_node_selector(node));
    }
    let mut command = emit::create(state, "", VOLUMES, volume, cx)?;
    command.preconditions.push(Precondition::uid(key.clone(), meta::uid(claim)));
    Ok(command)
}

/// Returns a new PersistentVolume for a claim, with the fields common to all provisioners.
pub fn new_volume(claim: &Value, class: &Value) -> Value {
    let name = volume_name(meta::uid(claim));
    json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: class["provisioner"]}},
        "spec": {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
            "claimRef": storage::claim_ref(claim),
            "csi": {"driver": class["provisioner"], "volumeHandle": name},
            "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "storageClassName": meta::name(class),
        },
    })
}

/// Returns the name of the provisioner that created a volume, or an empty string for a manually created one.
pub fn provisioner_of(volume: &Value) -> &str {
    meta::annotation(volume, PROVISIONED_BY)
}

/// Expands a volume to the size that its claim requests. Only the objects change: sizes count against quotas, but are
/// not enforced on disk.
pub fn expand((key, current): (&Key, &Record), volume: (&Key, &Record)) -> Option<Command> {
    let (mut claim, mut object) = (record::parse(current), record::parse(volume.1));
    let requested = json::text(&claim, "spec.resources.requests.storage");
    if storage::is_builtin_provisioner(provisioner_of(&object))
        && quantity::value(requested) > quantity::value(json::text(&object, "spec.capacity.storage"))
    {
        json::set(&mut object, "spec.capacity.storage", requested.into());
    }
    json::set(&mut claim, "status.capacity", object["spec"]["capacity"].clone());
    Some(emit::combine(emit::update(key, current, &claim)?, emit::update(volume.0, volume.1, &object)))
}

/// Asks a node to remove the data of a volume whose claim is gone. If the volume's node has left the cluster, the data
/// stays on its disk.
pub fn reclaim(
    state: &State,
    (key, current): (&Key, &Record),
    mut volume: Value,
    cx: &ReconcileContext,
) -> Option<Command> {
    let selected_node = Key::node(meta::annotation(&volume, SELECTED_NODE));
    let (node_key, node) = match (state.get(&selected_node), volume["spec"]["nodeAffinity"].is_null()) {
        (Some(node), is_shared) if !is_shared || emit::is_ready(node) => (&selected_node, node),
        (_, true) => ready_nodes(state).next()?,
        (_, false) => {
            return emit::delete(key, current, cx)
                .or_else(|| emit::remove_finalizer(key, current, storage::VOLUME_PROTECTION));
        }
    };
    if current.header.deletion_ms == 0 {
        emit::kind("", VOLUMES)?.mark_deleted(&mut volume, cx.now, None);
    }
    json::set(&mut volume, "status.phase", "Released".into());
    json::set_entry(&mut volume, "metadata.labels", RECLAIM, node.header.uid.as_str().into());
    // A node's session watches its Node, not all volumes.
    let mut annotated = record::parse(node);
    json::set_entry(&mut annotated, "metadata.annotations", RECLAIM, key.name.as_str().into());
    Some(emit::combine(emit::update(key, current, &volume)?, emit::update(node_key, node, &annotated)))
}
