//! The list of served API resources: stored kinds, their additional versions, and reviews. Discovery and OpenAPI are
//! generated from it.

use objects::kinds::UPDATE_SUBRESOURCE_VERBS;
use objects::kinds::builtin::COMPONENT_STATUS;
use objects::kinds::reviews::TOKEN_REQUEST;
use objects::schemas::OpenApiType;
use objects::{Kind, NonStorageApiVersion, ServedKindSet, SubresourceDiscoveryInfo, VirtualKind};

const VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
/// The verbs of a custom resource, in the order in which Kubernetes lists them.
const CUSTOM_VERBS: &[&str] = &["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];
/// The verbs of a custom resource whose definition is being deleted.
const TERMINATING_VERBS: &[&str] = &["delete", "deletecollection", "get", "list", "watch"];
const DELETE_COLLECTION: &str = "deletecollection";

/// One resource of one API group and version, as described in discovery and OpenAPI.
pub struct DiscoveryApiResource<'a> {
    /// The API group, empty for the core group.
    pub group: &'a str,
    /// The API version, such as `v1`.
    pub version: &'a str,
    /// The kind of the resource's objects, such as `Pod`.
    pub kind: &'a str,
    /// The plural resource name used in URLs, such as `pods`.
    pub plural: &'a str,
    /// The singular resource name, such as `pod`.
    pub singular: &'a str,
    /// The abbreviations that kubectl accepts for the resource, such as `po`.
    pub short_names: &'a [String],
    /// The categories that include the resource, such as `all`.
    pub categories: &'a [String],
    /// Whether the resource's objects belong to a namespace.
    pub namespaced: bool,
    /// The verbs that the resource supports.
    pub verbs: Vec<&'static str>,
    /// The subresources of the resource, in the order of discovery.
    pub subresources: Vec<SubresourceDiscoveryInfo<'a>>,
    /// The stored group, version and kind, from which `storageVersionHash` is computed. Empty for a resource that is
    /// not stored.
    pub storage: String,
    /// Identifies the resource's OpenAPI schema.
    pub schema: OpenApiType<'a>,
}

/// Returns the built-in resources.
pub fn builtin() -> Vec<DiscoveryApiResource<'static>> {
    let kinds = ServedKindSet::builtin();
    let views = kinds
        .served_versions()
        .filter_map(|view| Some(from_served_version(view, kinds.by_resource(view.storage_group, view.plural)?)));
    let shown =
        DiscoveryApiResource { verbs: vec!["get", "list"], storage: String::new(), ..from_kind(&COMPONENT_STATUS) };
    kinds.all().map(from_kind).chain(views).chain(kinds.reviews().map(from_review)).chain([shown]).collect()
}

/// Returns all served resources: the built-in ones, and each served version of the custom ones.
pub fn all(kinds: &ServedKindSet) -> Vec<DiscoveryApiResource<'_>> {
    let mut all: Vec<DiscoveryApiResource<'_>> = builtin();
    for kind in kinds.custom_resources().flat_map(|resource| resource.served()) {
        let verbs = if kinds.is_terminating(&kind.group, &kind.plural) { TERMINATING_VERBS } else { CUSTOM_VERBS };
        let stored = kinds.by_resource(&kind.group, &kind.plural).map_or(&kind.version, |stored| &stored.version);
        let storage = format!("{}/{stored}/{}", kind.group, kind.kind);
        all.push(DiscoveryApiResource { verbs: verbs.to_vec(), storage, ..from_kind(kind) });
    }
    all
}

/// Returns the schemas of request bodies that have no resource of their own, such as `TokenRequest`.
pub fn subresource_body_schemas<'a>() -> [OpenApiType<'a>; 1] {
    [OpenApiType::Review(&TOKEN_REQUEST)]
}

impl DiscoveryApiResource<'_> {
    /// Returns the URL prefix of the resource's group and version, such as `api/v1` or `apis/apps/v1`.
    pub fn path_prefix(&self) -> String {
        path_prefix(self.group, self.version)
    }

    /// Returns whether the resource supports a verb.
    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }

    /// Returns whether the resource's kind was defined at run time.
    pub fn is_custom(&self) -> bool {
        matches!(self.schema, OpenApiType::Kind(kind) if kind.is_custom())
    }

    /// Returns whether the resource has a `status` subresource.
    pub fn has_status(&self) -> bool {
        self.subresources.iter().any(|sub| sub.name == "status")
    }
}

/// Returns the URL prefix of a group and version, such as `api/v1` or `apis/apps/v1`.
pub fn path_prefix(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// Returns the resource of a kind in the version of that kind.
pub fn from_kind(kind: &Kind) -> DiscoveryApiResource<'_> {
    DiscoveryApiResource {
        group: &kind.group,
        version: &kind.version,
        kind: &kind.kind,
        plural: &kind.plural,
        singular: &kind.singular,
        short_names: &kind.short_names,
        categories: &kind.categories,
        namespaced: kind.namespaced,
        verbs: VERBS
            .iter()
            .copied()
            .filter(|verb| *verb != DELETE_COLLECTION || kind.supports_delete_collection())
            .collect(),
        subresources: subresources(kind),
        storage: format!("{}/{}/{}", kind.group, kind.version, kind.kind),
        schema: OpenApiType::Kind(kind),
    }
}

fn from_served_version<'a>(view: &'static NonStorageApiVersion, kind: &'a Kind) -> DiscoveryApiResource<'a> {
    let mut subresources = subresources(kind);
    for sub in subresources.iter_mut().filter(|sub| sub.group == kind.group && sub.version == kind.version) {
        (sub.group, sub.version) = (view.group, view.version);
    }
    DiscoveryApiResource {
        group: view.group,
        version: view.version,
        kind: view.kind,
        subresources,
        schema: OpenApiType::View(view),
        ..from_kind(kind)
    }
}

fn from_review<'a>(review: &'static VirtualKind) -> DiscoveryApiResource<'a> {
    DiscoveryApiResource {
        group: review.group,
        version: review.version,
        kind: review.kind,
        plural: review.plural,
        singular: review.singular,
        short_names: &[],
        categories: &[],
        namespaced: review.namespaced,
        verbs: vec!["create"],
        subresources: Vec::new(),
        storage: String::new(),
        schema: OpenApiType::Review(review),
    }
}

fn subresources(kind: &Kind) -> Vec<SubresourceDiscoveryInfo<'_>> {
    let mut out: Vec<SubresourceDiscoveryInfo<'_>> = kind.subresources.clone();
    if kind.scale.is_some() {
        out.push(SubresourceDiscoveryInfo {
            name: "scale",
            group: "autoscaling",
            version: "v1",
            kind: "Scale",
            verbs: UPDATE_SUBRESOURCE_VERBS,
        });
    }
    if kind.status {
        let group = &*kind.group;
        let version = &*kind.version;
        let kind = &*kind.kind;
        out.push(SubresourceDiscoveryInfo { name: "status", group, version, kind, verbs: UPDATE_SUBRESOURCE_VERBS });
    }
    out.sort_by_key(|sub| sub.name);
    if kind.is_custom() {
        // Kubernetes lists `status` before `scale` for a custom resource.
        out.reverse();
    }
    out
}
