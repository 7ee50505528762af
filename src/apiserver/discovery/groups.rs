//! API discovery, in the aggregated format (v2, v2beta1) and the legacy format, generated from the list of served
//! resources.
//!
//! The `Accept` header selects the format, and clients recognize it by the Content-Type of the response. All documents
//! are serialized once per kind registry and served with an `ETag`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use objects::ServedKindSet;
use serde_json::{Value, json};

use crate::discovery::served::{self, DiscoveryApiResource};
use crate::metrics_api::local_api::VirtualMetricsApiGroup;
use crate::response::status::{Result, StatusError};

const AGGREGATED_V2_MEDIA_TYPE: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const AGGREGATED_V2BETA1_MEDIA_TYPE: &str = "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList";

/// A serialized discovery document with its `ETag` and media type.
struct DiscoveryDocument {
    body: Bytes,
    etag: HeaderValue,
    media_type: &'static str,
}

impl DiscoveryDocument {
    fn new(value: &Value, media: &'static str) -> Self {
        let body = Bytes::from(value.to_string());
        Self { etag: etag(&body), body, media_type: media }
    }

    fn respond(&self, headers: &HeaderMap) -> Response {
        let same = headers.get(header::IF_NONE_MATCH).is_some_and(|tag| *tag == self.etag);
        let mut response = Response::new(if same { Body::empty() } else { Body::from(self.body.clone()) });
        if same {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        }
        let out = response.headers_mut();
        out.insert(header::ETAG, self.etag.clone());
        out.insert(header::VARY, HeaderValue::from_static("Accept"));
        out.insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
        out.insert(header::CONTENT_TYPE, HeaderValue::from_static(self.media_type));
        response
    }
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

/// All discovery documents by path: the legacy documents, and the aggregated documents of `/api` and `/apis`.
pub struct DiscoveryDocuments {
    legacy: BTreeMap<String, DiscoveryDocument>,
    aggregated: BTreeMap<(&'static str, &'static str), DiscoveryDocument>,
}

/// An API group and its versions, with the preferred version first.
struct DiscoveryGroup<'a> {
    name: &'a str,
    versions: Vec<&'a str>,
}

fn collect_groups<'a>(served: &[DiscoveryApiResource<'a>]) -> Vec<DiscoveryGroup<'a>> {
    let mut groups: Vec<DiscoveryGroup<'a>> = Vec::new();
    for &DiscoveryApiResource { group, version, .. } in served {
        match groups.iter_mut().find(|known| known.name == group) {
            None => groups.push(DiscoveryGroup { name: group, versions: vec![version] }),
            Some(known) if !known.versions.contains(&version) => known.versions.push(version),
            Some(_) => {}
        }
    }
    groups
}

impl DiscoveryDocuments {
    /// Builds the discovery documents for the given kinds and for the metrics APIs.
    pub fn new(kinds: &ServedKindSet) -> Self {
        let served = served::all(kinds);
        let all = collect_groups(&served);
        let (core, groups): (Vec<_>, Vec<_>) = all.iter().partition(|group| group.name.is_empty());
        let mut legacy = BTreeMap::new();
        let mut put =
            |path: String, value: &Value| legacy.insert(path, DiscoveryDocument::new(value, "application/json"));
        put(
            "/api".into(),
            &json!({
                "kind": "APIVersions", "versions": ["v1"],
                "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": ""}],
            }),
        );
        let local_groups = VirtualMetricsApiGroup::ALL.map(VirtualMetricsApiGroup::group_version);
        let local_groups = local_groups.map(|(name, version)| DiscoveryGroup { name, versions: vec![version] });
        let every = || groups.iter().copied().chain(&local_groups);
        let entries: Vec<Value> = every().map(group_entry).collect();
        put("/apis".into(), &json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": entries}));
        for (group, entry) in every().zip(&entries) {
            let mut entry = entry.clone();
            entry["kind"] = "APIGroup".into();
            entry["apiVersion"] = "v1".into();
            put(format!("/apis/{}", group.name), &entry);
        }
        for group in &all {
            for version in &group.versions {
                put(
                    format!("/{}", served::path_prefix(group.name, version)),
                    &resource_list(&served, group.name, version),
                );
            }
        }
        for api in VirtualMetricsApiGroup::ALL {
            let (group, version) = api.group_version();
            put(format!("/apis/{group}/{version}"), &api.resource_list());
        }
        let mut aggregated = BTreeMap::new();
        for (version, media) in [("v2", AGGREGATED_V2_MEDIA_TYPE), ("v2beta1", AGGREGATED_V2BETA1_MEDIA_TYPE)] {
            for (path, groups) in [("/api", &core), ("/apis", &groups)] {
                let mut items: Vec<Value> = groups.iter().map(|group| aggregated_group(&served, group)).collect();
                if path == "/apis" {
                    items.extend(VirtualMetricsApiGroup::ALL.map(VirtualMetricsApiGroup::aggregated_group));
                }
                let list = json!({
                    "kind": "APIGroupDiscoveryList",
                    "apiVersion": format!("apidiscovery.k8s.io/{version}"),
                    "metadata": {},
                    "items": items,
                });
                aggregated.insert((version, path), DiscoveryDocument::new(&list, media));
            }
        }
        Self { legacy, aggregated }
    }

    /// Serves a discovery document, or returns `None` if `path` is not a discovery path.
    pub fn serve(&self, path: &str, headers: &HeaderMap) -> Option<Result<Response>> {
        let path = path.trim_end_matches('/');
        let legacy = self.legacy.get(path)?;
        for form in accepted_formats(headers) {
            match form {
                Some(version) => {
                    let found = self.aggregated.iter().find(|((v, p), _)| *v == version && *p == path);
                    if let Some((_, document)) = found {
                        return Some(Ok(document.respond(headers)));
                    }
                }
                None => return Some(Ok(legacy.respond(headers))),
            }
        }
        Some(Err(StatusError::not_acceptable("application/json")))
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

fn resources_in<'a>(
    served: &'a [DiscoveryApiResource<'a>],
    group: &'a str,
    version: &'a str,
) -> impl Iterator<Item = &'a DiscoveryApiResource<'a>> {
    served.iter().filter(move |resource| resource.group == group && resource.version == version)
}

fn group_entry(group: &DiscoveryGroup<'_>) -> Value {
    let entry = |version: &str| json!({"groupVersion": format!("{}/{version}", group.name), "version": version});
    let versions: Vec<Value> = group.versions.iter().map(|version| entry(version)).collect();
    json!({"name": group.name, "preferredVersion": versions[0], "versions": versions})
}

fn resource_list(served: &[DiscoveryApiResource<'_>], group: &str, version: &str) -> Value {
    let mut resources = Vec::new();
    for resource in resources_in(served, group, version) {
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
                "name": format!("{}/{}", resource.plural, sub.name), "singularName": "", "namespaced": resource.namespaced,
                "kind": sub.kind, "verbs": sub.verbs,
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
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, hash(storage.as_bytes()).to_be_bytes())
}

fn aggregated_group(served: &[DiscoveryApiResource<'_>], group: &DiscoveryGroup<'_>) -> Value {
    let metadata = if group.name.is_empty() { json!({}) } else { json!({"name": group.name}) };
    let versions: Vec<Value> = group
        .versions
        .iter()
        .map(|version| {
            let resources: Vec<Value> = resources_in(served, group.name, version).map(aggregated_resource).collect();
            json!({"version": version, "resources": resources, "freshness": "Current"})
        })
        .collect();
    json!({"metadata": metadata, "versions": versions})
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
        let discovery = DiscoveryDocuments::new(ServedKindSet::builtin());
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
            let got = discovery.serve(path, &headers).and_then(Result::ok);
            let media = got.as_ref().and_then(|r| r.headers().get(header::CONTENT_TYPE)).and_then(|v| v.to_str().ok());
            assert_eq!(media, want, "{path} {accept}");
            if let Some(tag) = got.and_then(|r| r.headers().get(header::ETAG).cloned()) {
                headers.insert(header::IF_NONE_MATCH, tag);
                let again = discovery.serve(path, &headers).and_then(Result::ok).map(|r| r.status());
                assert_eq!(again, Some(StatusCode::NOT_MODIFIED), "{path} {accept}");
            }
        }
        assert!(discovery.serve("/apis/nothing", &HeaderMap::new()).is_none());
    }
}
