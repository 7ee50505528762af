//! The kind registry: the set of resources that the API serves at one revision of the cluster state.
//!
//! Routing, discovery, OpenAPI, garbage collection, namespace deletion and autoscaling all read a [`ServedKindSet`]
//! value that they are given. **Invariant:** a value never changes, so whatever is derived from it can be cached for as
//! long as the same `Arc` is current.

mod custom;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use serde_json::Value;

use crate::kinds::{builtin, reviews, served_versions};
use crate::{Kind, NonStorageApiVersion, VirtualKind};

pub use custom::{
    CustomResource, example_definition, is_internal_group, kind_name_allocation, resource_name_allocation,
};
pub(crate) use custom::{mark_definition_deleted, name_allocations};

/// An immutable set of served kinds. Upstream: `RESTMapper` together with `runtime.Scheme`.
///
/// Each version of a custom resource is a [`Kind`] of its own. A lookup without a version finds the storage version.
#[derive(Clone, Debug, Default)]
pub struct ServedKindSet {
    /// The custom resources by API group and then by plural resource name.
    custom: BTreeMap<String, BTreeMap<String, Arc<CustomResource>>>,
    /// The names of the CustomResourceDefinitions that are being deleted.
    terminating: BTreeSet<String>,
}

/// The built-in kinds, which every registry has.
struct BuiltinKindIndex {
    /// The stored kinds, in the order of discovery.
    stored: Vec<Arc<Kind>>,
    /// The stored kinds by API group and then by plural resource name.
    groups: BTreeMap<String, BTreeMap<String, Arc<Kind>>>,
    component_status: Arc<Kind>,
}

static BUILTIN: LazyLock<BuiltinKindIndex> = LazyLock::new(|| {
    let stored: Vec<_> = builtin::STORED.iter().map(|&kind| Arc::new(Kind::clone(kind))).collect();
    let mut groups: BTreeMap<String, BTreeMap<String, Arc<Kind>>> = BTreeMap::new();
    for kind in &stored {
        groups.entry(kind.group.clone()).or_default().insert(kind.plural.clone(), kind.clone());
    }
    BuiltinKindIndex { stored, groups, component_status: Arc::new(Kind::clone(&builtin::COMPONENT_STATUS)) }
});

impl ServedKindSet {
    /// Returns the registry that has only the built-in kinds. Code that serves or reconciles objects uses the registry
    /// of its context instead.
    pub fn builtin() -> &'static Arc<ServedKindSet> {
        static WITHOUT_CUSTOM_RESOURCES: LazyLock<Arc<ServedKindSet>> = LazyLock::new(Arc::default);
        &WITHOUT_CUSTOM_RESOURCES
    }

    /// Returns the registry of the built-in kinds and these custom resources, each with whether its definition is being
    /// deleted. A built-in resource hides a custom resource of the same name.
    pub fn with_custom_resources(resources: impl IntoIterator<Item = (Arc<CustomResource>, bool)>) -> Self {
        let mut kinds = Self::default();
        for (resource, is_terminating) in resources {
            let (group, plural) = resource.storage().resource();
            if kinds.is_builtin(group, plural) {
                continue;
            }
            if is_terminating {
                kinds.terminating.insert(resource.definition.name.clone());
            }
            kinds.custom.entry(group.to_owned()).or_default().insert(plural.to_owned(), resource.clone());
        }
        kinds
    }

    /// Returns whether another registry has the same custom resources, and the same of them are terminating.
    pub fn serves_same_as(&self, other: &Self) -> bool {
        self.terminating == other.terminating
            && self.custom_resources().map(Arc::as_ptr).eq(other.custom_resources().map(Arc::as_ptr))
    }

    /// Returns whether a resource is built in, in any version and whether or not it is stored.
    pub fn is_builtin(&self, group: &str, plural: &str) -> bool {
        BUILTIN.groups.get(group).is_some_and(|kinds| kinds.contains_key(plural))
            || BUILTIN.component_status.resource() == (group, plural)
            || self.served_versions().any(|served| (served.group, served.plural) == (group, plural))
            || self.reviews().any(|review| (review.group, review.plural) == (group, plural))
    }

    /// Iterates over all stored kinds: first the built-in ones, then the storage version of each custom resource.
    pub fn all(&self) -> impl Iterator<Item = &Kind> {
        BUILTIN.stored.iter().chain(self.custom_resources().map(|resource| resource.storage())).map(Arc::as_ref)
    }

    /// Iterates over the built-in kinds that are stored, in the order of discovery.
    pub fn builtin_kinds(&self) -> impl Iterator<Item = &Kind> {
        BUILTIN.stored.iter().map(Arc::as_ref)
    }

    /// Iterates over the custom resources, sorted by API group and plural resource name.
    pub fn custom_resources(&self) -> impl Iterator<Item = &Arc<CustomResource>> {
        self.custom.values().flat_map(BTreeMap::values)
    }

    /// Iterates over the API groups that have a custom resource, sorted by name.
    pub fn custom_groups(&self) -> impl Iterator<Item = &str> {
        self.custom.keys().map(String::as_str)
    }

    /// Iterates over the custom resources of one API group, sorted by plural resource name.
    pub fn custom_resources_in<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Arc<CustomResource>> + use<'a> {
        self.custom.get(group).into_iter().flat_map(BTreeMap::values)
    }

    /// Looks up a custom resource by API group and plural resource name.
    pub fn custom_resource(&self, group: &str, plural: &str) -> Option<&Arc<CustomResource>> {
        self.custom.get(group)?.get(plural)
    }

    /// Returns whether the definition of a custom resource is being deleted, so that no object can be created.
    pub fn is_terminating(&self, group: &str, plural: &str) -> bool {
        self.custom_resource(group, plural).is_some_and(|resource| self.terminating.contains(&resource.definition.name))
    }

    /// Returns the version of `kind` that a stored object has. A custom object keeps the version in which it was last
    /// written by a client, which need not be the storage version any more.
    pub fn version_of<'a>(&'a self, kind: &'a Kind, object: &Value) -> &'a Kind {
        let resource = self.custom_resource(&kind.group, &kind.plural);
        resource.and_then(|resource| resource.version_of(object)).map_or(kind, Arc::as_ref)
    }

    /// Iterates over the stored kinds of one API group.
    fn in_group<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Arc<Kind>> + use<'a> {
        let builtin = BUILTIN.groups.get(group).into_iter().flat_map(BTreeMap::values);
        builtin.chain(self.custom_resources_in(group).map(|resource| resource.storage()))
    }

    /// Looks up a stored kind by API group and plural resource name.
    pub fn by_resource(&self, group: &str, plural: &str) -> Option<&Kind> {
        self.shared(group, plural).map(Arc::as_ref)
    }

    /// Looks up a stored kind like [`Self::by_resource`], for a caller that keeps it longer than the registry.
    pub fn shared(&self, group: &str, plural: &str) -> Option<&Arc<Kind>> {
        let builtin = BUILTIN.groups.get(group).and_then(|kinds| kinds.get(plural));
        builtin.or_else(|| self.custom_resource(group, plural).map(|resource| resource.storage()))
    }

    /// Looks up a stored kind by API group and kind name.
    pub fn by_kind(&self, group: &str, kind: &str) -> Option<&Kind> {
        self.in_group(group).map(Arc::as_ref).find(|entry| entry.kind == kind)
    }

    /// Looks up a stored kind by the `apiVersion` and `kind` of an object or owner reference. The version is ignored.
    pub fn by_api_version(&self, api_version: &str, kind: &str) -> Option<&Kind> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        self.by_kind(group, kind)
    }

    /// Looks up the kind that the `scaleTargetRef` of an autoscaler names. Returns `None` unless it has a `/scale`
    /// subresource. A reference without an API group, or with the removed group `extensions`, may also mean `apps`.
    pub fn scale_target(&self, api_version: &str, kind: &str) -> Option<&Arc<Kind>> {
        let find = |group: &str| {
            let stored = self.in_group(group).find(|entry| entry.kind == kind)?;
            let Some(resource) = self.custom_resource(group, &stored.plural) else {
                return stored.scale.is_some().then_some(stored);
            };
            let scalable = || resource.served().filter(|version| version.scale.is_some());
            scalable().find(|version| version.api_version() == api_version).or_else(|| scalable().next())
        };
        match api_version.split_once('/').map_or("", |(group, _)| group) {
            group @ ("" | "extensions") => find(group).or_else(|| find("apps")),
            group => find(group),
        }
    }

    /// Looks up a kind by group, version and resource. For a built-in kind, also returns the conversion if the version
    /// is not the storage version. For a custom resource, the kind is that of the served version.
    pub fn by_version(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Option<(&Arc<Kind>, Option<&'static NonStorageApiVersion>)> {
        if let Some(resource) = self.custom_resource(group, plural) {
            return Some((resource.served().find(|kind| kind.version == version)?, None));
        }
        let kind = self.shared(group, plural).unwrap_or(&BUILTIN.component_status);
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
    pub fn reviews(&self) -> impl Iterator<Item = &'static VirtualKind> {
        reviews::ALL.iter()
    }

    /// Looks up a request-only kind, such as TokenReview, by group, version and resource.
    pub fn review(&self, group: &str, version: &str, plural: &str) -> Option<&'static VirtualKind> {
        self.reviews().find(|review| (review.group, review.version, review.plural) == (group, version, plural))
    }
}
