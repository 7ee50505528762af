//! The storage part of a node's session: selects the objects that its CSI volumes need, and decides its writes about
//! drivers, mounted volumes and expansions.
//!
//! **Invariant:** a node gets the Secrets of a PersistentVolume only while one of its pods uses the claim to which that
//! volume is bound. It writes no CSINode but its own, and only the status of such claims.

use std::collections::{BTreeMap, BTreeSet};

use control::admission::node_restriction;
use control::object::header::{AttachmentHeader, PodHeader};
use control::object::{json, record, write};
use control::storage;
use control::storage::csi::{self, CsiVolume};
use control::{ReconcileContext, WriteBatch};
use objects::kinds::{NODE_EXPANSION_NOT_REQUIRED, SELECTED_NODE, VOLUME_CREATED, builtin, disk_in_use};
use objects::{meta, names, quantity};
use rpc::pb;
use rpc::pb::claim_expansion::Phase;
use serde_json::{Map, Value, json};
use state::resource::{CSI_DRIVERS, CSI_NODES};
use state::{Key, Record, Revision, State};

use super::budget::SelectedObjects;
use super::writes::{NodeWriteDecision, WriteRejection, invalid};

/// Maximum JSON size of the Secrets of one namespace's volumes on one node, in bytes. A tenant may own these Secrets.
const MAX_NAMESPACE_SECRET_BYTES: usize = 4 << 20;
const MAX_DRIVERS: usize = 64;
const MAX_TOPOLOGY_KEYS: usize = 16;
const MAX_VOLUMES_IN_USE: usize = 1024;
/// The Node annotation with the ID of the node in each CSI driver, as a JSON object.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
const NODE_RESIZE_ERROR: &str = "NodeResizeError";
/// The conditions of a claim that end with its expansion.
const RESIZE_CONDITIONS: [&str; 4] =
    ["ControllerResizeError", "FileSystemResizePending", NODE_RESIZE_ERROR, "Resizing"];
/// The access modes from which a node learns whether a claim has a single writer.
const ACCESS_MODES: [&str; 3] = ["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany"];

/// Caches the decoded PersistentVolumes of a node, each with its revision. `None` is a volume of no external driver.
#[derive(Default)]
pub(super) struct CsiVolumeCache(BTreeMap<Key, (Revision, Option<CsiVolume>)>);

impl CsiVolumeCache {
    /// Adds to `selection` the PersistentVolumes of these claims, and the objects that the CSI volumes among them need.
    pub fn select(&mut self, state: &State, node: &str, claims: &[&Key], selection: &mut SelectedObjects) {
        let mut known = std::mem::take(&mut self.0);
        let mut secret_bytes = BTreeMap::<&str, usize>::new();
        let mut attached = Vec::new();
        for claim_key in claims {
            let Some(claim) = state.get(claim_key) else { continue };
            let Some(key) = storage::volume_of(claim) else { continue };
            selection.referenced.insert(key.clone());
            let Some(stored) = state.get(&key) else { continue };
            let cached = known.remove(&key).filter(|(revision, _)| *revision == stored.revision);
            // The volume controller reports a damaged volume.
            let decode = || (stored.revision, CsiVolume::from_record(stored).ok().flatten());
            let (_, volume) = &*self.0.entry(key).or_insert_with(|| cached.unwrap_or_else(decode));
            let Some(volume) = volume.as_ref().filter(|volume| volume.claim_uid == claim.header.uid) else { continue };
            selection.referenced.insert(CSI_DRIVERS.key("", &volume.driver));
            for secret in &volume.node_secrets {
                if selection.volume_secrets.contains(secret) {
                    continue;
                }
                let used = secret_bytes.entry(&claim_key.namespace).or_default();
                let bytes = *used + state.get(secret).map_or(0, |secret| secret.body.len());
                if bytes <= MAX_NAMESPACE_SECRET_BYTES {
                    *used = bytes;
                    selection.volume_secrets.insert(secret.clone());
                }
                selection.watched.insert(secret.clone());
            }
            let attachment = volume.attachment_key(node);
            if state.get(&attachment).is_some_and(|attachment| AttachmentHeader::new(attachment).is_usable()) {
                attached.push((attachment.clone(), volume.unique_name()));
            }
            selection.watched.insert(attachment);
        }
        // A volume that the Node lists is not detached, so the node may rely on the attachment that it gets.
        if !attached.is_empty()
            && let Some(node) = state.get(&Key::node(node))
            && let Ok(node) = record::parse(node)
        {
            let in_use = BTreeSet::from_iter(csi::volumes_in_use(&node));
            let listed = attached.into_iter().filter(|(_, name)| in_use.contains(name.as_str()));
            selection.objects.extend(listed.map(|(attachment, _)| attachment));
        }
    }
}

/// Returns the fields of a PersistentVolumeClaim that the kubelet reads, because a tenant can inflate the rest.
pub(super) fn claim_for_node(key: &Key, claim: &Record) -> Value {
    // The header of an unreadable claim still names its volume, which running pods must keep.
    let stored = record::parse(claim).unwrap_or(Value::Null);
    let owner = json::items(&stored, "metadata.ownerReferences").iter().find(|owner| owner["controller"] == true);
    let owner = owner.filter(|owner| owner["kind"] == "Pod").map(|owner| {
        let [name, uid] = ["name", "uid"].map(|field| json::truncated(json::text(owner, field)));
        json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid, "controller": true})
    });
    let conditions = RESIZE_CONDITIONS.iter().filter(|kind| json::condition_status(&stored, kind) == "True");
    let modes = json::items(&stored, "spec.accessModes");
    let modes = ACCESS_MODES.iter().filter(|mode| modes.iter().any(|one| one == **mode));
    let mut reduced = json!({
        "metadata": {"name": key.name, "namespace": key.namespace, "uid": claim.header.uid,
            "ownerReferences": Vec::from_iter(owner)},
        "spec": {"accessModes": Vec::from_iter(modes), "volumeName": storage::volume_of(claim).map(|one| one.name)},
        "status": {"conditions": Vec::from_iter(conditions.map(|kind| json!({"type": kind, "status": "True"})))},
    });
    for map in ["capacity", "allocatedResources", "allocatedResourceStatuses"] {
        meta::copy(&mut reduced, &stored, &["status", map, "storage"]);
    }
    meta::copy(&mut reduced, &stored, &["spec", "resources", "requests", "storage"]);
    let not_required = ["metadata", "annotations", NODE_EXPANSION_NOT_REQUIRED];
    if meta::at(&stored, &not_required).is_some() {
        meta::set(&mut reduced, &not_required, "true".into());
    }
    reduced
}

/// Records in a PersistentVolume that the node for which it was provisioned has created its storage.
pub(super) fn volume_created(
    state: &State,
    node: &str,
    report: &pb::VolumeCreated,
    cx: &ReconcileContext,
) -> NodeWriteDecision {
    let key = record::key(&builtin::PERSISTENT_VOLUME, "", &report.name);
    let Some(current) = state.get(&key).filter(|volume| volume.header.uid == report.uid) else {
        return Err(WriteRejection(404, "the volume does not exist".into()));
    };

    let mut volume = record::parse(current)?;
    if meta::annotation(&volume, SELECTED_NODE) != node {
        return Err(WriteRejection(403, format!("the volume was not provisioned for node {node}")));
    }
    if !meta::annotation(&volume, VOLUME_CREATED).is_empty() {
        return Ok(None);
    }

    meta::set(&mut volume, &["metadata", "annotations", VOLUME_CREATED], "true".into());
    Ok(write::update(&key, current, &volume, cx))
}

/// Returns a Node if it has the UID of the session's certificate.
fn own_node<'a>(state: &'a State, (name, uid): (&str, &str)) -> Result<&'a Record, WriteRejection> {
    let current = state.get(&Key::node(name)).filter(|node| node.header.uid == uid);
    current.map(|node| &**node).ok_or_else(|| WriteRejection(404, format!("node {name} was deleted")))
}

fn check_count(what: &str, count: usize, limit: usize) -> Result<(), WriteRejection> {
    if count <= limit { Ok(()) } else { Err(WriteRejection(422, format!("a node may have at most {limit} {what}"))) }
}

/// Checks that a driver may set a topology label on the node with this record.
fn is_allowed_topology(node: &str, current: &Record, (key, value): (&String, &String)) -> bool {
    match current.header.labels.get(key) {
        Some(existing) => existing == value.as_str(),
        None => {
            node_restriction::may_set_label(node, key, Some(value.as_str()))
                && names::qualified_name(key).is_empty()
                && names::label_value(value).is_empty()
        }
    }
}

/// Writes a node's CSINode, and the topology labels and annotations of its Node. A driver whose topology conflicts with
/// the Node's labels is left out, and `conflict` receives the reason.
pub(super) fn csi_drivers(
    state: &State,
    (name, uid): (&str, &str),
    reported: &pb::CsiDrivers,
    conflict: &mut Option<String>,
    cx: &mut ReconcileContext,
) -> NodeWriteDecision {
    check_count("CSI drivers", reported.drivers.len(), MAX_DRIVERS)?;
    let current = own_node(state, (name, uid))?;
    let old = record::parse(current)?;
    let mut node = old.clone();
    let mut ids = Map::new();
    let mut drivers = BTreeMap::new();
    for driver in &reported.drivers {
        check_count("topology keys per driver", driver.topology.len(), MAX_TOPOLOGY_KEYS)?;
        let topology = BTreeMap::from_iter(&driver.topology);
        if let Some((key, value)) =
            topology.iter().find(|(key, value)| !is_allowed_topology(name, current, (**key, **value)))
        {
            *conflict = Some(format!("CSI driver {}: node {name} cannot get the label {key}={value}", driver.name));
            continue;
        }
        for (key, value) in &topology {
            meta::set(&mut node, &["metadata", "labels", key.as_str()], value.as_str().into());
        }
        let keys = Vec::from_iter(topology.into_keys());
        let mut entry = json!({"name": driver.name, "nodeID": driver.node_id, "topologyKeys": keys});
        if driver.max_volumes > 0 {
            entry["allocatable"] = json!({"count": json::int32(driver.max_volumes)});
        }
        ids.insert(driver.name.clone(), driver.node_id.as_str().into());
        drivers.insert(&driver.name, entry);
    }
    meta::set(&mut node, &["metadata", "annotations", csi::CONTROLLER_MANAGED], "true".into());
    meta::remove(&mut node, &["metadata", "annotations", NODE_IDS]);
    if !ids.is_empty() {
        meta::set(&mut node, &["metadata", "annotations", NODE_IDS], meta::canonical(ids.into()).into());
    }

    let key = CSI_NODES.key("", name);
    let stored = state.get(&key);
    let mut object = stored.map_or_else(|| Ok(json!({"metadata": {"name": name}})), |stored| record::parse(stored))?;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
    meta::set(&mut object, &["metadata", "ownerReferences"], json!([owner]));
    meta::set(&mut object, &["spec", "drivers"], Value::from_iter(drivers.into_values()));
    if let Some(error) = builtin::CSI_NODE.validate(&object, None).into_iter().next() {
        return Err(invalid(error));
    }
    let registration = match stored {
        Some(stored) => write::update(&key, stored, &object, cx),
        None => Some(write::create(CSI_NODES, object, cx)),
    };
    let labelling = write::report(&builtin::NODE, node, Some((current, old)));
    Ok([registration, labelling].into_iter().flatten().reduce(WriteBatch::and))
}

/// Returns whether an entry of `status.volumesInUse` is a cloud disk, which a node reports with the rest of its status.
fn is_cloud_disk(name: &str) -> bool {
    name.starts_with(&disk_in_use(""))
}

fn set_volumes_in_use<'a>(node: &mut Value, names: impl Iterator<Item = &'a str>) {
    let names = BTreeSet::from_iter(names);
    meta::remove(node, &["status", "volumesInUse"]);
    if !names.is_empty() {
        meta::set(node, &["status", "volumesInUse"], Value::from_iter(names));
    }
}

/// Restores in a Node with a newly reported status the CSI volumes that are in use or attached.
pub(super) fn keep_volume_status(node: &mut Value, old: &Value) {
    let disks = Vec::from_iter(csi::volumes_in_use(node).filter(|name| is_cloud_disk(name)).map(str::to_owned));
    let others = csi::volumes_in_use(old).filter(|name| !is_cloud_disk(name));
    set_volumes_in_use(node, disks.iter().map(String::as_str).chain(others));
    meta::copy(node, old, &["status", "volumesAttached"]);
}

/// Replaces the CSI volumes in a Node's `status.volumesInUse`.
pub(super) fn volumes_in_use(state: &State, node: (&str, &str), reported: &pb::VolumesInUse) -> NodeWriteDecision {
    check_count("volumes in use", reported.names.len(), MAX_VOLUMES_IN_USE)?;
    let current = own_node(state, node)?;
    let old = record::parse(current)?;
    let mut node = old.clone();
    let others = reported.names.iter().map(String::as_str).filter(|name| !is_cloud_disk(name));
    set_volumes_in_use(&mut node, csi::volumes_in_use(&old).filter(|name| is_cloud_disk(name)).chain(others));
    Ok(write::report(&builtin::NODE, node, Some((current, old))))
}

/// Records the progress of a volume's expansion on a node in the status of its claim.
pub(super) fn claim_expansion(
    state: &State,
    node: &str,
    reported: &pb::ClaimExpansion,
    cx: &ReconcileContext,
) -> NodeWriteDecision {
    const RESIZE_STATUS: &str = "status.allocatedResourceStatuses";
    let key = storage::claim_key(&reported.namespace, &reported.name);
    let current = state.get(&key).filter(|claim| claim.header.uid == reported.uid);
    let current = current.ok_or_else(|| WriteRejection(404, format!("{key} not found")))?;
    let mut pods = state.on_node(node).filter(|pod| pod.namespace == key.namespace).filter_map(|pod| state.get(pod));
    if !pods.any(|pod| PodHeader::new(pod).claim_names().any(|name| name == key.name)) {
        return Err(WriteRejection(403, format!("no pod on node {node} uses {key}")));
    }
    let volume = storage::volume_of(current).and_then(|volume| state.get(&volume));
    let volume = volume.map_or(Ok(Value::Null), |volume| record::parse(volume))?;
    let size = json::text(&volume, "spec.capacity.storage");
    if reported.size_bytes > quantity::value(size) {
        return Err(WriteRejection(409, format!("the volume of {key} is smaller than the reported size")));
    }
    let mut claim = record::parse(current)?;
    let has_size = reported.size_bytes <= quantity::value(json::text(&claim, "status.capacity.storage"));
    let awaits_node = json::entry(&claim, RESIZE_STATUS, "storage").is_some_and(|status| status.starts_with("Node"));
    // The report is outdated if the volume has grown again, or if its expansion is complete.
    if reported.size_bytes < quantity::value(size) || (has_size && !awaits_node) {
        return Ok(None);
    }
    let phase = reported.phase();
    match phase {
        Phase::InProgress => json::set_entry(&mut claim, RESIZE_STATUS, "storage", "NodeResizeInProgress".into()),
        Phase::Infeasible => json::set_entry(&mut claim, RESIZE_STATUS, "storage", "NodeResizeInfeasible".into()),
        Phase::Failed => {}
        Phase::Finished => {
            json::set(&mut claim, "status.capacity.storage", size.into());
            json::remove_entry(&mut claim, RESIZE_STATUS, "storage");
            json::list(&mut claim, "status.conditions")
                .retain(|one| !RESIZE_CONDITIONS.contains(&json::text(one, "type")));
        }
    }
    let message = format!("failed to expand pvc with {}", json::truncated(&reported.message));
    let is_recorded = json::condition(&claim, NODE_RESIZE_ERROR).is_some_and(|one| one["message"] == message.as_str());
    if matches!(phase, Phase::Failed | Phase::Infeasible) && !is_recorded {
        let conditions = json::list(&mut claim, "status.conditions");
        conditions.retain(|one| one["type"] != NODE_RESIZE_ERROR);
        let time = cx.time();
        conditions
            .push(json!({"type": NODE_RESIZE_ERROR, "status": "True", "message": message, "lastTransitionTime": time}));
    }
    Ok(write::update_status(&key, current, &claim, cx))
}
