//! API discovery, in the aggregated format (v2, v2beta1) and the legacy format, generated from the list of served
//! resources.
//!
//! The `Accept` header selects the format, and clients recognize it by the Content-Type of the response. The resources
//! of a version are serialized once per kind registry, and the lists of groups are joined from them for each request.
//!
//! **Invariant:** an aggregated API server that is unavailable only marks its own version as `Stale`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::response::Response;
use control::aggregation::{RemoteApiService, local_priorities};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use objects::crd::compare_versions;
use objects::{ServedKindSet, meta};
use serde_json::{Value, json};

use crate::aggregation::documents::RemoteDocumentCache;
use crate::discovery::served::{self, DiscoveryApiResource};
use crate::metrics_api::local_api::VirtualGroup;
use crate::response::status::{Result, StatusError};

const JSON: &str = "application/json";
/// The group and version priority of the built-in metrics APIs, as metrics-server registers them.
const COMPUTED_PRIORITIES: (i64, i64) = (100, 100);
const AGGREGATED_V2_MEDIA_TYPE: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const AGGREGATED_V2BETA1_MEDIA_TYPE: &str = "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList";

fn respond(body: String, media_type: &'static str, headers: &HeaderMap) -> Response {
    let tag = etag(body.as_bytes());
    let is_cached = headers.get(header::IF_NONE_MATCH).is_some_and(|given| *given == tag);
    let mut response = Response::new(if is_cached { Body::empty() } else { Body::from(body) });
    if is_cached {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    let out = response.headers_mut();
    out.insert(header::ETAG, tag);
    out.insert(header::VARY, HeaderValue::from_static("Accept"));
    out.insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
    out.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Computes a strong `ETag` for a body. All masters of the same version compute the same value.
pub fn etag(body: &[u8]) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{:016X}\"", hash(body))).unwrap_or_else(|_| HeaderValue::from_static("\"0\""))
}

/// Computes a non-cryptographic 64-bit hash that is the same on all masters of one version.
pub fn hash(body: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    hasher.finish()
}

/// The discovery documents of the API versions that this server serves itself. They are built on first use.
pub struct LocalDiscovery {
    kinds: Arc<ServedKindSet>,
    /// The documents by API group and version.
    versions: OnceLock<BTreeMap<(String, String), LocalVersionDiscovery>>,
}

/// The serialized discovery documents of one API version.
struct LocalVersionDiscovery {
    /// The `APIResourceList`.
    legacy: String,
    /// The `APIVersionDiscovery`.
    aggregated: String,
    /// Whether this is a built-in metrics API, which an installed server replaces in all versions.
    is_computed: bool,
}

/// One version in the list of API groups.
struct DiscoveredVersion<'a> {
    name: &'a str,
    /// The priority of the group, and that of the version within it.
    priorities: (i64, i64),
    /// The serialized `APIVersionDiscovery`, or `None` if the version's resources are unknown.
    aggregated: Option<&'a str>,
}

/// An API group with its versions, of which the first is preferred.
type DiscoveredGroup<'a> = (&'a str, Vec<DiscoveredVersion<'a>>);

/// Returns a cache of the serialized `APIVersionDiscovery` of each aggregated API server.
pub fn remote_version_cache() -> RemoteDocumentCache<String> {
    RemoteDocumentCache::new(RemoteApiService::path, |api, list| {
        Some(from_resource_list(api, &serde_json::from_slice(list).ok()?)?.to_string())
    })
}

/// Returns whether the client prefers aggregated discovery, which lists the resources of aggregated API servers.
pub fn wants_aggregated(headers: &HeaderMap) -> bool {
    accepted_formats(headers).first().is_some_and(Option::is_some)
}

impl LocalDiscovery {
    /// Creates the discovery of the given kinds and of the metrics APIs.
    pub fn new(kinds: Arc<ServedKindSet>) -> Self {
        Self { kinds, versions: OnceLock::new() }
    }

    /// Returns whether the documents have been built, so that serving one is cheap.
    pub fn is_built(&self) -> bool {
        self.versions.get().is_some()
    }

    fn versions(&self) -> &BTreeMap<(String, String), LocalVersionDiscovery> {
        self.versions.get_or_init(|| {
            let mut resources: BTreeMap<(&str, &str), Vec<DiscoveryApiResource<'_>>> = BTreeMap::new();
            for resource in served::all(&self.kinds) {
                resources.entry((resource.group, resource.version)).or_default().push(resource);
            }
            let mut versions = BTreeMap::new();
            let mut add = |(group, version): (&str, &str), legacy: &Value, aggregated: &Value, is_computed| {
                let legacy = legacy.to_string();
                let aggregated = aggregated.to_string();
                let documents = LocalVersionDiscovery { legacy, aggregated, is_computed };
                versions.insert((group.to_owned(), version.to_owned()), documents);
            };
            for (&(group, version), served) in &resources {
                let entries: Vec<Value> = served.iter().map(aggregated_resource).collect();
                let aggregated = json!({"version": version, "resources": entries, "freshness": "Current"});
                add((group, version), &resource_list(served, group, version), &aggregated, false);
            }
            for api in VirtualGroup::ALL {
                add(api.group_version(), &api.resource_list(), &api.aggregated_group()["versions"][0], true);
            }
            versions
        })
    }

    /// Returns the local and the aggregated API groups that `is_wanted` selects, in the order of their priority.
    fn groups<'a>(
        &'a self,
        remotes: &'a [RemoteApiService],
        remote_versions: &'a [Option<Arc<String>>],
        is_wanted: impl Fn(&str) -> bool,
    ) -> Vec<DiscoveredGroup<'a>> {
        let mut groups: BTreeMap<&str, Vec<DiscoveredVersion<'a>>> = BTreeMap::new();
        for ((group, name), local) in self.versions().iter().filter(|((group, _), _)| is_wanted(group.as_str())) {
            if !local.is_replaced(group, name, remotes) {
                let priorities = if local.is_computed { COMPUTED_PRIORITIES } else { local_priorities(group, name) };
                let version = DiscoveredVersion { name, priorities, aggregated: Some(local.aggregated.as_str()) };
                groups.entry(group.as_str()).or_default().push(version);
            }
        }
        for (index, api) in remotes.iter().enumerate().filter(|(_, api)| is_wanted(api.group.as_str())) {
            let aggregated = remote_versions.get(index).and_then(Option::as_ref).map(|text| text.as_str());
            let priorities = (api.group_priority, api.version_priority);
            let version = DiscoveredVersion { name: &api.version, priorities, aggregated };
            groups.entry(api.group.as_str()).or_default().push(version);
        }
        let mut groups: Vec<DiscoveredGroup<'a>> = groups.into_iter().collect();
        for (_, versions) in &mut groups {
            versions.sort_by(|a, b| b.priorities.1.cmp(&a.priorities.1).then_with(|| compare_versions(b.name, a.name)));
        }
        groups.sort_by_key(|(_, versions)| Reverse(versions.iter().map(|version| version.priorities.0).max()));
        groups
    }

    /// Serves the discovery document at `path`, which has no trailing slash. `remote_versions` are the cached documents
    /// of the aggregated API servers `remotes`; only the aggregated format of `/apis` needs them.
    ///
    /// # Errors
    /// 404 if there is no such document, 406 if the client accepts none of its formats.
    pub fn serve(
        &self,
        path: &str,
        headers: &HeaderMap,
        remotes: &[RemoteApiService],
        remote_versions: &[Option<Arc<String>>],
    ) -> Result<Response> {
        let formats = accepted_formats(headers);
        let is_root = matches!(path, "/api" | "/apis");
        if let Some(Some(version)) = formats.first().filter(|_| is_root) {
            let groups = self.groups(remotes, remote_versions, |group| group.is_empty() == (path == "/api"));
            let items = groups.iter().map(aggregated_group).collect::<Vec<_>>().join(",");
            let head = format!(r#""kind":"APIGroupDiscoveryList","apiVersion":"apidiscovery.k8s.io/{version}""#);
            let media_type = if *version == "v2" { AGGREGATED_V2_MEDIA_TYPE } else { AGGREGATED_V2BETA1_MEDIA_TYPE };
            return Ok(respond(format!(r#"{{{head},"metadata":{{}},"items":[{items}]}}"#), media_type, headers));
        }
        let body = self.legacy_document(path, remotes).ok_or_else(StatusError::no_such_path)?;
        if formats.contains(&None) { Ok(respond(body, JSON, headers)) } else { Err(StatusError::not_acceptable(JSON)) }
    }

    fn legacy_document(&self, path: &str, remotes: &[RemoteApiService]) -> Option<String> {
        let resources = |group: &str, version: &str| {
            let local = self.versions().get(&(group.to_owned(), version.to_owned()))?;
            (!local.is_replaced(group, version, remotes)).then(|| local.legacy.clone())
        };
        let document = match path.split('/').collect::<Vec<_>>()[..] {
            ["", "api"] => json!({
                "kind": "APIVersions", "versions": ["v1"],
                "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": ""}],
            }),
            ["", "api", version] => return resources("", version),
            ["", "apis"] => {
                let groups = self.groups(remotes, &[], |group| !group.is_empty());
                let groups: Vec<Value> = groups.iter().map(group_entry).collect();
                json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
            }
            ["", "apis", name] => {
                let mut entry = group_entry(self.groups(remotes, &[], |group| group == name).first()?);
                entry["kind"] = "APIGroup".into();
                entry["apiVersion"] = "v1".into();
                entry
            }
            ["", "apis", group, version] if !group.is_empty() => return resources(group, version),
            _ => return None,
        };
        Some(document.to_string())
    }
}

impl LocalVersionDiscovery {
    fn is_replaced(&self, group: &str, version: &str, remotes: &[RemoteApiService]) -> bool {
        remotes.iter().any(|api| api.group == group && (api.version == version || self.is_computed))
    }
}

/// Returns the discovery formats that the client accepts, in its order: `Some` is an aggregated version, `None` the
/// legacy format.
fn accepted_formats(headers: &HeaderMap) -> Vec<Option<&'static str>> {
    let accepts: Vec<&str> = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect();
    if accepts.is_empty() {
        return vec![None];
    }
    accepts
        .iter()
        .flat_map(|accept| accept.split(','))
        .filter_map(|clause| {
            let mut parts = clause.split(';').map(str::trim);
            let media = parts.next()?;
            if !matches!(media, "application/json" | "application/*" | "*/*") {
                return None;
            }
            let parameters: Vec<&str> = parts.collect();
            if !parameters.iter().any(|p| p.starts_with("as=") || p.starts_with("g=")) {
                return Some(None);
            }
            let aggregated =
                parameters.contains(&"g=apidiscovery.k8s.io") && parameters.contains(&"as=APIGroupDiscoveryList");
            // `profile=nopeer` can be ignored, because the documents never include resources of peer servers.
            match parameters.iter().find_map(|p| p.strip_prefix("v=")) {
                Some("v2") if aggregated => Some(Some("v2")),
                Some("v2beta1") if aggregated => Some(Some("v2beta1")),
                _ => None,
            }
        })
        .collect()
}

fn group_entry((group, versions): &DiscoveredGroup<'_>) -> Value {
    let entry = |version: &str| json!({"groupVersion": format!("{group}/{version}"), "version": version});
    let versions: Vec<Value> = versions.iter().map(|version| entry(version.name)).collect();
    json!({"name": group, "preferredVersion": versions.first(), "versions": versions})
}

fn resource_list(served: &[DiscoveryApiResource<'_>], group: &str, version: &str) -> Value {
    let mut resources = Vec::new();
    for resource in served {
        let mut out = json!({
            "name": resource.plural, "singularName": resource.singular, "namespaced": resource.namespaced,
            "kind": resource.kind, "verbs": resource.verbs,
        });
        if !resource.short_names.is_empty() {
            out["shortNames"] = json!(resource.short_names);
        }
        if !resource.categories.is_empty() {
            out["categories"] = json!(resource.categories);
        }
        if !resource.storage.is_empty() {
            out["storageVersionHash"] = storage_hash(&resource.storage).into();
        }
        resources.push(out);
        for sub in &resource.subresources {
            let mut out = json!({
                "name": format!("{}/{}", resource.plural, sub.name), "singularName": "",
                "namespaced": resource.namespaced, "kind": sub.kind, "verbs": sub.verbs,
            });
            if (sub.group, sub.version) != (resource.group, resource.version) {
                out["group"] = sub.group.into();
                out["version"] = sub.version.into();
            }
            resources.push(out);
        }
    }
    let group_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": resources})
}

/// Computes `storageVersionHash`, which lets clients detect that a resource's storage version changed.
fn storage_hash(storage: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, storage.as_bytes());
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, &digest.as_ref()[..8])
}

/// Serializes the `APIGroupDiscovery` of a group.
fn aggregated_group((group, versions): &DiscoveredGroup<'_>) -> String {
    let metadata = if group.is_empty() { json!({}) } else { json!({"name": group}) };
    let versions = versions.iter().map(|version| match version.aggregated {
        Some(document) => document.to_owned(),
        None => json!({"version": version.name, "freshness": "Stale"}).to_string(),
    });
    format!(r#"{{"metadata":{metadata},"versions":[{}]}}"#, versions.collect::<Vec<_>>().join(","))
}

/// Converts the `APIResourceList` of an aggregated API server to an `APIVersionDiscovery`. Only values of the right
/// type are copied, because one malformed entry would make clients reject the discovery of all groups.
fn from_resource_list(api: &RemoteApiService, list: &Value) -> Option<Value> {
    list.as_object()?;
    let mut resources: BTreeMap<&str, Value> = BTreeMap::new();
    for entry in meta::list(list, &["resources"]) {
        let text = |field: &str, default: &str| -> String {
            Some(meta::text(entry, &[field])).filter(|text| !text.is_empty()).unwrap_or(default).to_owned()
        };
        let texts = |field: &str| -> Value {
            meta::list(entry, &[field]).iter().filter(|item| item.is_string()).cloned().collect()
        };
        let group = text("group", &api.group);
        let version = text("version", &api.version);
        let kind = json!({"group": group, "version": version, "kind": text("kind", "")});
        let name = entry["name"].as_str()?;
        let (plural, subresource) = name.split_once('/').unwrap_or((name, ""));
        let resource = resources.entry(plural).or_insert_with(|| {
            json!({
                "resource": plural, "responseKind": {"group": "", "version": "", "kind": ""},
                "scope": if entry["namespaced"] == true { "Namespaced" } else { "Cluster" },
                "singularResource": "", "verbs": [], "subresources": [],
            })
        });
        if subresource.is_empty() {
            resource["responseKind"] = kind;
            resource["singularResource"] = text("singularName", "").into();
            for field in ["verbs", "shortNames", "categories"] {
                resource[field] = texts(field);
            }
        } else if let Some(subresources) = resource["subresources"].as_array_mut() {
            subresources.push(json!({"subresource": subresource, "responseKind": kind, "verbs": texts("verbs")}));
        }
    }
    let resources: Vec<Value> = resources.into_values().collect();
    Some(json!({"version": api.version, "resources": resources, "freshness": "Current"}))
}

fn aggregated_resource(resource: &DiscoveryApiResource<'_>) -> Value {
    let response = |group: &str, version: &str, kind: &str| json!({"group": group, "version": version, "kind": kind});
    let subs: Vec<Value> = resource
        .subresources
        .iter()
        .map(|sub| {
            json!({
                "subresource": sub.name,
                "responseKind": response(sub.group, sub.version, sub.kind),
                "verbs": sub.verbs,
            })
        })
        .collect();
    let mut out = json!({
        "resource": resource.plural,
        "responseKind": response(resource.group, resource.version, resource.kind),
        "scope": if resource.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": resource.singular,
        "verbs": resource.verbs,
    });
    for (field, names) in [("shortNames", resource.short_names), ("categories", resource.categories)] {
        if !names.is_empty() {
            out[field] = json!(names);
        }
    }
    if !subs.is_empty() {
        out["subresources"] = subs.into();
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_header_selects_the_discovery_format() {
        let discovery = LocalDiscovery::new(ServedKindSet::builtin().clone());
        let both = format!("{AGGREGATED_V2_MEDIA_TYPE},{AGGREGATED_V2BETA1_MEDIA_TYPE},application/json");
        let peer =
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList;profile=nopeer,application/json";
        for (path, accept, want) in [
            ("/api", both.as_str(), Some(AGGREGATED_V2_MEDIA_TYPE)),
            ("/apis", peer, Some(AGGREGATED_V2_MEDIA_TYPE)),
            ("/apis", AGGREGATED_V2BETA1_MEDIA_TYPE, Some(AGGREGATED_V2BETA1_MEDIA_TYPE)),
            ("/apis", "application/json", Some("application/json")),
            ("/apis", "*/*", Some("application/json")),
            ("/apis/apps/v1", AGGREGATED_V2_MEDIA_TYPE, None),
            ("/apis/apps/v1", "application/json, */*", Some("application/json")),
            ("/api/v1", both.as_str(), Some("application/json")),
        ] {
            let mut headers = HeaderMap::new();
            headers
                .insert(header::ACCEPT, HeaderValue::from_str(accept).unwrap_or_else(|_| HeaderValue::from_static("")));
            let got = discovery.serve(path, &headers, &[], &[]).ok();
            let media = got.as_ref().and_then(|r| r.headers().get(header::CONTENT_TYPE)).and_then(|v| v.to_str().ok());
            assert_eq!(media, want, "{path} {accept}");
            if let Some(tag) = got.and_then(|r| r.headers().get(header::ETAG).cloned()) {
                headers.insert(header::IF_NONE_MATCH, tag);
                let again = discovery.serve(path, &headers, &[], &[]).ok().map(|r| r.status());
                assert_eq!(again, Some(StatusCode::NOT_MODIFIED), "{path} {accept}");
            }
        }
        assert!(discovery.serve("/apis/nothing", &HeaderMap::new(), &[], &[]).is_err());
    }
}
