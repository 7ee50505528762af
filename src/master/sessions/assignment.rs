//! Computes a node's assignment, the pods that it must run and the objects that they need, as the diff between what was
//! sent and the current state. It is level-triggered: a wake-up only causes another comparison.
//!
//! Each namespace has its own limits (`budget`) and its own rate of updates, so a tenant delays only its own pods.
//!
//! **Invariant:** after every assignment the node has, for each namespace, the selected objects of one revision. That
//! is the assignment's revision, unless the namespace has exceeded its rate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use apiserver::filters::rate_limit::{KeyedRateLimiter, TokenBucketRate};
use control::context::{EncryptionError, SecretEncryptor};
use control::images::{ImageRecord, WORKLOAD_IMAGES};
use control::object::header::{NodeHeader, PodHeader};
use control::object::{encryption, private, quarantine};
use control::storage;
use prost::Message as _;
use rpc::{markers, pb};
use serde_json::json;
use state::resource::{CLAIMS, SECRETS, SERVICES};
use state::{Key, Record, Revision, State, StringMap, WatchTopic};
use tokio::time::Instant;

use super::budget::{self, ReferenceCache, SelectedObjects};
use super::holds::WriterHolds;
use super::overlap::OverlapCache;
use super::volume_folders::KeptFolders;
use super::{images, node_fit, volumes};

/// Rate limit for the assignment updates of one namespace to one node.
const NAMESPACE_RATE: TokenBucketRate = TokenBucketRate { bytes_per_second: 4 << 20, burst_bytes: 32 << 20 };
/// Each key that a comparison looks up is charged as this many bytes.
const LOOKUP_COST_BYTES: usize = 16;
/// Minimum and maximum charge, in bytes, for a changed ConfigMap or Secret, which makes the kubelet refresh all volumes
/// of its namespace.
const REFRESH_COST_BYTES: (usize, usize) = (256 << 10, 4 << 20);
/// The pseudo-resource of the Secrets that PersistentVolumes name. They come and go independently of a pod's Secrets.
const VOLUME_SECRETS: &str = "volumesecrets";

/// Tracks the objects that were sent to one node, and computes the updates to its assignment.
pub struct AssignmentTracker {
    /// The sent objects by namespace. The entry `""` holds the objects that belong to no pod's namespace.
    namespaces: BTreeMap<String, SentObjects>,
    /// The sent Services by namespace, with the revision at which they were last compared.
    services: BTreeMap<String, (Revision, SentObjects)>,
    rate: KeyedRateLimiter<String>,
    deferred_until: Option<Instant>,
    volumes: volumes::CsiVolumeCache,
    kept_folders: KeptFolders,
    pod_count: usize,
    pod_cidrs: [String; 2],
    encryptor: Option<Arc<dyn SecretEncryptor>>,
    /// The labels that the kubelet reported when it opened the session.
    pub reported_labels: StringMap,
    /// The fingerprints of the objects that the node has kept. The next full assignment consumes them.
    pub cached: BTreeSet<u64>,
    /// The namespaces whose writers must not start.
    pub holds: Arc<WriterHolds>,
}

#[derive(Default)]
struct SentObjects {
    sent: BTreeMap<Key, SentVersion>,
    cache: ReferenceCache,
    overlap: OverlapCache,
    /// The selected markers. Their resources are those of [`markers`].
    markers: BTreeMap<Key, Marker>,
    selection: SelectedObjects,
}

struct SentVersion {
    name: pb::ObjectName,
    revision: Revision,
}

/// An assignment update whose objects are not serialized yet. `AssignmentTracker::next_part` turns it into
/// messages.
pub struct PendingUpdate {
    /// The assignment message without its objects and removals.
    header: pb::Assignment,
    removed: VecDeque<pb::ObjectName>,
    objects: VecDeque<(Key, Payload)>,
    node: (String, Option<Arc<Record>>),
}

impl PendingUpdate {
    /// Returns the keys of the API objects that the update delivers, without Services, which every node may read.
    pub fn audited_keys(&self) -> impl Iterator<Item = Key> {
        self.objects.iter().filter_map(|(key, _)| {
            if key.resource == VOLUME_SECRETS {
                return Some(SECRETS.key(&key.namespace, &key.name));
            }
            let is_served = objects::ServedKindSet::builtin().by_resource(&key.group, &key.resource).is_some();
            (is_served && key.resource != SERVICES.name).then(|| key.clone())
        })
    }

    /// Replaces the objects that the node has kept by their fingerprints.
    fn omit_cached(&mut self, cached: &BTreeSet<u64>) {
        self.objects.retain(|(key, payload)| {
            // What is sent for a marker or a claim does not follow from its revision alone.
            let Payload::Stored(record) = payload else { return true };
            let fingerprint = rpc::resume::fingerprint(self.header.epoch, &payload.name(key), record.revision);
            let is_cached = key.resource != CLAIMS.name && cached.contains(&fingerprint);
            if is_cached {
                self.header.unchanged.push(fingerprint);
            }
            !is_cached
        });
    }
}

enum Payload {
    Stored(Arc<Record>),
    Marker(Marker),
}

/// A decision of the masters that is sent like an object.
#[derive(Clone)]
struct Marker {
    uid: String,
    /// The marker is sent again when this changes.
    revision: Revision,
    reason: String,
}

impl Payload {
    fn uid(&self) -> &str {
        match self {
            Self::Stored(record) => &record.header.uid,
            Self::Marker(marker) => &marker.uid,
        }
    }

    fn revision(&self) -> Revision {
        match self {
            Self::Stored(record) => record.revision,
            Self::Marker(marker) => marker.revision,
        }
    }

    fn name(&self, key: &Key) -> pb::ObjectName {
        // Mirror pods are only for display, and the kubelet must not run them.
        let is_mirror = matches!(self, Self::Stored(record) if PodHeader::new(record).is_mirror());
        pb::ObjectName {
            resource: if is_mirror { "mirrorpods".to_owned() } else { key.resource.clone() },
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: self.uid().to_owned(),
        }
    }
}

impl Default for AssignmentTracker {
    fn default() -> Self {
        Self::new(None)
    }
}

impl AssignmentTracker {
    /// Creates a tracker to which nothing has been sent. `encryptor` decrypts Secrets.
    pub fn new(encryptor: Option<Arc<dyn SecretEncryptor>>) -> Self {
        Self {
            namespaces: BTreeMap::new(),
            services: BTreeMap::new(),
            rate: KeyedRateLimiter::new(NAMESPACE_RATE),
            deferred_until: None,
            volumes: volumes::CsiVolumeCache::default(),
            kept_folders: KeptFolders::default(),
            pod_count: 0,
            pod_cidrs: Default::default(),
            encryptor,
            reported_labels: StringMap::default(),
            cached: BTreeSet::new(),
            holds: Arc::default(),
        }
    }

    /// Resets the tracker and returns the complete assignment of `node` in the given state.
    pub fn full(&mut self, state: &State, node: &str, epoch: u64) -> PendingUpdate {
        let cached = std::mem::take(&mut self.cached);
        let reported_labels = std::mem::take(&mut self.reported_labels);
        *self = Self { reported_labels, holds: self.holds.clone(), ..Self::new(self.encryptor.take()) };
        let mut update = self.diff(state, node, epoch);
        update.header.full = true;
        if !cached.is_empty() {
            update.omit_cached(&cached);
        }

        // The full assignment does not count against any namespace's rate.
        self.rate = KeyedRateLimiter::new(NAMESPACE_RATE);
        update
    }

    /// Returns the changes to the node's assignment since the last call, or `None` if there are none.
    pub fn changes(&mut self, state: &State, node: &str, epoch: u64) -> Option<PendingUpdate> {
        let cidrs = self.pod_cidrs.clone();
        let update = self.diff(state, node, epoch);
        (!update.objects.is_empty() || !update.removed.is_empty() || self.pod_cidrs != cidrs).then_some(update)
    }

    /// Returns the keys that the selected pods refer to, whether the objects exist or not.
    pub fn referenced(&self) -> BTreeSet<&Key> {
        let selections = self.namespaces.values().map(|namespace| &namespace.selection);
        selections.flat_map(|selection| selection.referenced.iter().chain(&selection.watched)).collect()
    }

    /// Returns the unfinished pods that are not sent to the node because they exceed a limit.
    pub fn withheld_pods(&self) -> impl Iterator<Item = &Key> {
        self.namespaces.values().flat_map(|namespace| &namespace.selection.withheld_pods)
    }

    /// Returns whether a pod, or an object of an unfinished pod, is withheld because it exceeds a limit.
    pub fn withholds_anything(&self) -> bool {
        self.withheld_pods().next().is_some()
            || self.namespaces.values().any(|namespace| !namespace.selection.over_budget.is_empty())
    }

    /// Returns whether the node has a pod for which [`Self::recheck_overlap`] is needed.
    pub fn tracks_overlap(&self) -> bool {
        self.namespaces.values().any(|namespace| !namespace.overlap.is_empty())
    }

    /// Checks again which pods may overlap. Returns whether [`Self::changes`] has something to send about that.
    pub fn recheck_overlap(&mut self, state: &State) -> bool {
        let mut has_changed = false;
        for (name, namespace) in &mut self.namespaces {
            has_changed |= namespace.overlap.recheck(state, name);
        }
        has_changed
    }

    /// Returns when to call [`Self::changes`] again because the last call skipped a namespace.
    pub fn deferred_until(&self) -> Option<Instant> {
        self.deferred_until
    }

    /// Returns the number of pods that are bound to the node.
    pub fn pod_count(&self) -> usize {
        self.pod_count
    }

    fn diff(&mut self, state: &State, node: &str, epoch: u64) -> PendingUpdate {
        self.pod_cidrs = pod_cidrs(state, node);
        let revision = state.revision();
        let [pod_cidr, secondary_pod_cidr] = self.pod_cidrs.clone();
        let mut update = PendingUpdate {
            header: pb::Assignment { epoch, revision, pod_cidr, secondary_pod_cidr, ..Default::default() },
            removed: VecDeque::new(),
            objects: VecDeque::new(),
            node: (node.to_owned(), state.get(&Key::node(node)).cloned()),
        };
        let mut pods = BTreeMap::<&str, Vec<&Key>>::new();
        state.on_node(node).for_each(|pod| pods.entry(&pod.namespace).or_default().push(pod));
        self.pod_count = pods.values().map(Vec::len).sum();
        let mut copies = BTreeMap::<&str, Vec<(&Key, &Record)>>::new();
        for (key, copy) in control::images::copies_on(state, node) {
            copies.entry(control::images::namespace_of(copy)).or_default().push((key, &**copy));
        }
        for namespace in pods.keys().chain(copies.keys()) {
            self.namespaces.entry((*namespace).to_owned()).or_default();
        }
        let mut cluster = self.namespaces.remove("").unwrap_or_default();
        self.deferred_until = None;
        for (name, namespace) in &mut self.namespaces {
            if let Some(until) = self.rate.blocked_until(name) {
                self.deferred_until = Some(self.deferred_until.map_or(until, |earlier| earlier.min(until)));
                continue;
            }
            namespace.selection = match pods.get(name.as_str()) {
                Some(pods) => budget::select(state, pods, &mut namespace.cache),
                None => SelectedObjects::default(),
            };
            namespace.select_markers(state, name, &self.holds);
            let own_copies = copies.remove(name.as_str()).unwrap_or_default();
            images::select(state, name, &own_copies, &mut namespace.selection);
            let mut bytes = namespace.compare(state, name, &mut update, |_, _| true);

            if pods.contains_key(name.as_str()) {
                let (compared_at, services) = self.services.entry(name.clone()).or_default();
                if *compared_at == 0 || have_services_changed(state, name, *compared_at) {
                    bytes += services.compare_services(state, name, &mut update);
                }
                *compared_at = revision;
            } else if let Some((_, services)) = self.services.remove(name) {
                update.removed.extend(services.sent.into_values().map(|sent| sent.name));
            }
            self.rate.charge(name.clone(), bytes + namespace.selection.lookups * LOOKUP_COST_BYTES);
        }
        self.namespaces.retain(|name, namespace| pods.contains_key(name.as_str()) || !namespace.sent.is_empty());

        let mut selection = SelectedObjects::default();
        let mut claims = Vec::new();
        for key in self.namespaces.values().flat_map(|namespace| &namespace.selection.referenced) {
            if key.resource == CLAIMS.name {
                claims.push(key);
            } else if key.namespace.is_empty() {
                selection.referenced.insert(key.clone());
            }
        }
        self.volumes.select(state, node, &claims, &mut selection);
        selection.objects.extend(storage::to_reclaim(state, node).into_iter().map(|(key, _)| key.clone()));
        self.kept_folders.select(state, node, &mut selection);
        let erased = self.kept_folders.erased().map(|(name, deleted_at)| {
            let marker = Marker { uid: deleted_at.to_string(), revision: 1, reason: String::new() };
            (Key::new("", markers::ERASED_VOLUME, "", name), marker)
        });
        cluster.markers = erased.collect();
        // Pods of every namespace get environment variables for the `kubernetes` Service.
        selection.objects.extend((!self.namespaces.is_empty()).then(api_service));
        cluster.selection = selection;
        // A tenant may own the Secret of a volume, so those of each namespace have a rate of their own.
        cluster.compare(state, "", &mut update, |key, record| {
            if key.resource != VOLUME_SECRETS {
                return true;
            }
            let bucket = format!("{VOLUME_SECRETS}/{}", key.namespace);
            if let Some(until) = self.rate.blocked_until(&bucket) {
                self.deferred_until = Some(self.deferred_until.map_or(until, |earlier| earlier.min(until)));
                return false;
            }
            self.rate.charge(bucket, record.body.len());
            true
        });
        self.namespaces.insert(String::new(), cluster);
        update
    }

    /// Takes the next message out of `update`. The message ends with the object that brings it to `part_bytes`.
    pub fn next_part(&mut self, update: &mut PendingUpdate, part_bytes: usize) -> pb::Assignment {
        let unchanged = std::mem::take(&mut update.header.unchanged);
        let mut part = pb::Assignment { unchanged, ..update.header.clone() };
        let mut bytes = 0;
        while bytes < part_bytes {
            if let Some(name) = update.removed.pop_front() {
                bytes += name.encoded_len();
                part.removed.push(name);
                continue;
            }
            let Some((key, content)) = update.objects.pop_front() else { break };
            match self.serialize(&key, &content, &update.node) {
                Ok(object) => {
                    bytes += object.encoded_len();
                    part.objects.push(object);
                }
                // The pods that need the Secret wait until this or another master can decrypt it.
                Err(reason) => {
                    tracing::error!(%key, %reason, "failed to decrypt a Secret for a node");
                    let namespace = if key.resource == VOLUME_SECRETS { "" } else { key.namespace.as_str() };
                    let sent = self.namespaces.get_mut(namespace).and_then(|all| all.sent.get_mut(&key));
                    // The next comparison tries again.
                    sent.into_iter().for_each(|sent| sent.revision = 0);
                }
            }
        }
        part.is_partial = !update.removed.is_empty() || !update.objects.is_empty();
        part
    }

    fn serialize(
        &self,
        key: &Key,
        content: &Payload,
        (node_name, node): &(String, Option<Arc<Record>>),
    ) -> Result<pb::AssignedObject, EncryptionError> {
        let object =
            pb::AssignedObject { name: Some(content.name(key)), revision: content.revision(), ..Default::default() };
        let (record, json) = match content {
            Payload::Marker(marker) => {
                return Ok(pb::AssignedObject { json: json!(marker.reason).to_string().into(), ..object });
            }
            Payload::Stored(claim) if key.resource == CLAIMS.name => {
                (claim, volumes::claim_for_node(key, claim).to_string().into_bytes())
            }
            Payload::Stored(stored) if key.resource == WORKLOAD_IMAGES.name => {
                // A damaged record asks for nothing, until the leader has replaced it.
                let images = ImageRecord::parse(stored).unwrap_or_default();
                (stored, json!(images.for_node(node_name)).to_string().into_bytes())
            }
            Payload::Stored(record) => {
                let decrypted = encryption::decrypt_record(record, self.encryptor.as_deref())?;
                let _scope = quarantine::suspect(record).enter();
                (record, private::json(&decrypted))
            }
        };
        let _scope = quarantine::suspect(record).enter();
        let needs_fit = key.resource == "pods" && !quarantine::contains(record);
        let check = |node| super::catch_panic(key, || node_fit::check(record, node_name, node, &self.reported_labels));
        Ok(pb::AssignedObject {
            node_fit: node.as_deref().filter(|node| needs_fit && !quarantine::contains(node)).and_then(check).flatten(),
            json: json.into(),
            ..object
        })
    }
}

impl SentObjects {
    /// Selects the markers of the selected pods and of their namespace.
    fn select_markers(&mut self, state: &State, namespace: &str, holds: &WriterHolds) {
        let pods = &self.selection.objects;
        self.overlap.select(state, pods);
        self.markers.clear();
        let mut add = |resource: &str, name: &str, marker: Marker| {
            self.markers.insert(Key::new("", resource, namespace, name), marker);
        };

        // The marker of a pod does not change when the pod does.
        for (key, reason) in &self.selection.over_budget {
            let Some(pod) = state.get(key) else { continue };
            let marker = Marker { uid: pod.header.uid.clone(), revision: pod.created, reason: reason.to_string() };
            add(markers::OVER_BUDGET, &key.name, marker);
        }
        for (key, uid) in self.overlap.overlapping() {
            add(markers::OVERLAP, &key.name, Marker { uid: uid.to_owned(), revision: 1, reason: String::new() });
        }
        if !pods.is_empty()
            && let Some(reason) = holds.reason(namespace)
        {
            add(markers::WRITER_HOLD, namespace, Marker { uid: String::new(), revision: holds.revision, reason });
        }
    }

    /// Like [`Self::compare`], for the Services of a namespace.
    fn compare_services(&mut self, state: &State, namespace: &str, update: &mut PendingUpdate) -> usize {
        self.selection = budget::select_services(state, namespace);
        self.selection.objects.remove(&api_service());
        let bytes = self.compare(state, namespace, update, |_, _| true);
        bytes + std::mem::take(&mut self.selection).lookups * LOOKUP_COST_BYTES
    }

    /// Adds to `update` how the selected objects differ from those that were sent. Returns the cost in bytes.
    ///
    /// A new or changed object for which `admit` returns false is left to a later comparison.
    fn compare(
        &mut self,
        state: &State,
        namespace: &str,
        update: &mut PendingUpdate,
        mut admit: impl FnMut(&Key, &Record) -> bool,
    ) -> usize {
        let SelectedObjects { objects, referenced, volume_secrets, refresh_bytes, .. } = &self.selection;
        let stored = |key: &Key| state.get(key).cloned().map(Payload::Stored);
        let keys = objects.iter().chain(referenced.iter().filter(|key| key.namespace == namespace));
        let mut desired = BTreeMap::from_iter(keys.filter_map(|key| Some((key, stored(key)?))));
        desired.extend(self.markers.iter().map(|(key, marker)| (key, Payload::Marker(marker.clone()))));
        let aliases = volume_secrets.iter().map(|secret| Key::new("", VOLUME_SECRETS, &secret.namespace, &secret.name));
        let aliases = Vec::from_iter(aliases);
        for (alias, secret) in aliases.iter().zip(volume_secrets) {
            desired.extend(stored(secret).map(|secret| (alias, secret)));
        }
        let images = &self.selection.images;
        let namespaced = Vec::from_iter(images.iter().map(|key| Key::new("", &key.resource, namespace, &key.name)));
        for (alias, key) in namespaced.iter().zip(images) {
            desired.extend(stored(key).map(|images| (alias, images)));
        }

        let mut bytes = 0;
        let mut configuration_changed = false;
        let mut pods_changed = false;
        self.sent.retain(|key, sent| {
            // A different UID means a different object with the same name.
            let stays = desired.get(key).is_some_and(|payload| payload.uid() == sent.name.uid);
            if !stays {
                update.removed.push_back(sent.name.clone());
                configuration_changed |= budget::is_config_map_or_secret(key);
                pods_changed |= key.resource == "pods";
            }
            stays
        });
        for (key, payload) in desired {
            let revision = payload.revision();
            if self.sent.get(key).is_some_and(|sent| sent.revision == revision) {
                continue;
            }
            if let Payload::Stored(record) = &payload {
                if !admit(key, record) {
                    continue;
                }
                bytes += record.body.len();
            }
            let sent = SentVersion { name: payload.name(key), revision };
            pods_changed |= self.sent.insert(key.clone(), sent).is_none() && key.resource == "pods";
            configuration_changed |= budget::is_config_map_or_secret(key);
            update.objects.push_back((key.clone(), payload));
        }
        // Objects that come and go with their pods are part of ordinary starts and stops.
        if configuration_changed && !pods_changed {
            bytes += (*refresh_bytes).clamp(REFRESH_COST_BYTES.0, REFRESH_COST_BYTES.1);
        }
        bytes
    }
}

fn api_service() -> Key {
    SERVICES.key("default", "kubernetes")
}

/// Returns false if no Service of the namespace has changed after the revision `since`.
fn have_services_changed(state: &State, namespace: &str, since: Revision) -> bool {
    let events = state.events_on(WatchTopic::namespace(SERVICES, namespace), since);
    !events.is_ok_and(|mut events| events.next().is_none())
}

/// Returns the node's primary and secondary pod CIDR. Each is empty until the leader has allocated it.
pub fn pod_cidrs(state: &State, node: &str) -> [String; 2] {
    let header = state.get(&Key::node(node)).map(|record| NodeHeader::new(record));
    header.map(|node| [node.pod_cidr(), node.secondary_pod_cidr()]).unwrap_or_default().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::ServedKindSet;
    use serde_json::{Value, json};
    use state::resource::PODS;
    use state::{Command, RaftEntryId, StoreTransactionOp};

    fn put(state: &mut State, resource: &str, object: Value) {
        let group = if resource == "runtimeclasses" { "node.k8s.io" } else { "" };
        let kind = ServedKindSet::builtin().by_resource(group, resource).unwrap();
        let put = control::object::record::put(kind, &object).unwrap();
        let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
        let applied = state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &command);
        assert_eq!(applied.outcome.rejection, None);
    }

    fn delete(state: &mut State, resource: &str, name: &str) {
        let ops = vec![StoreTransactionOp::delete(Key::new("", resource, "default", name))];
        state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &Command { ops, ..Command::default() });
    }

    fn pod(name: &str, uid: &str, node: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "default", "uid": uid}, "spec": {
            "nodeName": node,
            "containers": [{"name": "c", "envFrom": [{"configMapRef": {"name": "settings"}}]}],
            "imagePullSecrets": [{"name": "key"}],
        }})
    }

    fn base() -> State {
        let mut state = State::default();
        put(&mut state, "namespaces", json!({"metadata": {"name": "default", "uid": "ns"}}));
        put(
            &mut state,
            "nodes",
            json!({"metadata": {"name": "n1", "uid": "n1"}, "spec": {"podCIDR": "10.244.1.0/24"}}),
        );
        put(&mut state, "nodes", json!({"metadata": {"name": "n2", "uid": "n2"}}));
        state
    }

    fn full(assigned: &mut AssignmentTracker, state: &State, node: &str, epoch: u64) -> pb::Assignment {
        let mut update = assigned.full(state, node, epoch);
        assigned.next_part(&mut update, usize::MAX)
    }

    fn changed(assigned: &mut AssignmentTracker, state: &State) -> Option<pb::Assignment> {
        let mut update = assigned.changes(state, "n1", 3)?;
        Some(assigned.next_part(&mut update, usize::MAX))
    }

    fn names(assignment: &pb::Assignment) -> (Vec<String>, Vec<String>) {
        let text = |name: &pb::ObjectName| format!("{}/{}", name.resource, name.name);
        (
            assignment.objects.iter().filter_map(|object| object.name.as_ref()).map(text).collect(),
            assignment.removed.iter().map(text).collect(),
        )
    }

    #[test]
    fn a_node_gets_its_pods_with_what_they_refer_to_and_then_only_changes() {
        let mut state = base();
        put(
            &mut state,
            "configmaps",
            json!({"metadata": {"name": "settings", "namespace": "default", "uid": "cm"}, "data": {"a": "1"}}),
        );
        put(&mut state, "configmaps", json!({"metadata": {"name": "other", "namespace": "default", "uid": "cm2"}}));
        put(&mut state, "pods", pod("a", "a", "n1"));
        put(&mut state, "pods", pod("b", "b", "n2"));
        let mut assigned = AssignmentTracker::default();
        let full = full(&mut assigned, &state, "n1", 3);
        assert_eq!(names(&full), (vec!["configmaps/settings".into(), "pods/a".into()], vec![]));
        assert_eq!(
            (full.full, full.epoch, full.revision, full.pod_cidr.as_str()),
            (true, 3, state.revision(), "10.244.1.0/24")
        );
        assert_eq!(changed(&mut assigned, &state), None);

        // Create a referenced Secret later, and change a ConfigMap.
        put(&mut state, "secrets", json!({"metadata": {"name": "key", "namespace": "default", "uid": "s"}}));
        put(
            &mut state,
            "configmaps",
            json!({"metadata": {"name": "settings", "namespace": "default", "uid": "cm"}, "data": {"a": "2"}}),
        );
        let changes = changed(&mut assigned, &state).unwrap();
        assert_eq!(names(&changes), (vec!["configmaps/settings".into(), "secrets/key".into()], vec![]));
        assert!(!changes.full);

        // Deleting the pod also removes the objects that only it referred to.
        let delete = Command { ops: vec![StoreTransactionOp::delete(PODS.key("default", "a"))], ..Command::default() };
        state.apply(RaftEntryId { term: 1, index: 99 }, &delete);
        let changes = changed(&mut assigned, &state).unwrap();
        assert_eq!(
            names(&changes),
            (vec![], vec!["configmaps/settings".into(), "pods/a".into(), "secrets/key".into()])
        );
    }

    #[test]
    fn a_pending_pod_is_checked_against_the_labels_and_taints_of_its_node() {
        let mut state = base();
        let taint = |key: &str, effect: &str| json!({"key": key, "effect": effect});
        let taints = [
            taint("dedicated", "NoExecute"),
            taint("cordoned", "NoSchedule"),
            taint("node.kubernetes.io/unreachable", "NoExecute"),
        ];
        let metadata = json!({"name": "n3", "uid": "n3", "labels": {"disk": "ssd"}});
        put(&mut state, "nodes", json!({"metadata": metadata, "spec": {"taints": taints}}));
        let cases = [
            ("a", json!({"disk": "ssd"}), "dedicated", "Pending", Some("")),
            ("b", json!({"disk": "hdd"}), "dedicated", "Pending", Some("NodeAffinity")),
            ("c", json!({"disk": "ssd", "kubernetes.io/arch": "arm64"}), "dedicated", "Pending", Some("")),
            ("d", json!({}), "other", "Pending", Some("TaintToleration")),
            ("e", json!({"disk": "hdd"}), "other", "Running", None),
        ];
        for (name, selector, tolerated, phase, _) in &cases {
            let mut pod = pod(name, name, "n3");
            pod["spec"]["nodeSelector"] = selector.clone();
            pod["spec"]["tolerations"] = json!([{"key": tolerated, "operator": "Exists"}]);
            pod["status"] = json!({"phase": phase});
            put(&mut state, "pods", pod);
        }
        let hello = json!({"metadata": {"labels": {"kubernetes.io/arch": "arm64"}}}).to_string();
        let mut assigned = AssignmentTracker {
            reported_labels: node_fit::reported_labels("n3", hello.as_bytes()),
            ..AssignmentTracker::default()
        };
        let full = full(&mut assigned, &state, "n3", 1);
        let reasons = full.objects.iter().map(|object| object.node_fit.as_ref().map(|fit| fit.reason.as_str()));
        assert_eq!(Vec::from_iter(reasons), cases.map(|case| case.4));
    }

    #[test]
    fn a_resumed_assignment_lists_every_object_and_carries_only_the_changed_ones() {
        let mut state = base();
        for name in ["changed", "deleted", "kept", "replaced"] {
            put(&mut state, "pods", pod(name, name, "n1"));
        }
        let fingerprint =
            |object: &pb::AssignedObject| rpc::resume::fingerprint(1, object.name.as_ref().unwrap(), object.revision);
        let before = full(&mut AssignmentTracker::default(), &state, "n1", 1);
        let cached = BTreeSet::from_iter(before.objects.iter().map(fingerprint));

        let mut running = pod("changed", "changed", "n1");
        running["status"] = json!({"phase": "Running"});
        put(&mut state, "pods", running);
        delete(&mut state, "pods", "deleted");
        delete(&mut state, "pods", "replaced");
        put(&mut state, "pods", pod("replaced", "other", "n1"));
        put(&mut state, "pods", pod("new", "new", "n1"));

        let mut restored = AssignmentTracker { cached: cached.clone(), ..AssignmentTracker::default() };
        let complete = full(&mut AssignmentTracker::default(), &state, "n1", 2);
        assert_eq!(full(&mut restored, &state, "n1", 2), complete, "nothing of another epoch is reused");

        let mut tracker = AssignmentTracker { cached, ..AssignmentTracker::default() };
        let resumed = full(&mut tracker, &state, "n1", 1);
        assert!(resumed.full);
        assert_eq!(names(&resumed).0, ["pods/changed", "pods/new", "pods/replaced"]);
        assert_eq!(resumed.unchanged, [fingerprint(&before.objects[2])]);
        assert_eq!(changed(&mut tracker, &state), None);

        delete(&mut state, "pods", "kept");
        assert_eq!(names(&changed(&mut tracker, &state).unwrap()).1, ["pods/kept"]);
    }

    #[test]
    fn services_are_compared_only_after_a_change_and_leave_with_the_last_pod() {
        let service = |name: &str| json!({"metadata": {"name": name, "namespace": "default", "uid": name}});
        let mut state = base();
        put(&mut state, "services", service("old"));
        put(&mut state, "pods", pod("a", "a", "n1"));
        let mut tracker = AssignmentTracker::default();
        let first = full(&mut tracker, &state, "n1", 3);
        assert_eq!(names(&first).0, ["pods/a", "services/old"]);

        put(&mut state, "pods", pod("b", "b", "n1"));
        assert!(!have_services_changed(&state, "default", first.revision));
        assert_eq!(names(&changed(&mut tracker, &state).unwrap()), (vec!["pods/b".into()], vec![]));

        put(&mut state, "services", service("new"));
        delete(&mut state, "services", "old");
        let changes = changed(&mut tracker, &state).unwrap();
        assert_eq!(names(&changes), (vec!["services/new".into()], vec!["services/old".into()]));

        delete(&mut state, "pods", "a");
        delete(&mut state, "pods", "b");
        assert_eq!(names(&changed(&mut tracker, &state).unwrap()).1, ["pods/a", "pods/b", "services/new"]);
        put(&mut state, "pods", pod("c", "c", "n1"));
        assert_eq!(names(&changed(&mut tracker, &state).unwrap()).0, ["pods/c", "services/new"]);
    }

    #[test]
    fn a_node_has_the_pull_secret_only_until_it_holds_the_copy() {
        use objects::workload_images::{CopyState, RunningImage, WorkloadImages};

        let mut state = base();
        for (name, kind) in [("login", "kubernetes.io/dockerconfigjson"), ("password", "Opaque")] {
            let metadata = json!({"name": name, "namespace": "default", "uid": name});
            put(&mut state, "secrets", json!({"metadata": metadata, "type": kind}));
        }
        let store = |state: &mut State, copy: CopyState| {
            let images = ImageRecord {
                namespace: "default".into(),
                images: vec![RunningImage::default()],
                pull_secrets: vec!["login".into(), "password".into()],
                spare: Some(control::images::SpareCopy { node: "n1".into(), state: copy, since_ms: 0 }),
                ..ImageRecord::default()
            };
            let services = control::Services::default();
            let cx = services.context(state, jiff::Timestamp::UNIX_EPOCH, 1, Arc::default());
            let command =
                control::admission::admit_now(images.store(state, "web").unwrap(), state, &cx, &services).unwrap();
            let index = state.revision() + 1;
            let applied = state.apply(RaftEntryId { term: 1, index }, &command);
            assert!(applied.events.iter().any(|event| event.key == control::images::signal_key("n1")));
        };

        store(&mut state, CopyState::Wanted);
        let mut tracker = AssignmentTracker::default();
        assert_eq!(names(&full(&mut tracker, &state, "n1", 3)).0, ["secrets/login", "workloadimages/web"]);
        store(&mut state, CopyState::Held);
        assert_eq!(names(&changed(&mut tracker, &state).unwrap()).1, ["secrets/login"]);

        // Only a pod of the workload's own namespace brings the record to its node.
        put(&mut state, "namespaces", json!({"metadata": {"name": "other", "uid": "other"}}));
        for namespace in ["default", "other"] {
            let mut pod = pod("a", &format!("pod-{namespace}"), "n2");
            pod["metadata"]["namespace"] = namespace.into();
            pod["metadata"]["ownerReferences"] = json!([{
                "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "web", "controller": true,
            }]);
            put(&mut state, "pods", pod);
        }
        let other = full(&mut AssignmentTracker::default(), &state, "n2", 3);
        assert_eq!(names(&other).0, ["pods/a", "workloadimages/web", "pods/a"]);
        assert_eq!(serde_json::from_slice::<WorkloadImages>(&other.objects[1].json).unwrap().spare, None);
    }

    #[test]
    fn a_runtime_class_comes_with_its_pods() {
        let mut state = base();
        put(&mut state, "runtimeclasses", json!({"metadata": {"name": "sealed", "uid": "rc"}, "handler": "runsc"}));
        let mut sealed = pod("a", "a", "n1");
        sealed["spec"]["runtimeClassName"] = "sealed".into();
        put(&mut state, "pods", sealed);
        let full = full(&mut AssignmentTracker::default(), &state, "n1", 1);
        assert_eq!(names(&full).0, ["pods/a", "runtimeclasses/sealed"]);
    }

    #[test]
    fn a_pod_replaced_under_its_name_is_removed_and_sent() {
        let mut state = base();
        put(&mut state, "pods", pod("a", "old", "n1"));
        let mut assigned = AssignmentTracker::default();
        assigned.full(&state, "n1", 1);
        let key = PODS.key("default", "a");
        state.apply(
            RaftEntryId { term: 1, index: 98 },
            &Command { ops: vec![StoreTransactionOp::delete(key)], ..Command::default() },
        );
        put(&mut state, "pods", pod("a", "new", "n1"));
        let changes = changed(&mut assigned, &state).unwrap();
        assert_eq!(changes.removed[0].uid, "old");
        assert_eq!(changes.objects[0].name.as_ref().unwrap().uid, "new");
    }

    #[test]
    fn a_connected_node_learns_of_its_second_pod_cidr() {
        let mut state = base();
        let mut assigned = AssignmentTracker::default();
        assert_eq!(full(&mut assigned, &state, "n1", 3).secondary_pod_cidr, "");

        let spec = json!({"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24", "fd00::/64"]});
        put(&mut state, "nodes", json!({"metadata": {"name": "n1", "uid": "n1"}, "spec": spec}));
        assert_eq!(changed(&mut assigned, &state).expect("an update").secondary_pod_cidr, "fd00::/64");
    }
}
