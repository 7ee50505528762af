//! Parses the method and path of a request into a resource request or a non-resource path, like Kubernetes'
//! `RequestInfo`.
//!
//! Nothing is looked up here, so that authorization can run before a response reveals what exists.

use http::Method;

/// The prefix of all paths of the cluster API.
pub const CLUSTER_API_PREFIX: &str = "/hactl/v1/";

/// The target and verb of an API request, parsed from its method and URL path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestInfo {
    /// A request for an API resource.
    Resource(ResourceRequestInfo),
    /// A request for a non-resource path: discovery, OpenAPI, `/version`, health, metrics, or any unknown path.
    NonResource { verb: String, path: String },
}

/// A request for `/apis/<group>/<version>[/namespaces/<namespace>]/<resource>[/<name>[/<subresource>]]`. Any path may
/// follow the `proxy` subresource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceRequestInfo {
    /// The Kubernetes verb: `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection` or
    /// `unknown`.
    pub verb: &'static str,
    /// The API group, empty for the core group.
    pub group: String,
    /// The API version, such as `v1`.
    pub version: String,
    /// The namespace, empty for a cluster-scoped resource or a request across all namespaces.
    pub namespace: String,
    /// The plural resource name, such as `pods`.
    pub resource: String,
    /// The object name, empty for a request on a collection.
    pub name: String,
    /// The subresource, such as `status`, or empty.
    pub subresource: String,
    /// The undecoded path after the `proxy` subresource, or the path after any subresource of an aggregated API. It is
    /// empty or starts with a slash.
    pub proxy_path: String,
}

impl RequestInfo {
    /// Returns whether the request has a verb that changes resources.
    pub fn is_write(&self) -> bool {
        let Self::Resource(resource) = self else { return false };
        matches!(resource.verb, "create" | "update" | "patch" | "delete" | "deletecollection")
    }

    /// Parses a request's method and path. `watch` is the value of the `watch` query parameter.
    pub fn parse(method: &Method, path: &str, watch: bool) -> RequestInfo {
        let whole = path;
        let (path, rest) = split_proxy(path);
        let segments: Option<Vec<String>> = path
            .trim_matches('/')
            .split('/')
            .map(|segment| percent_decode(segment).filter(|s| !s.is_empty()))
            .collect();
        let resource = segments.and_then(|segments| ResourceRequestInfo::parse(method, segments, watch));
        match resource {
            Some(resource) if rest.is_empty() => RequestInfo::Resource(resource),
            Some(resource) => RequestInfo::Resource(ResourceRequestInfo { proxy_path: rest.to_owned(), ..resource }),
            None => {
                let verb = if method == Method::HEAD { "get".into() } else { method.as_str().to_lowercase() };
                RequestInfo::NonResource { verb, path: whole.to_owned() }
            }
        }
    }
}

impl ResourceRequestInfo {
    fn parse(method: &Method, segments: Vec<String>, watch: bool) -> Option<Self> {
        let mut segments = segments.into_iter();
        let mut out = ResourceRequestInfo::default();
        match segments.next()?.as_str() {
            "api" => out.version = segments.next()?,
            "apis" => {
                out.group = segments.next()?;
                out.version = segments.next()?;
            }
            _ => return None,
        }
        let mut rest: Vec<String> = segments.collect();
        // The deprecated form of a watch, which may also name a single object.
        let has_watch_prefix = method == Method::GET && rest.len() > 1 && rest[0] == "watch";
        if has_watch_prefix {
            rest.remove(0);
        }
        // `/namespaces/<name>/status` is the Namespace; `/namespaces/<namespace>/pods` is not.
        let below_namespace = rest.len() > 2
            && rest[0] == "namespaces"
            && !(out.group.is_empty() && rest.len() == 3 && ["status", "finalize"].contains(&rest[2].as_str()));
        if below_namespace {
            out.namespace = rest.remove(1);
            rest.remove(0);
        }
        if rest.len() > 3 {
            if objects::kinds::is_builtin_group(&out.group) {
                return None;
            }
            out.proxy_path = format!("/{}", rest.split_off(3).join("/"));
        }
        let mut rest = rest.into_iter();
        out.resource = rest.next()?;
        out.name = rest.next().unwrap_or_default();
        out.subresource = rest.next().unwrap_or_default();
        out.verb = match (method.as_str(), out.name.is_empty()) {
            _ if has_watch_prefix && !out.subresource.is_empty() => return None,
            _ if has_watch_prefix => "watch",
            // WebSocket uses GET and SPDY uses POST for the same action, so both need the `create` permission.
            ("GET" | "POST", false) if out.opens_stream() => "create",
            ("GET" | "HEAD", true) if watch => "watch",
            ("GET" | "HEAD", true) => "list",
            ("GET" | "HEAD", false) => "get",
            ("POST", _) => "create",
            ("PUT", _) => "update",
            ("PATCH", _) => "patch",
            ("DELETE", true) => "deletecollection",
            ("DELETE", false) => "delete",
            _ => "unknown",
        };
        Some(out)
    }

    /// Returns whether the request is for `pods/exec`, `pods/attach` or `pods/portforward`.
    pub fn opens_stream(&self) -> bool {
        let stream = matches!(self.subresource.as_str(), "exec" | "attach" | "portforward");
        stream && self.group.is_empty() && self.resource == "pods"
    }

    /// Converts a POST of `bindings` to the equivalent `pods/binding` request, whose pod is named only in the body.
    /// Returns `None` for any other request.
    pub fn as_binding(&self) -> Option<Self> {
        let asked = (self.verb, self.group.as_str(), self.version.as_str(), self.resource.as_str());
        let here = asked == ("create", "", "v1", "bindings") && self.name.is_empty() && !self.namespace.is_empty();
        here.then(|| Self { resource: "pods".into(), subresource: "binding".into(), ..self.clone() })
    }

    /// Returns the resource with its subresource, such as `pods/log`, as used in discovery, metrics and error messages.
    pub fn path(&self) -> String {
        if self.subresource.is_empty() {
            self.resource.clone()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        }
    }
}

/// Splits a path after `/api/v1[/namespaces/<namespace>]/<resource>/<name>/proxy`. The second part is empty for any
/// other path.
fn split_proxy(path: &str) -> (&str, &str) {
    let below = |skipped: usize| {
        let mut slashes = path.match_indices('/').map(|(at, _)| at).skip(skipped);
        let from = slashes.next()?;
        let to = slashes.next().unwrap_or(path.len());
        (&path[from..to] == "/proxy").then(|| path.split_at(to))
    };
    let found = if path.starts_with("/api/v1/namespaces/") { below(6) } else { None };
    found.or_else(|| if path.starts_with("/api/v1/") { below(4) } else { None }).unwrap_or((path, ""))
}

/// Decodes a percent-encoded path segment. Returns `None` for an invalid escape or invalid UTF-8.
pub fn percent_decode(segment: &str) -> Option<String> {
    if !segment.contains('%') {
        return Some(segment.to_owned());
    }
    let bytes = segment.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        if bytes[at] == b'%' {
            let hex = segment.get(at + 1..at + 3)?;
            out.push(u8::from_str_radix(hex, 16).ok()?);
            at += 3;
        } else {
            out.push(bytes[at]);
            at += 1;
        }
    }
    String::from_utf8(out).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_and_path_determine_verb_and_resource() {
        for (method, path, want) in [
            ("GET", "/api/v1/namespaces/a/pods", "list /v1 a pods "),
            ("GET", "/api/v1/pods", "list /v1  pods "),
            ("POST", "/apis/apps/v1/namespaces/a/deployments", "create apps/v1 a deployments "),
            ("PATCH", "/apis/apps/v1/namespaces/a/deployments/w/scale", "patch apps/v1 a deployments/scale w"),
            ("GET", "/api/v1/namespaces", "list /v1  namespaces "),
            ("GET", "/api/v1/namespaces/a", "get /v1  namespaces a"),
            ("PUT", "/api/v1/namespaces/a/finalize", "update /v1  namespaces/finalize a"),
            ("PATCH", "/api/v1/namespaces/a/status", "patch /v1  namespaces/status a"),
            ("DELETE", "/api/v1/nodes", "deletecollection /v1  nodes "),
            ("DELETE", "/api/v1/nodes/n%2d1", "delete /v1  nodes n-1"),
            ("GET", "/api/v1/namespaces/a/pods/p/log", "get /v1 a pods/log p"),
            ("GET", "/api/v1/watch/namespaces/a/pods", "watch /v1 a pods "),
            ("GET", "/api/v1/watch/nodes/n", "watch /v1  nodes n"),
            ("GET", "/api/v1/watch/namespaces/a/pods/p/exec", "path"),
            ("GET", "/api/v1", "path"),
            ("GET", "/apis/apps", "path"),
            ("GET", "/apis/apps/v1", "path"),
            ("GET", "/healthz", "path"),
            ("GET", "/api/v1/namespaces/a/pods/p/log/x", "path"),
            ("GET", "/api/v1/namespaces/a/pods/p/exec", "create /v1 a pods/exec p"),
            ("POST", "/api/v1/namespaces/a/pods/p/portforward", "create /v1 a pods/portforward p"),
            ("GET", "/apis/x/v1/namespaces/a/pods/p/exec", "get x/v1 a pods/exec p"),
        ] {
            let got = match RequestInfo::parse(&method.parse().unwrap_or_default(), path, false) {
                RequestInfo::NonResource { .. } => "path".to_owned(),
                RequestInfo::Resource(r) => {
                    format!("{} {}/{} {} {} {}", r.verb, r.group, r.version, r.namespace, r.path(), r.name)
                }
            };
            assert_eq!(got, want, "{method} {path}");
        }
    }

    #[test]
    fn any_path_may_follow_the_proxy_subresource() {
        for (method, path, want) in [
            ("GET", "/api/v1/namespaces/a/pods/p/proxy", "get a pods/proxy p "),
            ("GET", "/api/v1/namespaces/a/pods/p/proxy/", "get a pods/proxy p /"),
            (
                "PATCH",
                "/api/v1/namespaces/a/services/https:s:web/proxy/x//y%2Fz/",
                "patch a services/proxy https:s:web /x//y%2Fz/",
            ),
            ("OPTIONS", "/api/v1/namespaces/a/pods/p:80/proxy/proxy", "unknown a pods/proxy p:80 /proxy"),
            ("GET", "/api/v1/nodes/n/proxy/metrics", "get  nodes/proxy n /metrics"),
            ("GET", "/api/v1/namespaces/proxy/pods", "list proxy pods  "),
            ("GET", "/api/v1/namespaces/a/pods/proxy", "get a pods proxy "),
        ] {
            let RequestInfo::Resource(r) = RequestInfo::parse(&method.parse().unwrap_or_default(), path, false) else {
                panic!("{path}")
            };
            assert_eq!(
                format!("{} {} {} {} {}", r.verb, r.namespace, r.path(), r.name, r.proxy_path),
                want,
                "{method} {path}"
            );
        }
    }
}
