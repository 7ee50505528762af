//! Stores which folders of local volumes each node has, so that the status can name those that no PersistentVolume
//! owns. They are left when a restore has lost their claim, or a machine that was given up returns.
//!
//! A node also keeps the folders of deleted volumes for a while. It is sent the volume that an undo has created for
//! one of them, and then takes the folder back, even if no pod uses it.

use std::time::Duration;

use control::object::record;
use objects::kinds::SELECTED_NODE;
use problem::{Code, Problem, Subject};
use rpc::pb;
use serde::{Deserialize, Serialize};
use state::resource::VOLUMES;
use state::{Command, Key, Precondition, Resource, Revision, State};

use super::budget::SelectedObjects;
use super::writes::WriteRejection;
use crate::storage::records;

/// The internal resource that holds one list per node name.
const LISTS: Resource<'static> = Resource::new(records::GROUP, "volumefolders");
/// Maximum number of folders that are stored of one node. Those without a volume come first, and of the deleted ones the
/// newest.
const MAX_FOLDERS: usize = 512;
/// Maximum length of a folder's name, and of a claim's with its namespace.
const MAX_NAME_BYTES: usize = 320;
/// Maximum number of folders that one problem names.
const MAX_NAMED: usize = 5;

#[derive(PartialEq, Serialize, Deserialize)]
struct List {
    /// The UID of the Node that has sent it.
    uid: String,
    folders: Vec<Folder>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Folder {
    name: String,
    /// `namespace/name` of the claim that last used it. Empty if that is not known.
    claim: String,
    /// When its volume was deleted, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deleted_at: Option<i64>,
    /// Whether the node must erase it now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_erased: bool,
}

/// Returns the list of a node, unless an earlier Node of its name has sent it.
fn list_of(state: &State, node: &str) -> Option<List> {
    let list = records::spec::<List>(state.get(&key(node))?)?;
    state.get(&Key::node(node)).is_some_and(|node| node.header.uid == list.uid).then_some(list)
}

fn lists(state: &State) -> impl Iterator<Item = (&str, List)> {
    state.list(LISTS, None).filter_map(|(key, _)| Some((key.name.as_str(), list_of(state, &key.name)?)))
}

fn store(state: &State, node: &str, list: &List, now: jiff::Timestamp) -> Command {
    let unchanged = state.get(&key(node)).map(|stored| Precondition::revision(key(node), stored.revision));
    let preconditions = unchanged.into_iter().chain([Precondition::uid(Key::node(node), &list.uid)]);
    records::command(preconditions.collect(), records::put(key(node), list, false, now), now)
}

/// Returns the key of the list of the node with this name.
pub(super) fn key(node: &str) -> Key {
    LISTS.key("", node)
}

/// Returns the command that stores a node's list, unless it is stored already.
pub(super) fn record(
    state: &State,
    (node, uid): (&str, &str),
    reported: &pb::VolumeFolders,
    now: jiff::Timestamp,
) -> Result<Option<Command>, WriteRejection> {
    let is_name = |name: &str| name.len() <= MAX_NAME_BYTES && name.bytes().all(|byte| byte.is_ascii_graphic());
    if !reported.folders.iter().all(|folder| is_name(&folder.name) && is_name(&folder.claim)) {
        return Err(WriteRejection(422, "folders: a name is invalid".into()));
    }

    let mut folders = Vec::from_iter(&reported.folders);
    folders.sort_by_cached_key(|folder| {
        let has_volume = state.get(&VOLUMES.key("", &folder.name)).is_some();
        (has_volume, folder.deleted_at.map(std::cmp::Reverse), folder.name.clone())
    });
    let stored = list_of(state, node);
    let erased = Vec::from_iter(stored.iter().flat_map(|list| &list.folders).filter(|folder| folder.is_erased));
    let folders = folders.into_iter().take(MAX_FOLDERS).cloned().map(|pb::VolumeFolder { name, claim, deleted_at }| {
        let is_erased = erased.iter().any(|old| old.name == name && old.deleted_at == deleted_at);
        Folder { name, claim, deleted_at, is_erased }
    });
    let list = List { uid: uid.to_owned(), folders: folders.collect() };
    Ok((stored.as_ref() != Some(&list)).then(|| store(state, node, &list, now)))
}

/// Returns false if a node is known not to have a folder, or to erase it.
pub fn may_have(state: &State, node: &str, folder: &str) -> bool {
    let Some(List { folders, .. }) = list_of(state, node) else { return state.get(&Key::node(node)).is_some() };
    folders.iter().find(|one| one.name == folder).map_or(folders.len() == MAX_FOLDERS, |one| !one.is_erased)
}

/// Returns the folders that all nodes keep of deleted volumes.
pub fn deleted(state: &State, retention: Duration) -> Vec<pb::DeletedVolume> {
    let all = lists(state).flat_map(|(node, list)| list.folders.into_iter().map(move |folder| (node, folder)));
    let volumes = all.filter_map(|(node, Folder { name, claim, deleted_at, is_erased })| {
        let deleted_at = deleted_at?;
        let kept_until = deleted_at.saturating_add_unsigned(retention.as_secs());
        Some(pb::DeletedVolume { name, claim, node: node.to_owned(), deleted_at, kept_until, is_erased })
    });
    volumes.collect()
}

/// Returns the command that orders the folder of a deleted volume to be erased, if a node keeps one of this name.
pub fn erase(state: &State, name: &str, now: jiff::Timestamp) -> Option<Command> {
    lists(state).find_map(|(node, mut list)| {
        list.folders.iter_mut().find(|folder| folder.name == name && folder.deleted_at.is_some())?.is_erased = true;
        Some(store(state, node, &list, now))
    })
}

/// The folders that one node keeps of deleted volumes, as of one revision of its list.
#[derive(Default)]
pub(super) struct KeptFolders {
    revision: Revision,
    folders: Vec<Folder>,
}

impl KeptFolders {
    /// Selects the volumes that have returned for these folders, and watches for the others.
    pub fn select(&mut self, state: &State, node: &str, selection: &mut SelectedObjects) {
        let revision = state.get(&key(node)).map_or(0, |stored| stored.revision);
        if revision != self.revision {
            let all = list_of(state, node).into_iter().flat_map(|list| list.folders);
            *self = Self { revision, folders: all.filter(|folder| folder.deleted_at.is_some()).collect() };
        }

        selection.watched.insert(key(node));
        for folder in &self.folders {
            let key = VOLUMES.key("", &folder.name);
            // A node must not get any volume that it names.
            let volume = state.get(&key).and_then(|volume| record::parse_or_skip(volume));
            if volume.is_some_and(|volume| objects::meta::annotation(&volume, SELECTED_NODE) == node) {
                selection.objects.insert(key.clone());
            }
            selection.watched.insert(key);
        }
    }

    /// Returns the name and the time of deletion of each folder that must be erased.
    pub fn erased(&self) -> impl Iterator<Item = (&str, i64)> {
        self.folders.iter().filter(|one| one.is_erased).filter_map(|one| Some((one.name.as_str(), one.deleted_at?)))
    }
}

/// Returns a notice for each node that has folders without a PersistentVolume.
pub fn problems(state: &State) -> impl Iterator<Item = Problem> {
    lists(state).filter_map(|(node, list)| {
        let is_orphan = |folder: &&Folder| folder.deleted_at.is_none() && !has_volume(state, &folder.name);
        let orphans = list.folders.iter().filter(is_orphan).take(MAX_NAMED);
        let named = Vec::from_iter(orphans.map(|Folder { name, claim, .. }| {
            if claim.is_empty() { name.clone() } else { format!("{name} (of the claim {claim})") }
        }));
        if named.is_empty() {
            return None;
        }
        let message =
            format!("node {node} has data that no claim uses, in volumes/ of its data dir: {}", named.join(", "));
        let remedy = "Copy it into a new claim, or delete the folder";
        Some(Problem::new(Code::VolumeWithoutClaim, message, remedy).about(Subject::node(node)))
    })
}

/// A provisioned volume has the name of its folder. Only one that a user has made can have another.
fn has_volume(state: &State, folder: &str) -> bool {
    let has_handle = |volume| {
        record::typed::<serde_json::Value>(volume).is_some_and(|volume| volume["spec"]["csi"]["volumeHandle"] == folder)
    };
    state.get(&VOLUMES.key("", folder)).is_some() || state.list(VOLUMES, None).any(|(_, volume)| has_handle(volume))
}

#[cfg(test)]
mod tests {
    use objects::kinds::builtin;
    use serde_json::json;
    use state::{RaftEntryId, StoreTransactionOp};

    use super::*;

    #[test]
    fn only_a_folder_without_a_volume_is_named() {
        let mut state = State::default();
        let volume = |name: &str, handle: &str| json!({"metadata": {"name": name, "uid": name}, "spec": {"csi": {"driver": "d", "volumeHandle": handle}}});
        let puts = [
            record::put(&builtin::NODE, &json!({"metadata": {"name": "n", "uid": "u"}})),
            record::put(&builtin::PERSISTENT_VOLUME, &volume("pvc-1", "pvc-1")),
            record::put(&builtin::PERSISTENT_VOLUME, &volume("by-hand", "pvc-2")),
        ];
        let ops = puts.map(|put| StoreTransactionOp::put(put.expect("an object"))).into();
        state.apply(RaftEntryId::default(), &Command { ops, ..Command::default() });

        let folder = |name: &str| pb::VolumeFolder { name: name.into(), claim: "shop/data".into(), deleted_at: None };
        let reported = pb::VolumeFolders { folders: ["pvc-1", "pvc-2", "pvc-3"].map(folder).into() };
        let report = |state: &State| record(state, ("n", "u"), &reported, jiff::Timestamp::UNIX_EPOCH).ok().flatten();
        state.apply(RaftEntryId::default(), &report(&state).expect("a write"));
        assert!(report(&state).is_none());

        let found = Vec::from_iter(problems(&state));
        assert_eq!(Vec::from_iter(found.iter().map(|problem| problem.code)), [Code::VolumeWithoutClaim]);
        assert!(found[0].message.ends_with("data dir: pvc-3 (of the claim shop/data)"), "{found:?}");
    }
}
