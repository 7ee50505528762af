//! Decides which version applies when several files, on any masters, have the same name or define the same object.
//!
//! The replicated state has a claim for each file name and each object: the hash of the version that applies, and where
//! that came from. A different version takes over only if its file was modified later, or is the claim's own file.
//! Claims are never removed, so that an outdated copy does not come into effect when the newer one is deleted.
//!
//! **Invariant:** the time of a claim never decreases, so two unchanged files cannot take it from each other in turn.

use serde::{Deserialize, Serialize};
use state::{Command, Key, Precondition, Resource, State, StoreTransactionOp};

use super::error::ManifestError;
use super::parse::{self, Manifest, ManifestObject};
use crate::storage::records;

const RESOURCE: Resource<'static> = Resource::new(records::GROUP, "manifests");

/// The version of a file or an object that applies, as stored in the replicated state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ManifestClaim {
    hash: String,
    /// The name of the master that has the file.
    master: String,
    /// The file's path relative to the manifests folder.
    file: String,
    /// The modification time that another file must exceed to take over, in Unix milliseconds.
    modified_ms: i64,
}

fn key(identity: &str) -> Key {
    RESOURCE.key("", parse::hash(identity.as_bytes()))
}

fn file_key(manifest: &Manifest) -> Key {
    key(&format!("file {}", manifest.name))
}

/// Returns whether this version of the file has passed its dry run, on any master, and is still the one that applies.
pub(super) fn is_accepted(state: &State, manifest: &Manifest) -> bool {
    is_claimed(state, &file_key(manifest), &manifest.hash)
}

/// Returns whether this version of an object is the one that applies.
pub(super) fn applies(state: &State, object: &ManifestObject) -> bool {
    is_claimed(state, &key(&object.identity()), &object.hash)
}

fn is_claimed(state: &State, key: &Key, hash: &str) -> bool {
    let claim = state.get(key).and_then(|record| records::spec::<ManifestClaim>(record));
    claim.is_some_and(|claim| claim.hash == hash)
}

/// The part of a manifest that a command claims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimScope {
    /// Only the objects that others need, such as Namespaces.
    Prerequisites,
    /// The file's name and all of its objects.
    File,
}

/// Returns the command with which `master` claims a manifest. It has no operations if the claims agree already.
///
/// # Errors
/// Fails if a file that was modified later has the same name or defines one of the objects, with other contents.
pub(super) fn plan(
    state: &State,
    master: &str,
    manifest: &Manifest,
    scope: ClaimScope,
    now: jiff::Timestamp,
) -> Result<Command, ManifestError> {
    let mut command = Command { time_ms: now.as_millisecond(), system: true, ..Command::default() };
    let whole = (scope == ClaimScope::File).then_some(None);
    let objects = manifest.objects.iter().filter(|object| scope == ClaimScope::File || object.is_prerequisite());
    for object in whole.into_iter().chain(objects.map(Some)) {
        let (key, hash) = match object {
            Some(object) => (key(&object.identity()), &object.hash),
            None => (file_key(manifest), &manifest.hash),
        };
        let record = state.get(&key);
        let modified_ms = match record.and_then(|record| records::spec::<ManifestClaim>(record)) {
            None => manifest.modified_ms,
            Some(claim) if claim.hash == *hash => continue,
            Some(claim) if manifest.modified_ms > claim.modified_ms => manifest.modified_ms,
            // The file was replaced by one with an earlier time, as `mv` or `cp -p` of a backup does.
            Some(claim) if claim.master == master && claim.file == manifest.name => {
                claim.modified_ms.max(now.as_millisecond())
            }
            Some(ManifestClaim { master, file, .. }) => {
                let what = object.map_or_else(|| "its content".to_owned(), ManifestObject::location);
                return Err(ManifestError::Superseded { what, file, master });
            }
        };
        command.preconditions.push(match record {
            Some(record) => Precondition::revision(key.clone(), record.revision),
            None => Precondition::absent(key.clone()),
        });
        let claim =
            ManifestClaim { hash: hash.clone(), master: master.to_owned(), file: manifest.name.clone(), modified_ms };
        command.ops.push(StoreTransactionOp::put(records::put(key, &claim, false, now)));
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_version_that_was_modified_last_applies_and_never_flaps() {
        let (replica, _controls) = replica::memory::start_controlled(State::default());
        let now = jiff::Timestamp::from_millisecond(100).expect("a time");
        for (master, file, value, modified_ms, expected) in [
            ("m1", "a.yaml", 1, 10, "claims"),
            ("m2", "a.yaml", 1, 5, "agrees"),
            ("m2", "a.yaml", 2, 20, "claims"),
            ("m1", "a.yaml", 1, 10, "its content is defined differently in a.yaml on master m2"),
            ("m3", "a.yaml", 3, 20, "on master m2"),
            ("m3", "a.yaml", 2, 30, "agrees"),
            ("m2", "b.yaml", 4, 15, "document 1 (ConfigMap c) is defined differently in a.yaml on master m2"),
            // A backup is moved back into place, and the copies of the version that it replaces stay out.
            ("m2", "a.yaml", 1, 5, "claims"),
            ("m3", "a.yaml", 2, 30, "on master m2"),
            ("m3", "b.yaml", 4, 200, "claims"),
            ("m2", "a.yaml", 1, 5, "(ConfigMap c) is defined differently in b.yaml on master m3"),
        ] {
            let text = format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: c}}, data: {{v: '{value}'}}}}");
            let manifest = parse::parse(file.as_ref(), text.as_bytes(), modified_ms).expect("valid");
            let outcome = match plan(&replica.local_state(), master, &manifest, ClaimScope::File, now) {
                Ok(command) if command.ops.is_empty() => "agrees".to_owned(),
                Ok(command) => {
                    assert!(replica.propose(command).await.expect("proposed").rejection.is_none());
                    assert!(is_accepted(&replica.local_state(), &manifest));
                    "claims".to_owned()
                }
                Err(error) => error.to_string(),
            };
            assert!(outcome.contains(expected), "{master} {file} {value}: {outcome}");
            let may_write = applies(&replica.local_state(), &manifest.objects[0]);
            assert_eq!(may_write, matches!(expected, "claims" | "agrees"), "{master} {file} {value}");
        }
    }
}
