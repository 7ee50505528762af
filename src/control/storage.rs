//! Rules that relate PersistentVolumeClaims, PersistentVolumes, pods and nodes. Shared by admission, the volume binder
//! and the scheduler.
//!
//! The PersistentVolume controller decides when to bind, and the kubelet mounts volumes.

use std::sync::Arc;

use objects::kinds::{DOCKER_DRIVER, LOCAL_DRIVER, RECLAIM, storage_class};
use objects::selector::LabelSelector;
use objects::{meta, quantity};
use serde_json::{Value, json};
use state::{Command, Key, Record, State};

use crate::object::{emit, json, record};

/// Resource name of PersistentVolumeClaims.
pub const CLAIMS: &str = "persistentvolumeclaims";
/// Resource name of PersistentVolumes.
pub const VOLUMES: &str = "persistentvolumes";
pub(crate) const CLASSES: (&str, &str) = ("storage.k8s.io", "storageclasses");
pub(crate) const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
pub(crate) const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// Annotation that marks a volume binding as made by the controller and not by a user.
pub(crate) const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation with the node that the scheduler selected, set on a claim and on the volume provisioned for it.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Node label with the maximum number of disks that can be attached to the machine.
pub(crate) const MAX_DISKS_LABEL: &str = "hactl.io/disks-max";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// Returns the storage key of a PersistentVolumeClaim.
pub fn claim_key(namespace: &str, name: &str) -> Key {
    Key::new("", CLAIMS, namespace, name)
}

pub(crate) fn volume_key(name: &str) -> Key {
    Key::new("", VOLUMES, "", name)
}

/// Returns the key of the PersistentVolume that a claim is bound to, if it is bound.
pub fn volume_of(claim: &Record) -> Option<Key> {
    (emit::field(claim, "phase") == "Bound").then(|| volume_key(emit::field(claim, "volume")))
}

/// Returns the key of the claim that a PersistentVolume is bound to, was bound to, or is reserved for.
pub(crate) fn claim_of(volume: &Record) -> Option<Key> {
    emit::field(volume, "claim").split_once('/').map(|(namespace, name)| claim_key(namespace, name))
}

/// Returns the keys of the PersistentVolumeClaims that a pod references.
pub(crate) fn claims_of<'a>(namespace: &'a str, pod: &'a Record) -> impl Iterator<Item = Key> + 'a {
    emit::field(pod, "volume-claims").split_terminator(',').map(move |name| claim_key(namespace, name))
}

/// Whether the pod has a claim whose volume is accessible from `node` only, so that no other node could run it.
pub fn is_pinned(state: &State, pod: &Record, node: &str) -> bool {
    let Some(key) = state.by_uid(&pod.header.uid) else { return false };
    let hostname = state.get(&Key::node(node)).and_then(|node| node.header.labels.get(HOSTNAME)).unwrap_or(node);
    let selects_only_node = |term: &Value| {
        [("matchFields", "metadata.name", node), ("matchExpressions", HOSTNAME, hostname)].iter().any(
            |(list, key, value)| {
                let matches =
                    |one: &Value| one["key"] == *key && one["operator"] == "In" && one["values"] == json!([value]);
                json::items(term, list).iter().any(matches)
            },
        )
    };
    claims_of(&key.namespace, pod).filter_map(|claim| state.get(&volume_of(state.get(&claim)?)?)).any(|volume| {
        let volume = record::parse(volume);
        let terms = json::items(&volume, "spec.nodeAffinity.required.nodeSelectorTerms");
        !terms.is_empty() && terms.iter().all(selects_only_node)
    })
}

/// Returns the bound, unfinished pods that reference a claim. Scans the headers of all pods in the namespace.
pub(crate) fn pods_using<'a>(state: &'a State, claim: &'a Key) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    state.list("", "pods", Some(&claim.namespace)).filter(move |(_, pod)| {
        !pod.header.node.is_empty()
            && !emit::is_finished(pod)
            && claims_of(&claim.namespace, pod).any(|one| one == *claim)
    })
}

/// Checks the access modes of the claims of a pod that is assigned to a node without the scheduler.
///
/// # Errors
/// Returns a message that names the pod that holds one of the claims exclusively.
pub fn check_access_modes(state: &State, pod: &Value, node: &str) -> Result<(), String> {
    for name in objects::kinds::pod_references(pod).claims {
        let key = claim_key(meta::namespace(pod), &name);
        let sharing =
            state.get(&key).map_or(ClaimSharing::OneNode, |claim| ClaimSharing::from_claim(&record::parse(claim)));
        if let Some((holder, pod)) = pods_using(state, &key).find(|(_, pod)| !sharing.allows(&pod.header.node, node)) {
            return Err(format!(
                "persistentvolumeclaim {name:?} is used by pod {} on node {}, and its access mode lets no other have it",
                holder.name, pod.header.node
            ));
        }
    }
    Ok(())
}

/// Which pods may use a PersistentVolumeClaim at the same time, according to its access modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimSharing {
    OnePod,
    OneNode,
    Any,
}

impl ClaimSharing {
    /// Derives the sharing rule from a claim's `spec.accessModes`.
    pub fn from_claim(claim: &Value) -> Self {
        let has = |mode: &str| json::items(claim, "spec.accessModes").iter().any(|one| one == mode);
        match () {
            () if has("ReadWriteOncePod") => Self::OnePod,
            () if has("ReadWriteOnce") && !has("ReadWriteMany") => Self::OneNode,
            () => Self::Any,
        }
    }

    /// Returns whether a pod may use the claim on `node` while another pod uses it on the node `holder`.
    pub fn allows(self, holder: &str, node: &str) -> bool {
        self == Self::Any || (self == Self::OneNode && holder == node)
    }
}

/// Returns the `claimRef` with which a PersistentVolume refers to this claim.
pub(crate) fn claim_ref(claim: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": meta::namespace(claim), "name": meta::name(claim), "uid": meta::uid(claim),
    })
}

/// A PersistentVolume that could be bound to a given claim.
pub(crate) struct CandidateVolume<'a> {
    /// The storage key of the PersistentVolume.
    pub key: &'a Key,
    /// The stored record of the PersistentVolume.
    pub record: &'a Record,
    /// The parsed PersistentVolume object.
    pub volume: Value,
}

impl CandidateVolume<'_> {
    /// Returns whether the volume's `claimRef` already reserves it for the claim.
    pub fn is_reserved(&self) -> bool {
        claim_of(self.record).is_some()
    }

    /// Returns the command that sets the volume's `claimRef` to the claim, or `None` if it is already set.
    pub fn bind_to(&self, claim: &Value) -> Option<Command> {
        let mut volume = self.volume.clone();
        if !self.is_reserved() {
            json::set_entry(&mut volume, "metadata.annotations", BOUND_BY_CONTROLLER, "yes".into());
        }
        json::set(&mut volume, "spec.claimRef", claim_ref(claim));
        emit::update(self.key, self.record, &volume)
    }
}

/// Returns the volumes that could be bound to an unbound claim, smallest first: those reserved for it, or otherwise all
/// that match.
pub(crate) fn candidate_volumes<'a>(state: &'a State, key: &Key, claim: &Value) -> Vec<CandidateVolume<'a>> {
    let named = json::text(claim, "spec.volumeName");
    let open = state.list("", VOLUMES, None).filter(|(volume, record)| {
        let is_open = claim_of(record).map_or(emit::field(record, "class") == storage_class(claim), |of| of == *key);
        is_open && record.header.deletion_ms == 0 && (named.is_empty() || named == volume.name)
    });
    let open = open.map(|(key, record)| CandidateVolume { key, record, volume: record::parse(record) });
    let mut matching: Vec<CandidateVolume<'a>> = open.filter(|candidate| fits(candidate, claim)).collect();
    if matching.iter().any(CandidateVolume::is_reserved) {
        matching.retain(CandidateVolume::is_reserved);
    }
    matching.sort_by_key(|candidate| size(&candidate.volume));
    matching
}

fn size(volume: &Value) -> i64 {
    quantity::value(json::text(volume, "spec.capacity.storage"))
}

fn fits(candidate: &CandidateVolume<'_>, claim: &Value) -> bool {
    let (volume, selector) = (&candidate.volume, json::at(claim, "spec.selector"));
    let modes = json::items(volume, "spec.accessModes");
    // A volume that was bound to an earlier claim of the same name does not belong to this claim.
    ["", meta::uid(claim)].contains(&json::text(volume, "spec.claimRef.uid"))
        && size(volume) >= quantity::value(json::text(claim, "spec.resources.requests.storage"))
        && json::text(volume, "spec.volumeMode") == json::text(claim, "spec.volumeMode")
        && json::items(claim, "spec.accessModes").iter().all(|mode| modes.contains(mode))
        && (candidate.is_reserved()
            || selector.is_null()
            || emit::is_selected(&LabelSelector::from_stored(selector), candidate.record))
}

/// Returns whether binding the claim waits for the scheduler to place its first pod (`WaitForFirstConsumer`).
pub(crate) fn waits_for_consumer(state: &State, claim: &Value) -> bool {
    json::text(claim, "spec.volumeName").is_empty()
        && class_of(state, claim).is_some_and(|class| class["volumeBindingMode"] == "WaitForFirstConsumer")
}

pub(crate) fn class_of(state: &State, claim: &Value) -> Option<Value> {
    state.get(&Key::new(CLASSES.0, CLASSES.1, "", storage_class(claim))).map(|class| record::parse(class))
}

/// Returns whether hactl itself provisions, expands and deletes the volumes of this provisioner.
pub(crate) fn is_builtin_provisioner(provisioner: &str) -> bool {
    [LOCAL_DRIVER, DOCKER_DRIVER].contains(&provisioner)
}

/// Returns the StorageClass that dynamically provisions a volume for the claim.
///
/// # Errors
/// Returns the reason why no volume can be provisioned.
pub(crate) fn provisioning_class(state: &State, claim: &Value) -> Result<Value, &'static str> {
    let class = class_of(state, claim).ok_or("there is no such class")?;
    let (provisioner, spec) = (json::text(&class, "provisioner"), &claim["spec"]);
    match () {
        () if !json::text(spec, "volumeName").is_empty() => Err("spec.volumeName is set"),
        () if provisioner == "kubernetes.io/no-provisioner" => Err("the class has no provisioner"),
        () if !is_builtin_provisioner(provisioner) && provisioner != objects::kinds::CLOUD_DRIVER => Ok(class),
        () if !spec["selector"].is_null() => Err("spec.selector matches only existing volumes"),
        () if !spec["dataSourceRef"].is_null() => Err("spec.dataSource is not supported"),
        () if spec["volumeMode"] == "Block" => Err("spec.volumeMode Block is not supported"),
        () if !json::items(&class, "mountOptions").is_empty() => {
            Err("the class has mountOptions; give them to the driver as parameters")
        }
        () if provisioner == LOCAL_DRIVER && !meta::is_empty(&class["parameters"]) => {
            Err("the provisioner of the class takes no parameters")
        }
        () => Ok(class),
    }
}

/// Returns whether a StorageClass can provision on a node, according to `allowedTopologies`. Cloud disks also require a
/// cloud node.
pub(crate) fn can_provision_on(class: &Value, node: &state::CompactStringMap) -> bool {
    let holds =
        |one: &Value| json::items(one, "values").iter().any(|value| value.as_str() == node.get(json::text(one, "key")));
    let terms = json::items(class, "allowedTopologies");
    let is_in_cloud =
        class["provisioner"] != objects::kinds::CLOUD_DRIVER || node.contains_key("node.kubernetes.io/instance-type");
    is_in_cloud
        && (terms.is_empty() || terms.iter().any(|term| json::items(term, "matchLabelExpressions").iter().all(holds)))
}

/// Returns the deleted PersistentVolumes whose data the named node must remove.
pub fn to_reclaim<'a>(state: &'a State, node: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let Some(node) = state.get(&Key::node(node)) else { return Vec::new() };
    let mut found = state.list_by_labels("", VOLUMES, "", &[(RECLAIM, &node.header.uid)]);
    found.retain(|(_, volume)| {
        volume.header.deletion_ms != 0 && volume.header.finalizers.iter().any(|one| one == VOLUME_PROTECTION)
    });
    found
}

/// Returns the command that removes a volume's protection finalizer after the node has reported its data removed.
pub fn finish_reclaim(state: &State, node: &str, uid: &str) -> Option<Command> {
    let (key, volume) = to_reclaim(state, node).into_iter().find(|(_, volume)| volume.header.uid == uid)?;
    emit::remove_finalizer(key, volume, VOLUME_PROTECTION)
}
