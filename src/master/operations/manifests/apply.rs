//! Brings the objects of one manifest into the cluster with server-side apply.
//!
//! A new version of a file is written only after a dry run of all its objects. The dry run of an object that needs a
//! prerequisite from the same file, such as its Namespace, follows once the prerequisites are written.
//!
//! The objects of an accepted version are repaired one by one instead. Otherwise a deleted webhook backend could never
//! come back, because it would fail the dry run of the file that defines it.
//!
//! **Invariant:** an object is written only if a dry run shows a difference, and requested only if its revision has
//! changed since it was last found in sync.

use std::sync::Arc;

use base::task;
use bytes::Bytes;
use control::registry::KindRegistry;
use futures::future::BoxFuture;
use http::StatusCode;
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use replica::Replica;
use serde_json::Value;
use state::{Key, Revision, State};

use super::api::{ApiRequestError, LoopbackClient};
use super::claims::{self, ClaimScope};
use super::error::{DocumentError, ManifestError};
use super::parse::{Manifest, ManifestObject};
use crate::storage::records;

/// The characters that are escaped in a segment of a URL path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
/// The namespace in which an object is validated while its own does not exist yet.
const STAND_IN_NAMESPACE: &str = "default";
/// Maximum number of attempts to claim a file while other masters do the same.
const MAX_CLAIM_ATTEMPTS: usize = 3;

/// A manifest, and what is known about its objects in the cluster.
pub(super) struct SyncedManifest {
    manifest: Manifest,
    /// For each object, the revision at which it was last found to match.
    synced: Vec<Option<Revision>>,
    write_count: usize,
}

impl SyncedManifest {
    /// Starts to track a manifest of whose objects nothing is known.
    pub fn new(manifest: Manifest) -> Self {
        Self { synced: vec![None; manifest.objects.len()], manifest, write_count: 0 }
    }

    /// Returns the number of objects that were written since the last call.
    pub fn take_write_count(&mut self) -> usize {
        std::mem::take(&mut self.write_count)
    }
}

/// The URL path of an object, and its key in the store.
struct ObjectAddress {
    path: String,
    key: Key,
}

/// The component that writes manifests through a master's API.
pub(super) struct ManifestApplier {
    /// The name of this master.
    pub master: String,
    pub replica: Replica,
    pub kinds: Arc<KindRegistry>,
    pub api: LoopbackClient,
}

impl ManifestApplier {
    /// Makes the cluster match a manifest. Fails with the first error, or if a newer file supersedes it.
    pub fn sync<'a>(&'a self, file: &'a mut SyncedManifest) -> BoxFuture<'a, Result<(), ManifestError>> {
        Box::pin(async move {
            let state = self.replica.local_state();
            claims::plan(&state, &self.master, &file.manifest, ClaimScope::File, Timestamp::now())?;
            let is_accepted = claims::is_accepted(&state, &file.manifest);
            drop(state);
            if !is_accepted && self.dry_run(&file.manifest, true).await? {
                self.claim(&file.manifest, ClaimScope::Prerequisites).await?;
                self.write(file, ClaimScope::Prerequisites).await?;
                self.dry_run(&file.manifest, false).await?;
            }
            self.claim(&file.manifest, ClaimScope::File).await?;
            self.write(file, ClaimScope::File).await
        })
    }

    async fn claim(&self, manifest: &Manifest, scope: ClaimScope) -> Result<(), ManifestError> {
        for _ in 0..MAX_CLAIM_ATTEMPTS {
            let command = claims::plan(&self.replica.local_state(), &self.master, manifest, scope, Timestamp::now())?;
            if command.ops.is_empty() {
                return Ok(());
            }
            let outcome = records::propose(&self.replica, command).await;
            if outcome.map_err(|status| ManifestError::Claim(status.message().to_owned()))?.rejection.is_none() {
                return Ok(());
            }
        }
        Err(ManifestError::Claim("the store keeps rejecting the write".to_owned()))
    }

    /// Checks all objects without writing. If `may_defer`, an object that needs a pending prerequisite from the same
    /// file is checked only as far as possible. Returns whether there was such an object.
    async fn dry_run(&self, manifest: &Manifest, may_defer: bool) -> Result<bool, ManifestError> {
        let mut pending = Vec::<&ManifestObject>::new();
        // The pending prerequisites that do not exist at all.
        let mut missing = Vec::<&ManifestObject>::new();
        let mut has_deferred = false;
        for object in &manifest.objects {
            let is_defined_by = |other: &&ManifestObject| {
                other.defines.as_ref().is_some_and(|(group, kind)| group == object.group() && *kind == object.kind)
            };
            if pending.iter().any(is_defined_by) {
                has_deferred = true;
                continue;
            }
            let address = self.locate(object, &object.namespace).map_err(|error| object.error(error))?;
            let is_pending = match self.revision_if_in_sync(object, &address).await {
                Ok(revision) => revision.is_none(),
                Err(ApiRequestError::Status { code: StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, .. })
                    if missing.iter().any(|other| object.needs(other)) =>
                {
                    self.validate_elsewhere(object).await.map_err(|error| object.error(error))?;
                    has_deferred = true;
                    true
                }
                Err(error) => return Err(object.error(error)),
            };
            if may_defer && is_pending && object.is_prerequisite() {
                pending.push(object);
                if revision(&self.replica.local_state(), &address.key).is_none() {
                    missing.push(object);
                }
            }
        }
        Ok(has_deferred)
    }

    /// Validates the fields of an object by a dry run of creating it in a namespace that exists.
    async fn validate_elsewhere(&self, object: &ManifestObject) -> Result<(), DocumentError> {
        let address = self.locate(object, STAND_IN_NAMESPACE)?;
        if self.replica.local_state().get(&address.key).is_some() {
            return Ok(());
        }
        match self.api.apply(&address.path, &object.json, true).await {
            Err(error @ ApiRequestError::Status { names_field: true, .. }) => Err(error.into()),
            // Any other rejection may be a rule of that namespace.
            _ => Ok(()),
        }
    }

    /// Writes the objects that differ. Continues after a failure, and returns the first.
    async fn write(&self, file: &mut SyncedManifest, scope: ClaimScope) -> Result<(), ManifestError> {
        let mut outcome = Ok(());
        for (object, synced) in file.manifest.objects.iter().zip(&mut file.synced) {
            if scope == ClaimScope::Prerequisites && !object.is_prerequisite() {
                continue;
            }
            match self.write_object(object, synced).await {
                Ok(is_written) => file.write_count += usize::from(is_written),
                Err(error) => outcome = outcome.and(Err(object.error(error))),
            }
        }
        outcome
    }

    /// Writes an object if it differs, and returns whether it did.
    async fn write_object(
        &self,
        object: &ManifestObject,
        synced: &mut Option<Revision>,
    ) -> Result<bool, DocumentError> {
        let address = self.locate(object, &object.namespace)?;
        if synced.is_some() && *synced == revision(&self.replica.local_state(), &address.key) {
            return Ok(false);
        }
        *synced = self.revision_if_in_sync(object, &address).await?;
        if synced.is_some() {
            return Ok(false);
        }
        // The claims were checked in the local state, which may lag, and another master may have taken the object
        // over since. The next sync reports that.
        let current = self.replica.read().await?;
        if !claims::applies(&current, object) {
            return Ok(false);
        }
        drop(current);
        let written = self.api.apply(&address.path, &object.json, false).await?;
        *synced = blocking(move || objects::meta::resource_version(&to_value(&written)?).parse().ok()).await;
        Ok(true)
    }

    /// Runs a dry run, and returns the revision of the stored object if applying would not change it.
    async fn revision_if_in_sync(
        &self,
        object: &ManifestObject,
        address: &ObjectAddress,
    ) -> Result<Option<Revision>, ApiRequestError> {
        let desired = self.api.apply(&address.path, &object.json, true).await?;
        let Some(revision) = revision(&self.replica.local_state(), &address.key) else { return Ok(None) };
        let live = match self.api.get(&address.path).await {
            Err(ApiRequestError::Status { code: StatusCode::NOT_FOUND, .. }) => return Ok(None),
            live => live?,
        };
        Ok(blocking(move || (to_value(&desired)? == to_value(&live)?).then_some(revision)).await)
    }

    /// Returns the address of an object, in `namespace` if its kind has one.
    fn locate(&self, object: &ManifestObject, namespace: &str) -> Result<ObjectAddress, DocumentError> {
        let ManifestObject { api_version, name, .. } = object;
        let kinds = self.kinds.kinds(&self.replica.local_state());
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version.as_str()));
        let kind = kinds
            .by_kind(group, &object.kind)
            .filter(|kind| kinds.by_version(group, version, &kind.plural).is_some())
            .ok_or_else(|| DocumentError::UnknownKind {
                api_version: api_version.clone(),
                kind: object.kind.clone(),
            })?;
        let escape = |segment: &str| utf8_percent_encode(segment, ESCAPED).to_string();
        let root = if group.is_empty() { format!("/api/{version}") } else { format!("/apis/{group}/{version}") };
        let (namespace, scope) = match kind.namespaced {
            true => (namespace, format!("/namespaces/{}", escape(namespace))),
            false => ("", String::new()),
        };
        let path = format!("{root}{scope}/{}/{}", kind.plural, escape(name));
        Ok(ObjectAddress { path, key: Key::new(group, &kind.plural, namespace, name) })
    }
}

fn revision(state: &State, key: &Key) -> Option<Revision> {
    state.get(key).map(|record| record.revision)
}

fn to_value(json: &Bytes) -> Option<Value> {
    serde_json::from_slice(json).ok()
}

/// Runs a function that parses whole objects on a blocking thread. If it fails, the object counts as out of sync.
async fn blocking(work: impl FnOnce() -> Option<Revision> + Send + 'static) -> Option<Revision> {
    task::catch_panic("manifests", "compare", task::blocking(work)).await.ok().flatten()
}
