//! Stores which folders of local volumes each node has, so that the status can name those that no PersistentVolume
//! owns. They are left when a restore has lost their claim, or a machine that was given up returns.

use control::object::record;
use problem::{Code, Problem, Subject};
use rpc::pb;
use serde::{Deserialize, Serialize};
use state::resource::VOLUMES;
use state::{Command, Key, Precondition, Resource, State};

use super::writes::WriteRejection;
use crate::storage::records;

/// The internal resource that holds one list per node name.
const LISTS: Resource<'static> = Resource::new(records::GROUP, "volumefolders");
/// Maximum number of folders that are stored of one node. Those without a volume come first.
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
    folders.sort_by_cached_key(|folder| (state.get(&VOLUMES.key("", &folder.name)).is_some(), folder.name.clone()));
    let folders = folders.into_iter().take(MAX_FOLDERS);
    let folders = folders.map(|folder| Folder { name: folder.name.clone(), claim: folder.claim.clone() }).collect();
    let list = List { uid: uid.to_owned(), folders };
    if state.get(&key(node)).and_then(|stored| records::spec::<List>(stored)).as_ref() == Some(&list) {
        return Ok(None);
    }

    let preconditions = vec![Precondition::uid(Key::node(node), uid)];
    Ok(Some(records::command(preconditions, records::put(key(node), &list, false, now), now)))
}

/// Returns a notice for each node that has folders without a PersistentVolume.
pub fn problems(state: &State) -> impl Iterator<Item = Problem> {
    state.list(LISTS, None).filter_map(|(key, stored)| {
        let list = records::spec::<List>(stored)?;
        state.get(&Key::node(&key.name)).filter(|node| node.header.uid == list.uid)?;

        let orphans = list.folders.iter().filter(|folder| !has_volume(state, &folder.name)).take(MAX_NAMED);
        let named = Vec::from_iter(orphans.map(|Folder { name, claim }| {
            if claim.is_empty() { name.clone() } else { format!("{name} (of the claim {claim})") }
        }));
        if named.is_empty() {
            return None;
        }
        let message =
            format!("node {} has data that no claim uses, in volumes/ of its data dir: {}", key.name, named.join(", "));
        let remedy = "Copy it into a new claim, or delete the folder";
        Some(Problem::new(Code::VolumeWithoutClaim, message, remedy).about(Subject::node(&key.name)))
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

        let folder = |name: &str| pb::VolumeFolder { name: name.into(), claim: "shop/data".into() };
        let reported = pb::VolumeFolders { folders: ["pvc-1", "pvc-2", "pvc-3"].map(folder).into() };
        let report = |state: &State| record(state, ("n", "u"), &reported, jiff::Timestamp::UNIX_EPOCH).ok().flatten();
        state.apply(RaftEntryId::default(), &report(&state).expect("a write"));
        assert!(report(&state).is_none());

        let found = Vec::from_iter(problems(&state));
        assert_eq!(Vec::from_iter(found.iter().map(|problem| problem.code)), [Code::VolumeWithoutClaim]);
        assert!(found[0].message.ends_with("data dir: pvc-3 (of the claim shop/data)"), "{found:?}");
    }
}
