//! Serves OpenAPI v3 and v2 for the built-in kinds, the CustomResourceDefinitions and the aggregated API servers.
//!
//! A document is joined from fragments for each request. A fragment is generated on first use and kept compressed until
//! its source changes, so a changed definition costs only its own fragment.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, LazyLock, OnceLock};

use axum::body::Body;
use axum::response::Response;
use control::aggregation::RemoteApiService;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use objects::kinds::builtin_group_versions;
use objects::{CustomResource, ServedKindSet};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::fragment::{OpenApiDocument, OpenApiFormat, OpenApiFragment};
use super::groups::{etag, hash};
use super::{custom_schema, served, swagger, v3};
use crate::aggregation::documents::RemoteDocumentCache;
use crate::aggregation::transport::AggregatedApiTransport;
use crate::request::negotiate;
use crate::request::query::QueryParams;
use crate::response::status::{Result, StatusError};
use crate::workers::WorkerHandle;

const JSON: &str = "application/json";

/// The OpenAPI fragments that one API server has generated or fetched.
pub struct OpenApiDocuments {
    /// Identifies the binary in the URLs of documents.
    build: String,
    transport: Arc<dyn AggregatedApiTransport>,
    fragments: Mutex<BTreeMap<(FragmentSource, OpenApiFormat), Arc<CachedFragment>>>,
    /// The URL at which each aggregated API server publishes its v3 document.
    remote_v3_urls: RemoteDocumentCache<String>,
    remote_v2: RemoteDocumentCache<RemoteV2Fragment>,
}

/// A fragment once it has been generated. Requests that need it at the same time wait for one of them.
type CachedFragment = OnceLock<io::Result<OpenApiFragment>>;

/// The resources that one fragment of an OpenAPI document describes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum FragmentSource {
    /// The built-in resources below a URL prefix such as `apis/apps/v1`, or all of them if it is empty.
    Builtin(String),
    /// `ObjectMeta`, for a v3 document without built-in resources.
    Metadata,
    /// One version of the custom resource with this fingerprint, or all its versions if the version is empty.
    Custom { group: String, plural: String, fingerprint: u64, version: String },
}

/// The part of an aggregated API server's v2 document that belongs to one APIService.
struct RemoteV2Fragment {
    /// The paths, in JSON and in protobuf.
    paths: [OpenApiFragment; 2],
    /// Each definition that is not built in, by name, in JSON and in protobuf.
    definitions: Vec<(String, [OpenApiFragment; 2])>,
}

/// One request for an OpenAPI document, with what is served at its time.
pub struct OpenApiRequest<'a> {
    /// The served kinds.
    pub kinds: &'a ServedKindSet,
    /// All aggregated API servers.
    pub remotes: &'a [RemoteApiService],
    /// The query parameters of the request.
    pub query: &'a QueryParams,
    /// The HTTP headers of the request.
    pub headers: &'a HeaderMap,
    /// The request's handle on the worker pool, where fragments are generated.
    pub work: &'a WorkerHandle,
}

impl OpenApiRequest<'_> {
    /// Returns whether an aggregated API server hides the custom resources of a group and version.
    fn is_remote(&self, group: &str, version: &str) -> bool {
        self.remotes.iter().any(|api| api.group == group && api.version == version)
    }
}

impl OpenApiDocuments {
    /// Creates an empty cache. `build` identifies the binary, so that clients do not reuse documents of another.
    pub fn new(build: String, transport: Arc<dyn AggregatedApiTransport>) -> Self {
        Self {
            build,
            transport,
            fragments: Mutex::default(),
            remote_v3_urls: RemoteDocumentCache::new(|_| "/openapi/v3".to_owned(), remote_v3_url),
            remote_v2: RemoteDocumentCache::new(|_| "/openapi/v2".to_owned(), remote_v2),
        }
    }

    /// Serves the OpenAPI document at `path`, which has no trailing slash.
    ///
    /// # Errors
    /// 404 if there is no such document, 406 if the client accepts none of its encodings.
    pub async fn serve(&self, path: &str, request: &OpenApiRequest<'_>) -> Result<Response> {
        let accept = request.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or("*/*");
        let accepts_json = accept.contains(JSON) || accept.contains("*/*");
        match path {
            "/openapi/v2" if swagger::wants_protobuf(accept) => self.v2(OpenApiFormat::V2Protobuf, request).await,
            "/openapi/v2" if accepts_json => self.v2(OpenApiFormat::V2Json, request).await,
            "/openapi/v2" => Err(StatusError::not_acceptable(&format!("{JSON}, {}", swagger::PROTOBUF_MEDIA_TYPE))),
            _ if !accepts_json => Err(StatusError::not_acceptable(JSON)),
            "/openapi/v3" => Ok(self.v3_index(request).await),
            "/openapi/v3/version" => {
                let body = super::v3::version_document().to_string();
                Ok(respond(etag(body.as_bytes()), JSON, false, request.headers, || Body::from(body)))
            }
            _ => match path.split('/').collect::<Vec<_>>()[..] {
                ["", "openapi", "v3", "api", version] => self.v3("", version, request).await,
                ["", "openapi", "v3", "apis", group, version] if !group.is_empty() => {
                    self.v3(group, version, request).await
                }
                _ => Err(StatusError::no_such_path()),
            },
        }
    }

    /// Returns the `hash` parameter in the URL of a v3 document. It changes whenever the document does.
    pub fn url_hash(&self, kinds: &ServedKindSet, group: &str, version: &str) -> String {
        let mut content = format!("{} {group} {version}", self.build).into_bytes();
        kinds.custom_resources_in(group).for_each(|resource| content.extend(resource.fingerprint.to_le_bytes()));
        format!("{:016X}", hash(&content))
    }

    async fn v3_index(&self, request: &OpenApiRequest<'_>) -> Response {
        let remote_urls = self.remote_v3_urls.get_all(&self.transport, request.remotes).await;
        let mut local: BTreeSet<(&str, &str)> = builtin_group_versions();
        for resource in request.kinds.custom_resources() {
            local.extend(resource.served().map(|kind| (kind.group.as_str(), kind.version.as_str())));
        }
        let mut paths = Map::new();
        for (group, version) in local.into_iter().filter(|(group, version)| !request.is_remote(group, version)) {
            let prefix = served::path_prefix(group, version);
            let url = format!("/openapi/v3/{prefix}?hash={}", self.url_hash(request.kinds, group, version));
            paths.insert(prefix, json!({"serverRelativeURL": url}));
        }
        for (api, url) in request.remotes.iter().zip(remote_urls) {
            let prefix = served::path_prefix(&api.group, &api.version);
            paths.extend(url.map(|url| (prefix, json!({"serverRelativeURL": *url}))));
        }
        let body = json!({"paths": paths}).to_string();
        respond(etag(body.as_bytes()), JSON, false, request.headers, || Body::from(body))
    }

    async fn v3(&self, group: &str, version: &str, request: &OpenApiRequest<'_>) -> Result<Response> {
        let mut sources = Vec::new();
        for resource in request.kinds.custom_resources_in(group) {
            if resource.served().any(|kind| kind.version == version) {
                sources.push(FragmentSource::custom(resource, version));
            }
        }
        if builtin_group_versions().iter().any(|builtin| *builtin == (group, version)) {
            sources.push(FragmentSource::Builtin(served::path_prefix(group, version)));
        } else if sources.is_empty() {
            return Err(StatusError::no_such_path());
        } else {
            sources.push(FragmentSource::Metadata);
        }
        let fragments = self.local_fragments(OpenApiFormat::V3, sources, request).await?;
        let is_immutable = request.query.get("hash") == self.url_hash(request.kinds, group, version);
        send(OpenApiFormat::V3, &fragments, is_immutable, request.headers)
    }

    async fn v2(&self, format: OpenApiFormat, request: &OpenApiRequest<'_>) -> Result<Response> {
        let mut sources = vec![FragmentSource::Builtin(String::new())];
        for resource in request.kinds.custom_resources() {
            if !resource.served().any(|kind| request.is_remote(&kind.group, &kind.version)) {
                sources.push(FragmentSource::custom(resource, ""));
            }
        }
        let mut fragments = self.local_fragments(format, sources, request).await?;
        let remotes = self.remote_v2.get_all(&self.transport, request.remotes).await;
        let encoding = usize::from(format == OpenApiFormat::V2Protobuf);
        let mut defined = BTreeSet::new();
        for remote in remotes.iter().flatten() {
            fragments.push(remote.paths[encoding].clone());
            // Servers share definitions such as `Status`. The first one counts.
            let new = remote.definitions.iter().filter(|(name, _)| defined.insert(name.clone()));
            fragments.extend(new.map(|(_, definition)| definition[encoding].clone()));
        }
        send(format, &fragments, false, request.headers)
    }

    /// Returns the fragments of some sources, generates those that are missing, and drops those that are outdated.
    async fn local_fragments(
        &self,
        format: OpenApiFormat,
        sources: Vec<FragmentSource>,
        request: &OpenApiRequest<'_>,
    ) -> Result<Vec<OpenApiFragment>> {
        let slots: Vec<Arc<CachedFragment>> = {
            let mut cache = self.fragments.lock();
            let before = cache.len();
            let slots = sources.iter().map(|one| cache.entry((one.clone(), format)).or_default().clone()).collect();
            if cache.len() > before {
                cache.retain(|(source, _), _| source.is_current(request.kinds));
            }
            slots
        };
        let mut fragments = Vec::new();
        for (source, slot) in sources.iter().zip(&slots) {
            let bytes = if slot.get().is_some() { 0 } else { usize::MAX };
            let fragment =
                request.work.run(bytes, || slot.get_or_init(|| source.generate(format, request.kinds))).await;
            fragments.push(fragment.as_ref().map_err(StatusError::internal)?.clone());
        }
        Ok(fragments)
    }
}

impl FragmentSource {
    fn custom(resource: &CustomResource, version: &str) -> Self {
        let group = resource.storage().group.clone();
        let plural = resource.storage().plural.clone();
        Self::Custom { group, plural, fingerprint: resource.fingerprint, version: version.to_owned() }
    }

    fn is_current(&self, kinds: &ServedKindSet) -> bool {
        let Self::Custom { group, plural, fingerprint, .. } = self else { return true };
        kinds.custom_resource(group, plural).is_some_and(|resource| resource.fingerprint == *fingerprint)
    }

    fn generate(&self, format: OpenApiFormat, kinds: &ServedKindSet) -> io::Result<OpenApiFragment> {
        let is_v2 = format != OpenApiFormat::V3;
        let (paths, schemas) = match self {
            Self::Metadata => (json!({}), v3::metadata_schemas()),
            Self::Builtin(prefix) => {
                let mut resources = served::builtin();
                resources.retain(|resource| prefix.is_empty() || resource.path_prefix() == *prefix);
                let schemas = v3::builtin_schemas(&resources);
                (v3::paths(&resources), if is_v2 { swagger::convert_schemas(&schemas) } else { schemas })
            }
            Self::Custom { group, plural, version, .. } => {
                let resource = kinds.custom_resource(group, plural).ok_or(io::ErrorKind::NotFound)?;
                let definition = &resource.definition;
                let mut resources = Vec::new();
                let mut schemas = Map::new();
                for (declared, schema) in definition.versions.iter().zip(definition.openapi_schemas()?) {
                    let is_wanted = declared.served && (version.is_empty() || declared.name == *version);
                    let Some(kind) = resource.version(&declared.name).filter(|_| is_wanted) else { continue };
                    resources.push(served::from_kind(kind));
                    if let Value::Object(published) = custom_schema::schemas(kind, schema, is_v2) {
                        schemas.extend(published);
                    }
                }
                (v3::paths(&resources), schemas.into())
            }
        };
        OpenApiFragment::new(format, &if is_v2 { swagger::convert_paths(&paths) } else { paths }, &schemas)
    }
}

/// Finds the URL of an APIService's document in the v3 index of its server.
fn remote_v3_url(api: &RemoteApiService, index: &[u8]) -> Option<String> {
    let index = serde_json::from_slice::<Value>(index).ok()?;
    let prefix = served::path_prefix(&api.group, &api.version);
    let url = index["paths"][&prefix]["serverRelativeURL"].as_str()?;
    Some(match url.split_once("?hash=").filter(|(_, hash)| hash.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
        Some((_, hash)) => format!("/openapi/v3/{prefix}?hash={hash}"),
        None => format!("/openapi/v3/{prefix}"),
    })
}

/// Extracts an APIService's paths and the definitions that they need from the v2 document of its server. Returns `None`
/// if a reference leads nowhere, because clients would then reject the whole merged document.
fn remote_v2(api: &RemoteApiService, document: &[u8]) -> Option<RemoteV2Fragment> {
    static BUILTIN_NAMES: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        v3::builtin_schemas(&served::builtin()).as_object().into_iter().flat_map(Map::keys).cloned().collect()
    });
    let document = serde_json::from_slice::<Value>(document).ok()?;
    let prefix = format!("{}/", api.path());
    let own = document["paths"].as_object()?.iter().filter(|(path, _)| path.starts_with(&prefix));
    let mut paths: Value = own.map(|(path, item)| (path.clone(), item.clone())).collect();
    swagger::inline_parameters(&mut paths, &document["parameters"]);
    let encode = |paths: &Value, definitions: &Value| {
        let [json, protobuf] =
            [OpenApiFormat::V2Json, OpenApiFormat::V2Protobuf].map(|to| OpenApiFragment::new(to, paths, definitions));
        Some([json.ok()?, protobuf.ok()?])
    };
    let mut definitions = Vec::new();
    let mut seen = BTreeSet::new();
    let mut needed = Vec::new();
    swagger::collect_references(&paths, &mut needed);
    while let Some(name) = needed.pop() {
        if !BUILTIN_NAMES.contains(name) && seen.insert(name) {
            let definition = document["definitions"].get(name)?;
            swagger::collect_references(definition, &mut needed);
            definitions.push((name.to_owned(), encode(&json!({}), &json!({name: definition}))?));
        }
    }
    Some(RemoteV2Fragment { paths: encode(&paths, &json!({}))?, definitions })
}

fn send(
    format: OpenApiFormat,
    fragments: &[OpenApiFragment],
    is_immutable: bool,
    headers: &HeaderMap,
) -> Result<Response> {
    let document = OpenApiDocument::new(format, fragments).map_err(StatusError::internal)?;
    let media_type = if format == OpenApiFormat::V2Protobuf { swagger::PROTOBUF_MEDIA_TYPE } else { JSON };
    let tag = etag(&document.content_hash().to_le_bytes());
    let is_gzip = negotiate::accepts_gzip(headers);
    let body = || if is_gzip { document.into_gzip() } else { document.into_plain() };
    let mut response = respond(tag, media_type, is_immutable, headers, body);
    if is_gzip && response.status() == StatusCode::OK {
        response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Ok(response)
}

fn respond(
    tag: HeaderValue,
    media_type: &'static str,
    is_immutable: bool,
    headers: &HeaderMap,
    body: impl FnOnce() -> Body,
) -> Response {
    let is_cached = headers.get(header::IF_NONE_MATCH).is_some_and(|given| *given == tag);
    let mut response = Response::new(if is_cached { Body::empty() } else { body() });
    if is_cached {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    let out = response.headers_mut();
    out.insert(header::ETAG, tag);
    out.insert(header::VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    out.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    let cache = if is_immutable { "public, immutable" } else { "no-cache, private" };
    out.insert(header::CACHE_CONTROL, HeaderValue::from_static(cache));
    response
}
