//! What the masters remember about the images of a workload: their digests, the node with a spare copy, and the moves
//! of pods that could not pull. `scheduler::images` decides; sessions pass the result on to the nodes.
//!
//! These are internal records, so no API client can read or forge them, and users' objects do not change.
//!
//! **Invariant:** a record applies only to pods of its workload's namespace, whatever owner another pod names.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};
use objects::typed::{items, text};
use objects::workload_images::{CopyState, RunningImage, WorkloadImages};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use state::{Key, Precondition, PutObjectOp, Record, RecordHeader, Resource, State};

use crate::WriteBatch;
use crate::object::{json, query, record, write};

/// The API group of the records.
pub(crate) const GROUP: &str = "hactl.io";
/// The resource of the records that [`key`] names.
pub const WORKLOAD_IMAGES: Resource<'static> = Resource::new(GROUP, objects::workload_images::RESOURCE);
/// The resource of the records that [`signal_key`] names.
pub(crate) const SIGNALS: Resource<'static> = Resource::new(GROUP, "sparesignals");
/// The label with the node of the spare copy.
const SPARE_LABEL: &str = "spare";
/// The header field with the workload's namespace.
const NAMESPACE_FIELD: &str = "workload-namespace";
/// The start of the references of the images that are built into hactl.
const BUILTIN_PREFIX: &str = "hactl.local/";

/// The stored record of one controller of pods. Fields are only ever added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageRecord {
    /// The namespace of the workload.
    pub namespace: String,
    /// The images of the newest pod that has run.
    pub images: Vec<RunningImage>,
    /// That pod's [`objects::workload_images::TEMPLATE_LABEL`].
    pub template: Option<String>,
    /// The names of that pod's `imagePullSecrets`.
    pub pull_secrets: Vec<String>,
    /// The UIDs of those that exist. A Secret that is created again must prove its right to the copy again.
    pub secret_uids: Vec<String>,
    /// A node on which the workload has run.
    pub origin: String,
    /// The spare copy of `images`.
    pub spare: Option<SpareCopy>,
    /// The nodes that were asked for a copy before, and have failed.
    pub declined: Vec<String>,
    /// The moves of pods that could not pull which have not led to a running pod, oldest first.
    pub moves: Vec<PodMove>,
}

/// The request to a node to keep a workload's images.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SpareCopy {
    /// The name of the node.
    pub node: String,
    /// What the node has last reported.
    pub state: CopyState,
    /// When the node was chosen, in Unix milliseconds.
    pub since_ms: i64,
}

/// The deletion of a pod that could not pull, in favour of a node that has its images.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodMove {
    /// The node for the replacement.
    pub to: String,
    /// The store's revision at the decision. The replacement is created after it.
    pub revision: u64,
    /// The time of the decision, in Unix milliseconds.
    pub at_ms: i64,
}

/// Returns the key of the record of the controller with this UID.
pub fn key(uid: &str) -> Key {
    WORKLOAD_IMAGES.key("", uid)
}

/// Returns the key of a record that changes whenever one of a node's spare copies does. The node's session watches it,
/// so that a change wakes no other session.
pub fn signal_key(node: &str) -> Key {
    SIGNALS.key("", node)
}

/// Returns the namespace of a stored record's workload.
pub fn namespace_of(stored: &Record) -> &str {
    stored.header.fields.get(NAMESPACE_FIELD).unwrap_or("")
}

/// Returns the stored records whose spare copy belongs on a node.
pub fn copies_on<'a>(state: &'a State, node: &str) -> Vec<(&'a Key, &'a Arc<Record>)> {
    state.list_by_labels(WORKLOAD_IMAGES, "", &[(SPARE_LABEL, node)])
}

/// Returns the stored record of the workload of a pod in `namespace`.
pub fn find<'a>(state: &'a State, namespace: &str, pod: &Record) -> Option<(Key, &'a Arc<Record>)> {
    let key = key(query::controller_of(pod)?);
    let stored = state.get(&key).filter(|stored| namespace_of(stored) == namespace)?;
    Some((key, stored))
}

/// Returns the write for a node's report about the spare copy of the controller `uid`, whose record it has seen at
/// `revision`. Returns `None` if the report is outdated, is nothing new, or concerns another node's copy.
pub fn report(state: &State, node: &str, (uid, revision): (&str, u64), is_held: bool) -> Option<WriteBatch> {
    let stored = state.get(&key(uid)).filter(|stored| stored.revision == revision)?;
    let mut images = ImageRecord::parse(stored)?;
    let spare = images.spare.as_mut().filter(|spare| spare.node == node)?;
    spare.state = if is_held { CopyState::Held } else { CopyState::Failed };
    images.store(state, uid)
}

/// Iterates over a pod's containers, init containers first, except those whose images are never pulled.
pub(crate) fn pulling_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let all = pod.spec.iter().flat_map(|spec| items(&spec.init_containers).iter().chain(&spec.containers));
    all.filter(|one| text(&one.image_pull_policy) != "Never" && !text(&one.image).starts_with(BUILTIN_PREFIX))
}

/// Hashes an image name, ignoring the default registry and the default tag.
pub(crate) fn image_id(name: &str) -> u32 {
    json::fnv32(
        name.trim_start_matches("docker.io/").trim_start_matches("library/").trim_end_matches(":latest").as_bytes(),
    )
}

impl ImageRecord {
    /// Parses a stored record. Returns `None` for a damaged one, which the leader replaces.
    pub fn parse(stored: &Record) -> Option<Self> {
        #[derive(Deserialize)]
        struct Body {
            spec: ImageRecord,
        }
        record::typed::<Body>(stored).map(|body| body.spec)
    }

    /// Returns the record of the workload of a pod in `namespace`.
    pub(crate) fn of_pod(state: &State, namespace: &str, pod: &Record) -> Option<Self> {
        let (_, stored) = find(state, namespace, pod)?;
        Self::parse(stored)
    }

    /// Returns the node that has reported a complete spare copy.
    pub fn holder(&self) -> Option<&str> {
        self.spare.as_ref().filter(|spare| spare.state == CopyState::Held).map(|spare| spare.node.as_str())
    }

    /// Returns the digest that the workload runs for an image reference.
    pub(crate) fn digest(&self, name: &str) -> Option<&str> {
        self.images.iter().find(|image| image.name == name).map(|image| image.digest.as_str())
    }

    /// Returns the [`image_id`]s under which a Node lists an image that a container can use without a registry.
    pub(crate) fn usable_ids(&self, container: &Container) -> Vec<u32> {
        let name = text(&container.image);
        let (tagged, digest) = match name.split_once('@') {
            Some((tagged, digest)) => (tagged, Some(digest)),
            None => (name, self.digest(name)),
        };
        // A colon before a slash belongs to the port.
        let repository = tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(tagged, |(name, _)| name);

        let mut ids = Vec::from_iter(digest.map(|digest| image_id(&format!("{repository}@{digest}"))));
        if text(&container.image_pull_policy) != "Always" {
            ids.push(image_id(name));
        }
        ids
    }

    /// Returns what a node is told.
    pub fn for_node(self, node: &str) -> WorkloadImages {
        let spare = self.spare.filter(|spare| spare.node == node).map(|spare| spare.state);
        WorkloadImages { images: self.images, template: self.template, pull_secrets: self.pull_secrets, spare }
    }

    /// Returns the write that makes this the record of the controller `uid`, or `None` if it is that already. A record
    /// without images and moves is removed.
    pub fn store(&self, state: &State, uid: &str) -> Option<WriteBatch> {
        let key = key(uid);
        let current = state.get(&key);
        let new_node = self.spare.as_ref().map(|spare| spare.node.as_str());
        let mut batch = if self.images.is_empty() && self.moves.is_empty() {
            write::remove_key(key.clone()).if_unchanged(&key, current?)
        } else {
            let mut put = encode(key.clone(), &json!(self));
            put.header.fields.insert(NAMESPACE_FIELD, &self.namespace);
            if let Some(node) = new_node {
                put.header.labels.insert(SPARE_LABEL, node);
            }
            match current {
                Some(current) if current.body == put.body => return None,
                Some(current) => write::put_internal(put).if_unchanged(&key, current),
                None => write::put_internal(put).require(Precondition::absent(key)),
            }
        };

        let old_node = current.and_then(|current| current.header.labels.get(SPARE_LABEL));
        for node in BTreeSet::from_iter(old_node.into_iter().chain(new_node)) {
            if state.get(&Key::node(node)).is_some() {
                let cause = json!({"workload": uid, "revision": state.revision()});
                batch = batch.and(write::put_internal(encode(signal_key(node), &cause)));
            }
        }
        Some(batch)
    }
}

fn encode(key: Key, spec: &Value) -> PutObjectOp {
    let head = format!(r#"{{"metadata":{{"name":{},"resourceVersion":"#, Value::from(key.name.as_str()));
    let body = format!(r#"{head}}},"spec":{spec}}}"#);
    let header = RecordHeader { uid: key.to_string(), ..RecordHeader::default() };
    PutObjectOp { key, header, body: body.into(), split: head.len() as u32, ..PutObjectOp::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_formats_match_the_golden_file() {
        let golden: Value = serde_json::from_str(include_str!("../../tests/golden/workload-images.json")).unwrap();
        let stored: ImageRecord = serde_json::from_value(golden["stored"].clone()).unwrap();
        assert_eq!(json!(stored), golden["stored"]);
        assert_eq!(json!(stored.for_node("b")), golden["assigned"]);
        assert_eq!(json!([CopyState::Wanted, CopyState::Held, CopyState::Failed]), golden["states"]);
    }
}
