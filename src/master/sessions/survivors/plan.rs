//! Decides which of a node's objects return into a restored state. Pure.
//!
//! | Object | Returns if it is newer than the state, and |
//! |---|---|
//! | a pod | its controller has a pod that is not known to run. It takes that one's place, so the count stays |
//! | a claim and its volume | the claim's name is free, or belongs to a saved claim that no pod is known to use |
//!
//! A saved pod on a node that has yet to connect may be running after all. That node then offers it, and it takes
//! another's place in turn.
//!
//! **Invariant:** no volume is released. The volume of a replaced claim loses its object, and keeps its data.

use std::collections::{BTreeMap, BTreeSet};

use control::object::header::{PodHeader, VolumeHeader};
use control::object::{json, query, record};
use control::storage;
use jiff::{SignedDuration, Timestamp};
use objects::kinds::builtin;
use rpc::pb;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use state::resource::{CLAIMS, DAEMON_SETS, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS, VOLUMES};
use state::{Command, Key, Precondition, PutObjectOp, Record, Resource, State, StoreTransactionOp};

use crate::sessions::reports;
use crate::storage::records::{self, GapRecord};

/// The internal resource that holds one [`Account`] per node name.
const ACCOUNTS: Resource<'static> = Resource::new(records::GROUP, "nodeaccounts");
/// A pod that a node did not have starts there again. If it is Ready after this time, it keeps its place.
const RESTART_TIME: SignedDuration = SignedDuration::from_secs(60);

/// What is known about the pods of one node at the start of an epoch.
#[derive(Default, Serialize, Deserialize)]
struct Account {
    epoch: u64,
    /// When the node has said which pods it has.
    offered_at: Option<Timestamp>,
    /// The UIDs of the pods that were bound to it then, and that it did not have.
    absent: BTreeSet<String>,
    /// The UIDs of its pods that others have displaced before.
    displaced: BTreeSet<String>,
}

/// Why a pod is not known to run. The first is the better reason to displace it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Doubt {
    Absent,
    NodeIsSilent,
}

/// The state of an epoch that began after a gap.
pub(super) struct Restored<'a> {
    pub state: &'a State,
    pub gap: GapRecord,
    pub now: Timestamp,
    /// An unused UID.
    pub spare_uid: String,
}

impl Restored<'_> {
    /// Returns the command that records which pods a node has.
    pub fn account_for(&self, node: &str, pod_uids: &[String]) -> Command {
        let present = BTreeSet::from_iter(pod_uids);
        let bound = self.state.on_node(node).filter_map(|key| self.state.get(key)).map(|pod| &pod.header.uid);
        let absent = bound.filter(|uid| !present.contains(uid)).cloned().collect();

        let mut command = self.command();
        self.store(node, &Account { offered_at: Some(self.now), absent, ..self.account(node) }, &mut command);
        command
    }

    fn command(&self) -> Command {
        Command { time_ms: self.now.as_millisecond(), system: true, ..Command::default() }
    }

    fn account(&self, node: &str) -> Account {
        let epoch = self.gap.until_epoch;
        let stored = self.state.get(&ACCOUNTS.key("", node)).and_then(|stored| records::spec::<Account>(stored));
        stored.filter(|account| account.epoch == epoch).unwrap_or(Account { epoch, ..Account::default() })
    }

    fn store(&self, node: &str, account: &Account, command: &mut Command) {
        self.put(records::put(ACCOUNTS.key("", node), account, false, self.now), command);
    }

    /// Adds the write of an object, unless that has changed since this state. It replaces one of another UID.
    fn put(&self, put: PutObjectOp, command: &mut Command) {
        let key = put.key.clone();
        match self.state.get(&key) {
            Some(stored) if stored.header.uid != put.header.uid => delete(&key, stored, command),
            Some(stored) => command.preconditions.push(Precondition::revision(key, stored.revision)),
            None => command.preconditions.push(Precondition::absent(key)),
        }
        command.ops.push(StoreTransactionOp::put(put));
    }

    fn doubt(&self, pod: &Record) -> Option<Doubt> {
        let node = pod.header.node.as_str();
        if node.is_empty() {
            return Some(Doubt::Absent);
        }
        let account = self.account(node);
        let Some(offered_at) = account.offered_at else {
            return reports::is_behind(self.state, node, self.gap.until_epoch).then_some(Doubt::NodeIsSilent);
        };
        let is_settled = PodHeader::new(pod).is_ready() && self.now.duration_since(offered_at) >= RESTART_TIME;
        (account.absent.contains(&pod.header.uid) && !is_settled).then_some(Doubt::Absent)
    }

    /// Returns the pod whose place `survivor` can take.
    fn place_for(&self, key: &Key, survivor: &Record) -> Option<(&Key, &Record)> {
        let controller = query::controller_of(survivor)?;
        let owner = self.state.by_uid(controller)?;
        let is_taken = self.state.get(key).is_some();
        let fits = |other_key: &Key, other: &Record| match Resource::of(owner) {
            _ if is_taken => other_key == key,
            REPLICA_SETS | REPLICATION_CONTROLLERS | JOBS => PodHeader::new(other).is_active(),
            DAEMON_SETS => other.header.node == survivor.header.node,
            _ => false,
        };

        let siblings = query::controlled_by(self.state, &self.state.get(owner)?.header.uid, PODS);
        let doubted = siblings
            .filter(|(key, pod)| fits(key, pod))
            .filter_map(|(key, pod)| Some(((self.doubt(pod)?, pod.header.node != survivor.header.node), key, &**pod)));
        doubted.min_by(|one, other| one.0.cmp(&other.0)).map(|(_, key, pod)| (key, pod))
    }
}

/// An object that a node has offered with a valid proof.
struct Offered {
    object: Value,
    /// Whether it has changed since the restored state.
    is_newer: bool,
}

/// The proven objects of one node.
pub(super) struct Offer {
    node: String,
    objects: BTreeMap<Key, Offered>,
}

impl Offer {
    /// Reads the objects, each with the epoch in which it was sent.
    pub fn new<'a>(node: &str, proven: impl Iterator<Item = (u64, &'a pb::AssignedObject)>, gap: &GapRecord) -> Self {
        let objects = proven.filter_map(|(epoch, assigned)| {
            let object: Value = serde_json::from_slice(&assigned.json).ok()?;
            let resource = Resource::new("", &assigned.name.as_ref()?.resource);
            let key = resource.key(objects::meta::namespace(&object), objects::meta::name(&object));
            Some((key, Offered { object, is_newer: gap.contains(epoch, assigned.revision) }))
        });
        Self { node: node.to_owned(), objects: objects.collect() }
    }

    /// Returns the keys of the pods, which bring their own claims along, and then those of the claims.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        [PODS, CLAIMS].into_iter().flat_map(|kind| self.objects.keys().filter(move |key| Resource::of(key) == kind))
    }

    /// Returns the command that brings one of [`Self::keys`] back, unless it is there or has no place.
    pub fn adopt(&self, restored: &Restored<'_>, key: &Key) -> Option<Command> {
        let offered = self.objects.get(key)?;
        let mut command = restored.command();
        if Resource::of(key) == PODS {
            self.adopt_pod(restored, offered, &mut command)?;
        } else if json::items(&offered.object, "metadata.ownerReferences").is_empty() {
            // The claim of an ephemeral volume would be collected without its pod.
            self.adopt_claim(restored, key, None, &mut command)?;
        }
        (!command.ops.is_empty()).then_some(command)
    }

    fn adopt_pod(&self, restored: &Restored<'_>, offered: &Offered, command: &mut Command) -> Option<()> {
        let uid = json::text(&offered.object, "metadata.uid");
        let is_lost = restored.state.by_uid(uid).is_none();
        if !is_lost || !(offered.is_newer || restored.account(&self.node).displaced.contains(uid)) {
            return None;
        }
        let put = record::put(&builtin::POD, &with_saved_controller(restored.state, offered.object.clone())).ok()?;
        let pod = record::from_put(put.clone(), 0);
        if !PodHeader::new(&pod).is_active() {
            return None;
        }

        let (place, displaced) = restored.place_for(&put.key, &pod)?;
        for claim in BTreeSet::from_iter(storage::claims_of(&put.key.namespace, &pod)) {
            self.adopt_claim(restored, &claim, Some(place), command)?;
        }
        if restored.doubt(displaced) == Some(Doubt::NodeIsSilent) {
            let mut account = restored.account(&displaced.header.node);
            account.displaced.insert(displaced.header.uid.clone());
            restored.store(&displaced.header.node, &account, command);
        }
        if *place != put.key {
            delete(place, displaced, command);
        }
        restored.put(put, command);
        Some(())
    }

    /// Adds what the state lacks of a claim and its volume. Returns `None` if it cannot have them. The pod `leaving`
    /// is deleted by the same command.
    fn adopt_claim(
        &self,
        restored: &Restored<'_>,
        key: &Key,
        leaving: Option<&Key>,
        command: &mut Command,
    ) -> Option<()> {
        let state = restored.state;
        let claim = &self.objects.get(key)?.object;
        let uid = json::text(claim, "metadata.uid");
        let volume_key = VOLUMES.key("", json::text(claim, "spec.volumeName"));
        let saved = state.get(key);
        if let Some(bound) = saved.filter(|saved| saved.header.uid == uid).and_then(|saved| storage::volume_of(saved)) {
            return (bound == volume_key).then_some(());
        }

        let volume = &self.objects.get(&volume_key).filter(|volume| volume.is_newer)?.object;
        let own = (key.namespace.as_str(), key.name.as_str());
        let holder = state.get(&volume_key).and_then(|stored| VolumeHeader::new(stored).claim());
        if json::text(volume, "spec.claimRef.uid") != uid || holder.is_some_and(|holder| holder != own) {
            return None;
        }

        if let Some(saved) = saved.filter(|saved| saved.header.uid != uid) {
            if saved.created > restored.gap.revision {
                return None;
            }
            for (user, pod) in state.pods_with_claim(key).filter(|(user, _)| Some(*user) != leaving) {
                restored.doubt(pod)?;
                // The volume may be out of its node's reach. Its controller makes another.
                if pod.header.node != self.node {
                    query::controller_of(pod)?;
                    delete(user, pod, command);
                }
            }
            let former = storage::volume_of(saved).filter(|former| *former != volume_key);
            command.ops.extend(former.map(StoreTransactionOp::delete));
        }
        if state.get(&Key::namespace(&key.namespace)).is_none() {
            restored.put(record::put(&builtin::NAMESPACE, &empty_namespace(&key.namespace, restored)).ok()?, command);
        }

        restored.put(record::put(&builtin::PERSISTENT_VOLUME, volume).ok()?, command);
        let mut claim = match saved.filter(|saved| saved.header.uid == uid) {
            Some(unbound) => record::parse_complete(unbound).ok()?,
            None => rebuilt_claim(claim, volume),
        };
        json::set(&mut claim, "spec.volumeName", volume_key.name.into());
        restored.put(record::put(&builtin::PERSISTENT_VOLUME_CLAIM, &claim).ok()?, command);
        Some(())
    }
}

/// Points a pod at the saved workload with the name of its controller, which may have been created again since.
fn with_saved_controller(state: &State, mut pod: Value) -> Value {
    let namespace = objects::meta::namespace(&pod).to_owned();
    for reference in json::items_mut(&mut pod, "metadata.ownerReferences") {
        let resource = match json::text(reference, "kind") {
            "ReplicaSet" => REPLICA_SETS,
            "StatefulSet" => STATEFUL_SETS,
            "DaemonSet" => DAEMON_SETS,
            _ => continue,
        };
        let saved = state.get(&resource.key(&namespace, json::text(reference, "name")));
        if let Some(saved) = saved.filter(|_| reference["apiVersion"] == "apps/v1") {
            reference["uid"] = saved.header.uid.clone().into();
        }
    }
    pod
}

fn delete(key: &Key, stored: &Record, command: &mut Command) {
    command.preconditions.push(Precondition::uid(key.clone(), &stored.header.uid));
    command.ops.push(StoreTransactionOp::delete(key.clone()));
}

/// A node knows only a claim's identity, size and access modes. The rest of its spec follows from its volume.
fn rebuilt_claim(known: &Value, volume: &Value) -> Value {
    let mut claim = json!({
        "metadata": known["metadata"],
        "spec": {"accessModes": known["spec"]["accessModes"], "resources": known["spec"]["resources"],
            "storageClassName": json::text(volume, "spec.storageClassName")},
        "status": {"phase": "Pending"},
    });
    json::copy(&mut claim, volume, "spec.volumeMode");
    json::copy(&mut claim, volume, "metadata.creationTimestamp");
    json::set(&mut claim, "metadata.finalizers", json!([storage::CLAIM_PROTECTION]));
    claim
}

fn empty_namespace(name: &str, restored: &Restored<'_>) -> Value {
    let created = format!("{:.0}", restored.now);
    json!({
        "metadata": {"name": name, "uid": restored.spare_uid, "creationTimestamp": created,
            "labels": {"kubernetes.io/metadata.name": name}},
        "spec": {"finalizers": ["kubernetes"]},
        "status": {"phase": "Active"},
    })
}
