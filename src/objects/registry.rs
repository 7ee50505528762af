//! The kind registry: the set of resources that the API serves at one revision of the cluster state.
//!
//! Routing, discovery, OpenAPI, garbage collection, namespace deletion and autoscaling all read a [`ServedKindSet`]
//! value that they are given. **Invariant:** a value never changes, so whatever is derived from it can be cached for as
//! long as the same `Arc` is current.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::kinds::{builtin, reviews, served_versions};
use crate::{Kind, NonPersistedApiKind, NonStorageApiVersion};

/// An immutable set of served kinds. Upstream: `RESTMapper` together with `runtime.Scheme`.
#[derive(Clone, Debug)]
pub struct ServedKindSet {
    /// The stored kinds, in the order of discovery.
    stored: Vec<Arc<Kind>>,
    /// The stored kinds by API group and then by plural resource name.
    groups: BTreeMap<String, BTreeMap<String, Arc<Kind>>>,
    component_status: Arc<Kind>,
}

/// The error for a kind whose resource name or kind name is already in use in its API group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the names of {resource} are already in use")]
pub struct KindNameConflict {
    /// The group-qualified resource name of the rejected kind, such as `widgets.example.com`.
    pub resource: String,
}

static BUILTIN: LazyLock<Arc<ServedKindSet>> = LazyLock::new(|| {
    let component_status = Arc::new(Kind::clone(&builtin::COMPONENT_STATUS));
    let mut kinds = ServedKindSet { stored: Vec::new(), groups: BTreeMap::new(), component_status };
    for &kind in builtin::STORED {
        kinds.insert(Kind::clone(kind));
    }
    Arc::new(kinds)
});

impl ServedKindSet {
    /// Returns the registry that has only the built-in kinds. It is the starting point of every other registry; code
    /// that serves or reconciles objects uses the registry of its context instead.
    pub fn builtin() -> &'static Arc<ServedKindSet> {
        &BUILTIN
    }

    /// Returns a copy of this registry with one more stored kind.
    ///
    /// # Errors
    /// Returns a conflict if the kind's API group already has a resource or a kind of the same name.
    pub fn with(&self, kind: Kind) -> Result<Self, KindNameConflict> {
        let (group, plural) = kind.resource();
        let is_taken = self.by_resource(group, plural).is_some()
            || self.by_kind(group, &kind.kind).is_some()
            || *self.component_status == kind
            || self.served_versions().any(|served| (served.group, served.plural) == (group, plural))
            || self.reviews().any(|review| (review.group, review.plural) == (group, plural));
        if is_taken {
            return Err(KindNameConflict { resource: kind.qualified_plural() });
        }
        let mut kinds = self.clone();
        kinds.insert(kind);
        Ok(kinds)
    }

    fn insert(&mut self, kind: Kind) {
        let kind = Arc::new(kind);
        self.groups.entry(kind.group.clone()).or_default().insert(kind.plural.clone(), kind.clone());
        self.stored.push(kind);
    }

    /// Iterates over all stored kinds.
    pub fn all(&self) -> impl Iterator<Item = &Kind> {
        self.stored.iter().map(Arc::as_ref)
    }

    /// Looks up a stored kind by API group and plural resource name.
    pub fn by_resource(&self, group: &str, plural: &str) -> Option<&Kind> {
        self.shared(group, plural).map(Arc::as_ref)
    }

    /// Looks up a stored kind like [`Self::by_resource`], for a caller that keeps it longer than the registry.
    pub fn shared(&self, group: &str, plural: &str) -> Option<&Arc<Kind>> {
        self.groups.get(group)?.get(plural)
    }

    /// Looks up a stored kind by API group and kind name.
    pub fn by_kind(&self, group: &str, kind: &str) -> Option<&Kind> {
        self.groups.get(group)?.values().map(Arc::as_ref).find(|entry| entry.kind == kind)
    }

    /// Looks up a stored kind by the `apiVersion` and `kind` of an object or owner reference. The version is ignored.
    pub fn by_api_version(&self, api_version: &str, kind: &str) -> Option<&Kind> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        self.by_kind(group, kind)
    }

    /// Looks up the kind that the `scaleTargetRef` of an autoscaler names. Returns `None` unless it has a `/scale`
    /// subresource. A reference without an API group, or with the removed group `extensions`, may also mean `apps`.
    pub fn scale_target(&self, api_version: &str, kind: &str) -> Option<&Arc<Kind>> {
        let is_target = |entry: &&Arc<Kind>| entry.kind == kind && entry.scale.is_some();
        let find = |group: &str| self.groups.get(group)?.values().find(is_target);
        match api_version.split_once('/').map_or("", |(group, _)| group) {
            group @ ("" | "extensions") => find(group).or_else(|| find("apps")),
            group => find(group),
        }
    }

    /// Looks up a kind by group, version and resource. Also returns the conversion if the version is not the storage
    /// version.
    pub fn by_version(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Option<(&Arc<Kind>, Option<&'static NonStorageApiVersion>)> {
        let kind = self.shared(group, plural).unwrap_or(&self.component_status);
        if kind.resource() == (group, plural) && kind.version == version {
            return Some((kind, None));
        }
        let wanted = (group, version, plural);
        let served = self.served_versions().find(|served| (served.group, served.version, served.plural) == wanted)?;
        Some((self.shared(served.storage_group, plural)?, Some(served)))
    }

    /// Iterates over all served versions that are not storage versions.
    pub fn served_versions(&self) -> impl Iterator<Item = &'static NonStorageApiVersion> {
        served_versions::ALL.iter()
    }

    /// Iterates over the request-only kinds, such as TokenReview, that have their own URL path.
    pub fn reviews(&self) -> impl Iterator<Item = &'static NonPersistedApiKind> {
        reviews::ALL.iter()
    }

    /// Looks up a request-only kind, such as TokenReview, by group, version and resource.
    pub fn review(&self, group: &str, version: &str, plural: &str) -> Option<&'static NonPersistedApiKind> {
        self.reviews().find(|review| (review.group, review.version, review.plural) == (group, version, plural))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_target_is_found_in_its_api_group() {
        let mut custom = Kind::custom("example.com", "v1", "Deployment", "deployments");
        custom.scale = Some(crate::kinds::ScaleSubresourceFieldPaths::default());
        let kinds = ServedKindSet::builtin().with(custom).expect("new names");
        for (api_version, kind, group) in [
            ("apps/v1", "Deployment", Some("apps")),
            ("example.com/v1", "Deployment", Some("example.com")),
            ("", "Deployment", Some("apps")),
            ("v1", "ReplicationController", Some("")),
            ("example.org/v1", "Deployment", None),
            ("apps/v1", "DaemonSet", None),
        ] {
            assert_eq!(kinds.scale_target(api_version, kind).map(|kind| kind.group.as_str()), group, "{api_version}");
        }
    }

    #[test]
    fn adding_a_kind_leaves_the_original_unchanged_and_rejects_names_in_use() {
        let kinds =
            ServedKindSet::builtin().with(Kind::custom("example.com", "v1", "Widget", "widgets")).expect("new names");
        assert!(kinds.by_version("example.com", "v1", "widgets").is_some());
        assert!(kinds.by_version("example.com", "v2", "widgets").is_none());
        assert!(ServedKindSet::builtin().by_kind("example.com", "Widget").is_none());
        for (group, kind, plural) in [
            ("example.com", "Widget", "gadgets"),
            ("example.com", "Gadget", "widgets"),
            ("events.k8s.io", "Gadget", "events"),
            ("authentication.k8s.io", "Gadget", "tokenreviews"),
        ] {
            assert!(kinds.with(Kind::custom(group, "v1", kind, plural)).is_err(), "{plural}.{group}");
        }
    }
}
