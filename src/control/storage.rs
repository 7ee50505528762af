//! What claims and volumes mean to each other, to pods and to nodes: shared by admission, binder and scheduler.
//!
//! Not here: who binds when (`controllers::persistentvolume`), and what is mounted (the kubelet).

use std::sync::Arc;

use objects::kinds::{DOCKER_DRIVER, LOCAL_DRIVER, RECLAIM, storage_class};
use objects::selector::LabelSelector;
use objects::{meta, quantity};
use serde_json::{Value, json};
use state::{Command, Key, Record, State};

use crate::{emit, json, record};

pub const CLAIMS: &str = "persistentvolumeclaims";
pub const VOLUMES: &str = "persistentvolumes";
pub(crate) const CLASSES: (&str, &str) = ("storage.k8s.io", "storageclasses");
pub(crate) const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
pub(crate) const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// Says that the binding was not written by hand.
pub(crate) const BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// On a claim, and on the volume that is made for it there.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The label of a Node that says how many disks its machine takes.
pub(crate) const DISKS_MAX: &str = "hactl.io/disks-max";
const HOSTNAME: &str = "kubernetes.io/hostname";

pub fn claim_key(namespace: &str, name: &str) -> Key {
    Key::new("", CLAIMS, namespace, name)
}

pub(crate) fn volume_key(name: &str) -> Key {
    Key::new("", VOLUMES, "", name)
}

/// The volume of a claim that is bound.
pub fn volume_of(claim: &Record) -> Option<Key> {
    (emit::field(claim, "phase") == "Bound").then(|| volume_key(emit::field(claim, "volume")))
}

/// The claim that a volume is bound to, was bound to, or is kept for.
pub(crate) fn claim_of(volume: &Record) -> Option<Key> {
    emit::field(volume, "claim").split_once('/').map(|(namespace, name)| claim_key(namespace, name))
}

/// The claims that a pod of this namespace names.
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

/// The pods on nodes that may have the claim mounted. Costs a look at every header of its namespace.
pub(crate) fn users<'a>(root: &'a State, claim: &'a Key) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    root.list("", "pods", Some(&claim.namespace)).filter(move |(_, pod)| {
        !pod.header.node.is_empty()
            && !emit::is_finished(pod)
            && claims_of(&claim.namespace, pod).any(|one| one == *claim)
    })
}

/// Of a pod that comes to a node past the scheduler.
///
/// # Errors
/// Which other pod holds one of its claims against it.
pub fn check_holders(root: &State, pod: &Value, node: &str) -> Result<(), String> {
    for name in objects::kinds::pod_references(pod).claims {
        let key = claim_key(meta::namespace(pod), &name);
        let sharing = root.get(&key).map_or(Sharing::OneNode, |claim| Sharing::of(&record::parse(claim)));
        if let Some((holder, pod)) = users(root, &key).find(|(_, pod)| !sharing.allows(&pod.header.node, node)) {
            return Err(format!(
                "persistentvolumeclaim {name:?} is used by pod {} on node {}, and its access mode lets no other have it",
                holder.name, pod.header.node
            ));
        }
    }
    Ok(())
}

/// Who may use a claim at one time, by its access modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing {
    OnePod,
    OneNode,
    Any,
}

impl Sharing {
    pub fn of(claim: &Value) -> Self {
        let has = |mode: &str| json::items(claim, "spec.accessModes").iter().any(|one| one == mode);
        match () {
            () if has("ReadWriteOncePod") => Self::OnePod,
            () if has("ReadWriteOnce") && !has("ReadWriteMany") => Self::OneNode,
            () => Self::Any,
        }
    }

    /// Whether a pod may come to `node` while another uses the claim on `holder`.
    pub fn allows(self, holder: &str, node: &str) -> bool {
        self == Self::Any || (self == Self::OneNode && holder == node)
    }
}

/// A volume's `claimRef`.
pub(crate) fn reference(claim: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": meta::namespace(claim), "name": meta::name(claim), "uid": meta::uid(claim),
    })
}

/// A volume that a claim could have.
pub(crate) struct Offer<'a> {
    pub key: &'a Key,
    pub record: &'a Record,
    pub volume: Value,
}

impl Offer<'_> {
    /// Whether the volume names a claim, which is the one that it is offered to.
    pub fn is_reserved(&self) -> bool {
        claim_of(self.record).is_some()
    }

    /// Gives the volume to the claim; `None` when it has it.
    pub fn take(&self, claim: &Value) -> Option<Command> {
        let mut volume = self.volume.clone();
        if !self.is_reserved() {
            json::set_entry(&mut volume, "metadata.annotations", BY_CONTROLLER, "yes".into());
        }
        json::set(&mut volume, "spec.claimRef", reference(claim));
        emit::update(self.key, self.record, &volume)
    }
}

/// The volumes that an unbound claim could have: those kept for it, or else all that fit; the smallest first.
pub(crate) fn offers<'a>(root: &'a State, key: &Key, claim: &Value) -> Vec<Offer<'a>> {
    let named = json::text(claim, "spec.volumeName");
    let open = root.list("", VOLUMES, None).filter(|(volume, record)| {
        let is_open = claim_of(record).map_or(emit::field(record, "class") == storage_class(claim), |of| of == *key);
        is_open && record.header.deletion_ms == 0 && (named.is_empty() || named == volume.name)
    });
    let open = open.map(|(key, record)| Offer { key, record, volume: record::parse(record) });
    let mut offers: Vec<Offer<'a>> = open.filter(|offer| fits(offer, claim)).collect();
    if offers.iter().any(Offer::is_reserved) {
        offers.retain(Offer::is_reserved);
    }
    offers.sort_by_key(|offer| size(&offer.volume));
    offers
}

fn size(volume: &Value) -> i64 {
    quantity::value(json::text(volume, "spec.capacity.storage"))
}

fn fits(offer: &Offer<'_>, claim: &Value) -> bool {
    let (volume, selector) = (&offer.volume, json::at(claim, "spec.selector"));
    let modes = json::items(volume, "spec.accessModes");
    // What an earlier claim of this name left there is not this one's.
    ["", meta::uid(claim)].contains(&json::text(volume, "spec.claimRef.uid"))
        && size(volume) >= quantity::value(json::text(claim, "spec.resources.requests.storage"))
        && json::text(volume, "spec.volumeMode") == json::text(claim, "spec.volumeMode")
        && json::items(claim, "spec.accessModes").iter().all(|mode| modes.contains(mode))
        && (offer.is_reserved() || selector.is_null() || emit::is_selected(&LabelSelector::of(selector), offer.record))
}

/// Whether the scheduler chooses the claim's volume, together with the node of its first pod.
pub(crate) fn waits_for_consumer(root: &State, claim: &Value) -> bool {
    json::text(claim, "spec.volumeName").is_empty()
        && class_of(root, claim).is_some_and(|class| class["volumeBindingMode"] == "WaitForFirstConsumer")
}

pub(crate) fn class_of(root: &State, claim: &Value) -> Option<Value> {
    root.get(&Key::new(CLASSES.0, CLASSES.1, "", storage_class(claim))).map(|class| record::parse(class))
}

/// Whether hactl itself makes, expands and deletes the volumes of this provisioner.
pub(crate) fn is_ours(provisioner: &str) -> bool {
    [LOCAL_DRIVER, DOCKER_DRIVER].contains(&provisioner)
}

/// The StorageClass that makes a volume for the claim.
///
/// # Errors
/// Why none does.
pub(crate) fn maker(root: &State, claim: &Value) -> Result<Value, &'static str> {
    let class = class_of(root, claim).ok_or("there is no such class")?;
    let (provisioner, spec) = (json::text(&class, "provisioner"), &claim["spec"]);
    match () {
        () if !json::text(spec, "volumeName").is_empty() => Err("spec.volumeName names one"),
        () if provisioner == "kubernetes.io/no-provisioner" => Err("the class has no provisioner"),
        () if !is_ours(provisioner) && provisioner != objects::kinds::CLOUD_DRIVER => Ok(class),
        () if !spec["selector"].is_null() => Err("spec.selector chooses among those that are there"),
        () if !spec["dataSourceRef"].is_null() => Err("hactl copies no spec.dataSource"),
        () if spec["volumeMode"] == "Block" => Err("hactl makes none of spec.volumeMode Block"),
        () if !json::items(&class, "mountOptions").is_empty() => {
            Err("the class has mountOptions; give them to the driver as parameters")
        }
        () if provisioner == LOCAL_DRIVER && !meta::is_empty(&class["parameters"]) => {
            Err("the provisioner of the class takes no parameters")
        }
        () => Ok(class),
    }
}

/// By the class's `allowedTopologies`.
pub(crate) fn makes_on(class: &Value, node: &state::Pairs) -> bool {
    let holds =
        |one: &Value| json::items(one, "values").iter().any(|value| value.as_str() == node.get(json::text(one, "key")));
    let terms = json::items(class, "allowedTopologies");
    let is_in_cloud =
        class["provisioner"] != objects::kinds::CLOUD_DRIVER || node.contains_key("node.kubernetes.io/instance-type");
    is_in_cloud
        && (terms.is_empty() || terms.iter().any(|term| json::items(term, "matchLabelExpressions").iter().all(holds)))
}

/// The volumes whose data the node of this name is to remove.
pub fn to_reclaim<'a>(root: &'a State, node: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let Some(node) = root.get(&Key::node(node)) else { return Vec::new() };
    let mut found = root.labelled("", VOLUMES, "", &[(RECLAIM, &node.header.uid)]);
    found.retain(|(_, volume)| {
        volume.header.deletion_ms != 0 && volume.header.finalizers.iter().any(|one| one == VOLUME_PROTECTION)
    });
    found
}

/// The node says that it has done so.
pub fn reclaimed(root: &State, node: &str, uid: &str) -> Option<Command> {
    let (key, volume) = to_reclaim(root, node).into_iter().find(|(_, volume)| volume.header.uid == uid)?;
    emit::drop_finalizer(key, volume, VOLUME_PROTECTION)
}
