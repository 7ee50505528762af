//! The routing model: what the masters tell the edge proxy to serve. It is shaped like Gateway API's `HTTPRoute`.
//!
//! `control::network` translates Ingresses and Gateway API to it, and the crate `edge` serves it. They share the syntax
//! of paths, patterns, templates and password hashes, so that the edge can serve whatever a master has accepted. Pure.
//!
//! **Invariant:** the JSON form is append-only. A new protection must be a new [`Filter`], never a new field, because
//! an older node ignores an unknown field but closes a route with an unknown filter.

pub mod gateway;
pub mod host;
pub mod password;
pub mod path;
pub mod pattern;
pub mod template;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use template::Template;

/// The reason of an Event about an Ingress or route whose request failed because a pod refused the connection.
pub const BACKEND_REFUSED: &str = "BackendRefused";

/// Rules, and what applies to all of them: an Ingress, or one of the `spec.rules` of a [`gateway::RouteSet`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// Creation time in Unix milliseconds. Of two routes with the same host and path, the older one wins.
    pub created_ms: i64,
    /// The HTTPS listeners. Every host is also served over plain HTTP.
    pub listeners: Vec<Listener>,
    /// Which requests go to which backends.
    pub rules: Vec<Rule>,
    /// The backends that share the requests of the rules without a backend. Without any, the response is 500.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backends: Vec<WeightedBackend>,
    /// The steps between matching and forwarding a request, in order.
    pub filters: Vec<Filter>,
    /// The protocol of the backends. `None`: it follows the `appProtocol` of the Service's port.
    pub protocol: Option<Protocol>,
    /// How long the backends may take.
    pub timeouts: Timeouts,
    /// The cookie that keeps a client with one pod.
    pub affinity: Option<SessionCookie>,
    /// Whether requests are logged. `None`: the cluster's setting decides.
    pub access_log: Option<bool>,
}

impl Route {
    /// Returns whether some clients must not reach the backends.
    pub fn is_protected(&self) -> bool {
        self.filters.iter().any(Filter::is_protection)
    }

    /// Returns the names of the Secrets with its certificates and passwords.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let passwords = self.filters.iter().filter_map(|filter| match filter {
            Filter::BasicAuth { secret, .. } => Some(secret.as_str()),
            _ => None,
        });
        self.listeners.iter().map(|listener| listener.secret.as_str()).chain(passwords)
    }

    /// Returns the names of the Services of its rules, which are in its namespace.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().filter_map(|rule| Some(rule.backend.as_ref()?.service.as_str()))
    }
}

/// A certificate and the hosts for which it is presented.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Listener {
    /// Names, or wildcards for one label. Without any, this is the default certificate.
    pub hosts: Vec<String>,
    /// Name of the TLS Secret.
    pub secret: String,
}

/// Sends the requests for one host and path to a backend.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rule {
    /// A name, a wildcard for one label, or empty for any host.
    pub host: String,
    /// The paths that match.
    pub path: PathMatch,
    /// What else a request must match. The rules of an Ingress have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// Where the requests go. `None`: to [`Route::backends`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<Backend>,
}

impl Rule {
    /// Returns a rule of an Ingress.
    pub fn new(host: &str, path: PathMatch, backend: Backend) -> Self {
        Self { host: host.into(), path, conditions: Vec::new(), backend: Some(backend) }
    }

    /// Returns a rule of a [`gateway::RouteSet`].
    pub fn matching(path: PathMatch, conditions: Vec<Condition>) -> Self {
        Self { host: String::new(), path, conditions, backend: None }
    }
}

/// A condition on a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Condition {
    /// The method, in upper case.
    Method(String),
    /// The header with this name, in lower case. Repeated headers are joined with commas.
    Header(String, ValueMatch),
    /// The first query parameter with this name, after percent-decoding.
    Query(String, ValueMatch),
}

/// A condition on a whole value. Case matters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ValueMatch {
    /// The value itself.
    Exact(String),
    /// A [full pattern](pattern::Pattern::full).
    Regex(String),
}

/// A condition on the [normalized](path::normalize) path. An exact match wins, and then the longest text.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PathMatch {
    /// The whole path.
    Exact(String),
    /// Whole segments at the start of the path.
    Prefix(String),
    /// A [`pattern::Pattern`].
    Regex(String),
    /// A [full pattern](pattern::Pattern::full), as in Gateway API.
    FullRegex(String),
    /// Every path that no other rule of the host matches.
    Default,
}

impl PathMatch {
    /// Returns the path or the pattern, which is empty for [`Self::Default`].
    pub fn text(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) | Self::Regex(text) | Self::FullRegex(text) => text,
            Self::Default => "",
        }
    }

    /// Returns the whole segments with which every matching path begins, without a final slash.
    pub fn directory(&self) -> String {
        match self {
            Self::Regex(text) | Self::FullRegex(text) => pattern::directory(text),
            _ => self.text().trim_end_matches('/').to_owned(),
        }
    }
}

/// A TCP port of a Service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Backend {
    /// Name of the Service. In a [`WeightedBackend`], it is `NAMESPACE/NAME`.
    pub service: String,
    /// The Service's port.
    pub port: Port,
}

/// A backend with its share of a route's requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WeightedBackend {
    /// Its share is this weight divided by the sum of all weights.
    pub weight: u32,
    /// `None`: the reference is invalid, and the response to its share is 500.
    pub target: Option<Backend>,
    /// The steps that follow those of the route.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<Filter>,
}

/// A reference to a Service's port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Port {
    /// By `port`.
    Number(u32),
    /// By `name`.
    Name(String),
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

/// How the edge talks to a backend. The default is plain HTTP/1.1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Protocol {
    /// Whether the connection uses TLS.
    pub tls: bool,
    /// Whether it uses HTTP/2.
    pub http2: bool,
}

/// The timeouts of a route's backends. `None` selects the edge's default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Timeouts {
    /// For opening a connection.
    pub connect_s: Option<u32>,
    /// For the next part of the response. If it is set, it also ends quiet streams and WebSockets.
    pub read_s: Option<u32>,
    /// For the backend to read the next part of the request.
    pub send_s: Option<u32>,
    /// From the start of the request to the end of the response. It replaces the default of `read_s`; 0 is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_ms: Option<u64>,
    /// Like `request_ms`, but from the moment at which the edge turns to the backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_ms: Option<u64>,
}

/// The cookie that names a client's pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SessionCookie {
    /// Name of the cookie.
    pub name: String,
    /// Its `Path`. `None`: the directory of the rule.
    pub path: Option<String>,
    /// Its further attributes, such as `Max-Age=60`.
    pub attributes: Vec<String>,
}

/// A step that may change a request, or respond to it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum Filter {
    /// Responds with 503.
    Closed {
        /// The explanation for the route's owner. Clients do not see it.
        reason: String,
    },
    /// Redirects plain HTTP to HTTPS.
    RequireHttps {
        /// Whether it also does so for a host without a certificate.
        always: bool,
    },
    /// Redirects the client.
    Redirect {
        /// The only path that is redirected. `None`: all are.
        from: Option<String>,
        /// The new URL.
        location: Template,
        /// A status from 300 to 308.
        status: u16,
    },
    /// Responds with 403 to clients in the ranges.
    Deny {
        /// The clients' addresses.
        ranges: Vec<IpNet>,
    },
    /// Responds with 403 to clients outside the ranges.
    Allow {
        /// The clients' addresses.
        ranges: Vec<IpNet>,
    },
    /// Exempts clients in the ranges from the authentication filters that follow.
    SkipAuth {
        /// The clients' addresses.
        ranges: Vec<IpNet>,
    },
    /// Responds with 503 to a client that exceeds a limit on this node.
    Limit {
        /// What each client may use.
        limit: Limit,
        /// The clients without a limit.
        exempt: Vec<IpNet>,
    },
    /// Responds to CORS preflight requests, and adds the CORS headers to other responses.
    Cors(Cors),
    /// Responds with 413 to a larger request body.
    BodyLimit {
        /// The limit.
        bytes: u64,
    },
    /// Requires a user name and a password (RFC 7617).
    BasicAuth {
        /// Name of the Secret with the [password hashes](password).
        secret: String,
        /// The text that a browser shows.
        realm: String,
    },
    /// Requires the consent of another server.
    ExternalAuth(ExternalAuth),
    /// Replaces the path.
    Rewrite {
        /// The new path, optionally with a query to which the client's is appended.
        target: Template,
    },
    /// Sets a header of the request.
    SetHeader {
        /// The name, in lower case.
        name: String,
        /// The value.
        value: Template,
    },
    /// Responds with 500, as Gateway API requires of a rule that cannot be honoured.
    Invalid {
        /// The explanation for the route's owner. Clients do not see it.
        reason: String,
    },
    /// Changes the headers of the request.
    RequestHeaders(HeaderEdits),
    /// Changes the headers of the response.
    ResponseHeaders(HeaderEdits),
    /// Redirects the client to its own URL with some parts replaced.
    RedirectUrl(UrlRedirect),
    /// Replaces parts of the URL that the backend gets.
    RewriteUrl {
        /// The new `Host`.
        host: Option<String>,
        /// The new path.
        path: Option<PathEdit>,
    },
    /// CORS as in Gateway API: a `*` in an origin stands for any number of labels, and a `*` for all origins, methods
    /// or headers is answered with those of the request.
    GatewayCors(Cors),
    /// A filter of a later version. It closes the route.
    #[serde(other)]
    Unknown,
}

impl Filter {
    /// Returns whether the filter decides who may reach the backends.
    pub fn is_protection(&self) -> bool {
        match self {
            Self::Closed { .. } | Self::Invalid { .. } | Self::Unknown => true,
            Self::Deny { .. } | Self::Allow { .. } | Self::BasicAuth { .. } | Self::ExternalAuth(_) => true,
            Self::RequireHttps { .. } | Self::Redirect { .. } | Self::Rewrite { .. } | Self::SetHeader { .. } => false,
            Self::SkipAuth { .. } | Self::Limit { .. } | Self::Cors(_) | Self::BodyLimit { .. } => false,
            Self::RequestHeaders(_) | Self::ResponseHeaders(_) | Self::GatewayCors(_) => false,
            Self::RedirectUrl(_) | Self::RewriteUrl { .. } => false,
        }
    }
}

/// Changes of headers, which apply in the order of the fields. Names are in lower case, and values have no variables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeaderEdits {
    /// The names to remove.
    pub remove: Vec<String>,
    /// Names, each with the value that replaces all others.
    pub set: Vec<(String, String)>,
    /// Names, each with a value that follows the others.
    pub add: Vec<(String, String)>,
}

impl HeaderEdits {
    /// The headers that frame messages or manage the connection. Changing them would allow request smuggling.
    pub const RESERVED: [&str; 7] =
        ["connection", "content-length", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];
}

/// The parts of a URL that a redirect replaces. The query is kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UrlRedirect {
    /// `http` or `https`.
    pub scheme: Option<String>,
    /// The host.
    pub host: Option<String>,
    /// The port. `None`: the default port of `scheme` if that is set, and otherwise the listener's.
    pub port: Option<u16>,
    /// The path.
    pub path: Option<PathEdit>,
    /// A status from 301 to 308.
    pub status: u16,
}

/// A change of a path. The text is percent-encoded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PathEdit {
    /// Replaces the whole path.
    Full(String),
    /// Replaces the segments that the rule's [`PathMatch::Prefix`] has matched.
    Prefix(String),
}

/// A limit on the requests of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Limit {
    /// The number of requests in flight.
    Concurrency(u32),
    /// A token bucket.
    Rate {
        /// The number of requests per minute.
        per_minute: u32,
        /// The number of requests that may exceed the rate.
        burst: u32,
    },
}

/// What scripts of other origins may do. The texts are values of `Access-Control-*` headers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cors {
    /// Origins such as `https://example.com` or `https://*.example.com`, or `*` for all.
    pub origins: Vec<String>,
    /// The allowed methods.
    pub methods: String,
    /// The allowed request headers.
    pub headers: String,
    /// The response headers that scripts may read.
    pub exposed_headers: String,
    /// Whether requests may carry cookies.
    pub credentials: bool,
    /// How long a browser may cache a preflight response, in seconds.
    pub max_age_s: u32,
}

/// A request without a body that precedes the client's, as with nginx's `auth_request`. Only a 2xx status admits it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExternalAuth {
    /// Where the request goes.
    pub server: AuthServer,
    /// Whether the URL's scheme is `https`.
    pub tls: bool,
    /// The URL's host. `None`: the host of the client's request, which the edge must serve itself.
    pub host: Option<String>,
    /// The URL's port.
    pub port: u16,
    /// The URL's path and query.
    pub target: Template,
    /// The request's method.
    pub method: String,
    /// The value of `X-Auth-Request-Redirect`.
    pub redirect: Template,
    /// The URL to which the client is redirected after a 401.
    pub sign_in: Option<Template>,
    /// The response headers that replace those of the client's request, in lower case.
    pub response_headers: Vec<String>,
}

/// The server of an [`ExternalAuth`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AuthServer {
    /// A Service that the route's namespace may reach, as `NAMESPACE/NAME`.
    Service(String),
    /// A host that the edge serves itself, or else a server on the internet.
    Host {
        /// The addresses that the NetworkPolicies of the route's namespace allow. `None`: all.
        egress: Option<Vec<IpBlock>>,
    },
}

/// An address range with exceptions, as in a NetworkPolicy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IpBlock {
    /// The addresses.
    pub range: IpNet,
    /// The parts of `range` that do not belong to the block.
    pub except: Vec<IpNet>,
}
