//! Serves OpenAPI v3, and v2 converted from it. Each kind has a schema, which `kubectl explain` shows, and operations.
//! kubectl needs a `patch` operation that names the kind and the `fieldValidation` parameter.
//!
//! A document is generated on its first request, because documents are large and most are never requested.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use objects::ServedKindSet;
use objects::schemas::OpenApiType;
use serde_json::{Map, Value, json};

use crate::config::{KUBERNETES_MAJOR, KUBERNETES_MINOR};
use crate::discovery::groups::{etag, hash};
use crate::discovery::served::{self, DiscoveryApiResource};
use crate::discovery::swagger;
use crate::request::negotiate;
use crate::request::query::QueryParams;
use crate::response::encode::compress;
use crate::response::status::{Result, StatusError};

const JSON: &str = "application/json";
const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";
const PATCH_MEDIA_TYPES: &[&str] = &[
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    STRATEGIC_MERGE_PATCH,
];

/// The OpenAPI v3 index, one v3 document per group and version, and the v2 document.
pub struct OpenApiDocuments {
    kinds: Arc<ServedKindSet>,
    index: CachedOpenApiBody,
    /// The v3 documents, keyed by path such as `api/v1` or `apis/apps/v1`.
    documents: BTreeMap<String, OnceLock<CachedOpenApiBody>>,
    v2: OnceLock<OpenApiV2Document>,
}

/// The single OpenAPI v2 document of the whole API, in both encodings.
struct OpenApiV2Document {
    json: CachedOpenApiBody,
    protobuf: CachedOpenApiBody,
}

/// A serialized OpenAPI document. It is the same for all clients, so its `ETag` and gzip form are computed only once.
struct CachedOpenApiBody {
    bytes: Bytes,
    etag: HeaderValue,
    gzip: OnceLock<Option<Bytes>>,
}

impl CachedOpenApiBody {
    fn new(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self { etag: etag(&bytes), bytes, gzip: OnceLock::new() }
    }

    fn gzip(&self) -> Option<&Bytes> {
        self.gzip.get_or_init(|| compress(&self.bytes).ok().map(Bytes::from)).as_ref()
    }
}

impl OpenApiDocuments {
    /// Builds the OpenAPI index. `build` identifies the binary. It is hashed into the document URLs together with the
    /// kinds that were defined at run time, so that clients do not reuse outdated documents.
    pub fn new(kinds: &Arc<ServedKindSet>, build: &str) -> Self {
        let (mut paths, mut documents) = (Map::new(), BTreeMap::new());
        for (prefix, resources) in resources_by_prefix(kinds) {
            let mut content = format!("{build} {prefix}");
            for one in resources.iter().filter(|resource| resource.is_custom()) {
                content += &format!(" {} {} {} {}", one.plural, one.kind, one.namespaced, one.has_status());
            }
            let url = format!("/openapi/v3/{prefix}?hash={:016X}", hash(content.as_bytes()));
            paths.insert(prefix.clone(), json!({"serverRelativeURL": url}));
            documents.insert(prefix, OnceLock::new());
        }
        let index = CachedOpenApiBody::new(json!({"paths": paths}).to_string());
        Self { kinds: kinds.clone(), index, documents, v2: OnceLock::new() }
    }

    /// Returns the v3 document at a path such as `apis/apps/v1`.
    fn v3(&self, prefix: &str) -> Option<&CachedOpenApiBody> {
        Some(self.documents.get(prefix)?.get_or_init(|| {
            CachedOpenApiBody::new(build_v3_document(&resources_by_prefix(&self.kinds)[prefix]).to_string())
        }))
    }

    fn v2(&self) -> &OpenApiV2Document {
        self.v2.get_or_init(|| {
            let parts: Vec<Value> =
                resources_by_prefix(&self.kinds).values().map(|part| build_v3_document(part)).collect();
            let all = swagger::document(parts.iter());
            OpenApiV2Document {
                json: CachedOpenApiBody::new(all.to_string()),
                protobuf: CachedOpenApiBody::new(swagger::encode(&all)),
            }
        })
    }

    /// Serves an OpenAPI document, or returns `None` if `path` is not an OpenAPI path.
    pub fn serve(&self, path: &str, query: &QueryParams, headers: &HeaderMap) -> Option<Result<Response>> {
        let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or("*/*");
        let json = accept.contains("application/json") || accept.contains("*/*");
        if path.trim_end_matches('/') == "/openapi/v2" {
            return Some(match swagger::wants_protobuf(accept) {
                true => Ok(send(&self.v2().protobuf, swagger::PROTOBUF_MEDIA_TYPE, false, headers)),
                false if json => Ok(send(&self.v2().json, JSON, false, headers)),
                false => Err(StatusError::not_acceptable(&format!("{JSON}, {}", swagger::PROTOBUF_MEDIA_TYPE))),
            });
        }
        let rest = path.strip_prefix("/openapi/v3")?;
        let page = match rest.trim_matches('/') {
            "" => &self.index,
            prefix => self.v3(prefix)?,
        };
        if !json {
            return Some(Err(StatusError::not_acceptable(JSON)));
        }
        Some(Ok(send(page, JSON, query.has("hash"), headers)))
    }
}

/// Groups the served resources by the URL prefix of their group and version.
fn resources_by_prefix(kinds: &ServedKindSet) -> BTreeMap<String, Vec<DiscoveryApiResource<'_>>> {
    let mut groups: BTreeMap<String, Vec<DiscoveryApiResource<'_>>> = BTreeMap::new();
    for resource in served::all(kinds) {
        groups.entry(resource.path_prefix()).or_default().push(resource);
    }
    groups
}

fn send(page: &CachedOpenApiBody, media: &'static str, hashed: bool, headers: &HeaderMap) -> Response {
    let same = headers.get(header::IF_NONE_MATCH).is_some_and(|given| *given == page.etag);
    let gzip = if negotiate::accepts_gzip(headers) && !same { page.gzip() } else { None };
    let body = gzip.unwrap_or(&page.bytes).clone();
    let mut response = Response::new(if same { Body::empty() } else { Body::from(body) });
    if same {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    let out = response.headers_mut();
    if gzip.is_some() {
        out.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    out.insert(header::ETAG, page.etag.clone());
    out.insert(header::VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    out.insert(header::CONTENT_TYPE, HeaderValue::from_static(media));
    // The content behind a URL with a hash never changes.
    let cache = if hashed { "public, immutable" } else { "no-cache, private" };
    out.insert(header::CACHE_CONTROL, HeaderValue::from_static(cache));
    response
}

fn build_v3_document(resources: &[DiscoveryApiResource<'_>]) -> Value {
    let mut paths = Map::new();
    for resource in resources {
        let scope = if resource.namespaced { "namespaces/{namespace}/" } else { "" };
        let collection = format!("/{}/{scope}{}", resource.path_prefix(), resource.plural);
        let object = format!("{collection}/{{name}}");
        let operations = |actions: &[(&str, &str)]| -> Map<String, Value> {
            let there = actions.iter().filter(|(verb, _)| resource.supports(verb));
            there.map(|(_, action)| (method(action).to_owned(), operation(resource, action))).collect()
        };
        for (path, actions) in [
            (collection, &[("list", "list"), ("create", "post")][..]),
            (object.clone(), &[("get", "get"), ("update", "put"), ("patch", "patch"), ("delete", "delete")]),
        ] {
            let operations = operations(actions);
            if !operations.is_empty() {
                paths.insert(path, operations.into());
            }
        }
        if resource.has_status() {
            paths.insert(format!("{object}/status"), json!({"patch": operation(resource, "patch")}));
        }
    }
    let here = |of: &OpenApiType<'_>| {
        resources.first().is_some_and(|resource| (resource.group, resource.version) == (of.gvk().0, of.gvk().1))
    };
    let schemas = resources
        .iter()
        .map(|resource| resource.schema)
        .chain(served::subresource_body_schemas().into_iter().filter(here));
    json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": format!("v{KUBERNETES_MAJOR}.{KUBERNETES_MINOR}.0")},
        "paths": paths,
        "components": {"schemas": objects::schemas::schemas(schemas)},
    })
}

fn method(action: &str) -> &str {
    if action == "list" { "get" } else { action }
}

fn operation(resource: &DiscoveryApiResource<'_>, action: &str) -> Value {
    let (group, version, kind) = resource.schema.gvk();
    let mut out = json!({
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": kind},
        "responses": {"200": {"description": "OK"}},
    });
    if matches!(action, "post" | "put" | "patch") {
        let parameter =
            |name: &str| json!({"name": name, "in": "query", "schema": {"type": "string", "uniqueItems": true}});
        out["parameters"] = ["dryRun", "fieldManager", "fieldValidation"].into_iter().map(parameter).collect();
    }
    if action == "patch" {
        let content: Map<String, Value> = PATCH_MEDIA_TYPES
            .iter()
            .filter(|media| **media != STRATEGIC_MERGE_PATCH || !resource.is_custom())
            .map(|media| ((*media).to_owned(), json!({"schema": {"type": "object"}})))
            .collect();
        out["requestBody"] = json!({"content": content, "required": true});
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_can_be_patched_with_field_validation() {
        let openapi = OpenApiDocuments::new(ServedKindSet::builtin(), "1");
        for resource in served::all(ServedKindSet::builtin()).iter().filter(|resource| resource.supports("create")) {
            let document: Value =
                serde_json::from_slice(&openapi.v3(&resource.path_prefix()).expect("served").bytes).unwrap_or_default();
            let wanted = if resource.supports("patch") { "patch" } else { "post" };
            let found = document["paths"].as_object().into_iter().flatten().any(|(_, path)| {
                let operation = &path[wanted];
                operation["x-kubernetes-group-version-kind"]["kind"] == resource.kind
                    && operation["parameters"]
                        .as_array()
                        .is_some_and(|all| all.iter().any(|p| p["name"] == "fieldValidation"))
            });
            assert!(found, "{:?}", resource.schema);
        }
    }

    #[test]
    fn documents_are_compressed_if_the_client_accepts_gzip() {
        let openapi = OpenApiDocuments::new(ServedKindSet::builtin(), "1");
        let ask = |path: &str, encoding: &'static str| {
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(encoding))]);
            let response = openapi.serve(path, &QueryParams::default(), &headers).and_then(Result::ok).expect("served");
            let encoding = response.headers().get(header::CONTENT_ENCODING).cloned();
            let length = http_body::Body::size_hint(response.body()).exact().expect("whole");
            (encoding, length)
        };
        for path in ["/openapi/v3/apis/apps/v1", "/openapi/v2"] {
            let ((plain, long), (gzip, short)) = (ask(path, "identity"), ask(path, "gzip"));
            assert_eq!((plain, gzip), (None, Some(HeaderValue::from_static("gzip"))), "{path}");
            assert!(short > 0 && short < long / 2, "{path}: {short} of {long}");
        }
    }
}
