//! The parts of Gateway API's objects that are decoded, with the fields of the standard channel.
//!
//! A field that no code reads still matters: [`Field::decode`](super::fields::Field::decode) checks its type, and
//! rejects a member that is not declared here.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// An entry of a Gateway's `spec.addresses`.
#[derive(Deserialize, Serialize)]
pub struct GatewayAddress {
    /// The type of the address; the default is `IPAddress`.
    pub r#type: Option<String>,
    /// The requested address. Without it, any address is assigned.
    pub value: Option<String>,
}

/// An entry of a Gateway's `spec.listeners`.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ListenerSpec {
    allowed_routes: Option<AllowedRoutes>,
    hostname: Option<String>,
    name: String,
    port: i32,
    protocol: String,
    /// The TLS settings.
    pub tls: Option<ListenerTls>,
}

#[derive(Deserialize, Serialize)]
struct AllowedRoutes {
    kinds: Option<Vec<RouteGroupKind>>,
    namespaces: Option<RouteNamespaces>,
}

#[derive(Deserialize, Serialize)]
struct RouteGroupKind {
    group: Option<String>,
    kind: String,
}

#[derive(Deserialize, Serialize)]
struct RouteNamespaces {
    from: Option<FromNamespaces>,
    selector: Option<LabelSelector>,
}

#[derive(Deserialize, Serialize)]
enum FromNamespaces {
    All,
    Selector,
    Same,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct LabelSelector {
    match_expressions: Option<Vec<LabelRequirement>>,
    match_labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize, Serialize)]
struct LabelRequirement {
    key: String,
    operator: String,
    values: Option<Vec<String>>,
}

/// The `tls` of a listener.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ListenerTls {
    certificate_refs: Option<Vec<SecretReference>>,
    mode: Option<TlsMode>,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize, Serialize)]
struct SecretReference {
    group: Option<String>,
    kind: Option<String>,
    name: String,
    namespace: Option<String>,
}

#[derive(Deserialize, Serialize)]
enum TlsMode {
    Terminate,
    Passthrough,
}

/// An entry of `matches` in a rule of an HTTPRoute.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpMatch {
    headers: Option<Vec<ValueMatch>>,
    method: Option<HttpMethod>,
    path: Option<PathMatch>,
    query_params: Option<Vec<ValueMatch>>,
}

#[derive(Deserialize, Serialize)]
struct ValueMatch {
    name: String,
    r#type: Option<MatchType>,
    value: String,
}

#[derive(Deserialize, Serialize)]
enum MatchType {
    Exact,
    RegularExpression,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "UPPERCASE")]
enum HttpMethod {
    Get,
    Head,
    Post,
    Put,
    Delete,
    Connect,
    Options,
    Trace,
    Patch,
}

#[derive(Deserialize, Serialize)]
struct PathMatch {
    r#type: Option<PathMatchType>,
    value: Option<String>,
}

#[derive(Deserialize, Serialize)]
enum PathMatchType {
    Exact,
    PathPrefix,
    RegularExpression,
}

/// An entry of `matches` in a rule of a GRPCRoute.
#[derive(Deserialize, Serialize)]
pub struct GrpcMatch {
    headers: Option<Vec<ValueMatch>>,
    method: Option<MethodMatch>,
}

#[derive(Deserialize, Serialize)]
struct MethodMatch {
    method: Option<String>,
    service: Option<String>,
    r#type: Option<MatchType>,
}

/// An entry of `filters`, of one of the types that hactl supports.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RouteFilter {
    cors: Option<CorsFilter>,
    request_header_modifier: Option<HeaderFilter>,
    request_redirect: Option<RedirectFilter>,
    response_header_modifier: Option<HeaderFilter>,
    r#type: String,
    url_rewrite: Option<RewriteFilter>,
}

/// The settings of a CORS filter.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CorsFilter {
    /// Whether cross-origin requests may carry credentials.
    pub allow_credentials: Option<bool>,
    allow_headers: Option<Vec<String>>,
    allow_methods: Option<Vec<String>>,
    allow_origins: Option<Vec<String>>,
    expose_headers: Option<Vec<String>>,
    /// How long a client may cache a preflight response, in seconds.
    pub max_age: Option<i32>,
}

#[derive(Deserialize, Serialize)]
struct HeaderFilter {
    add: Option<Vec<Header>>,
    remove: Option<Vec<String>>,
    set: Option<Vec<Header>>,
}

#[derive(Deserialize, Serialize)]
struct Header {
    name: String,
    value: String,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct RedirectFilter {
    hostname: Option<String>,
    path: Option<PathModifier>,
    port: Option<i32>,
    scheme: Option<Scheme>,
    status_code: Option<i64>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Scheme {
    Http,
    Https,
}

#[derive(Deserialize, Serialize)]
struct RewriteFilter {
    hostname: Option<String>,
    path: Option<PathModifier>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct PathModifier {
    replace_full_path: Option<String>,
    replace_prefix_match: Option<String>,
    r#type: PathModifierType,
}

#[derive(Deserialize, Serialize)]
enum PathModifierType {
    ReplaceFullPath,
    ReplacePrefixMatch,
}

/// The `timeouts` of a rule of an HTTPRoute.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RouteTimeouts {
    backend_request: Option<String>,
    request: Option<String>,
}

/// The `spec` of a BackendTLSPolicy.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendTlsPolicySpec {
    options: Option<BTreeMap<String, String>>,
    target_refs: Vec<TargetReference>,
    /// How the backend's certificate is verified.
    pub validation: TlsValidation,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct TargetReference {
    group: String,
    kind: String,
    name: String,
    section_name: Option<String>,
}

/// The `spec.validation` of a BackendTLSPolicy.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TlsValidation {
    ca_certificate_refs: Option<Vec<LocalReference>>,
    hostname: String,
    subject_alt_names: Option<Vec<AltName>>,
    /// The name of a set of trusted certificate authorities, such as `System`.
    #[serde(rename = "wellKnownCACertificates")]
    pub well_known_ca_certificates: Option<String>,
}

#[derive(Deserialize, Serialize)]
struct LocalReference {
    group: String,
    kind: String,
    name: String,
}

#[derive(Deserialize, Serialize)]
struct AltName {
    hostname: Option<String>,
    r#type: AltNameType,
    uri: Option<String>,
}

#[derive(Deserialize, Serialize)]
enum AltNameType {
    Hostname,
    #[serde(rename = "URI")]
    Uri,
}

/// The `spec` of a ReferenceGrant.
#[derive(Deserialize)]
pub struct ReferenceGrantSpec {
    /// The objects that may have a reference.
    pub from: Vec<GrantFrom>,
    /// The objects that they may refer to.
    pub to: Vec<GrantTo>,
}

/// An entry of a ReferenceGrant's `spec.from`.
#[derive(Deserialize)]
pub struct GrantFrom {
    /// The API group of the referring objects.
    pub group: String,
    /// Their kind.
    pub kind: String,
    /// Their namespace.
    pub namespace: String,
}

/// An entry of a ReferenceGrant's `spec.to`.
#[derive(Deserialize)]
pub struct GrantTo {
    /// The API group of the targets, which is empty for the core group.
    pub group: String,
    /// Their kind.
    pub kind: String,
    /// The name of the only target. `None` is any name.
    pub name: Option<String>,
}
