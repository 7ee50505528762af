//! The names that an Ingress [claims](crate::network::claims): hosts, paths without a host, and certificates.

use k8s_openapi::api::networking::v1::Ingress;
use objects::typed::{items, text};
use routing::PathMatch;
use routing::path::{Reading, normalize};

use super::annotations::Annotations;

/// The name of the backend for requests whose host no rule names.
pub const DEFAULT_BACKEND: &str = "spec.defaultBackend";
/// Prefix of the claim name for a wildcard certificate. On its own it names the default certificate. Such claims cover
/// no routes.
pub const CERTIFICATE_PREFIX: &str = "certificate ";
/// Maximum number of path segments that distinguish the claims of Ingress rules without a host.
const MAX_PATH_SEGMENTS: usize = 16;

/// Returns the name that a path of a rule claims: the host, or without a host the path and everything below it.
pub fn route_name(host: &str, path: &PathMatch) -> String {
    if !host.is_empty() {
        return host.to_owned();
    }
    if *path == PathMatch::Default {
        return DEFAULT_BACKEND.to_owned();
    }

    // Another spelling must not get around a claim.
    let path = String::from_utf8_lossy(&normalize(&path.directory(), Reading::Lenient)).to_ascii_lowercase();
    // A closed route takes a final `*` for a wildcard.
    let segments =
        path.trim_end_matches(['.', '*']).split('/').filter(|segment| !segment.is_empty()).take(MAX_PATH_SEGMENTS);
    format!("/{}", Vec::from_iter(segments).join("/"))
}

/// Returns the name that a host of `spec.tls` claims. An entry without hosts has the host "".
pub fn certificate_name(host: &str) -> String {
    if host.is_empty() || host.starts_with('*') { format!("{CERTIFICATE_PREFIX}{host}") } else { host.to_owned() }
}

/// Returns all names of an Ingress.
pub fn all(ingress: &Ingress) -> Vec<String> {
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let has_patterns = super::has_patterns(&mut Annotations::new(&ingress.metadata));
    let mut names = Vec::new();
    for rule in items(&spec.rules) {
        let paths = rule.http.iter().flat_map(|http| &http.paths);
        match text(&rule.host) {
            "" => names.extend(paths.map(|path| route_name("", &super::path_match(path, has_patterns)))),
            host => names.push(host.to_owned()),
        }
    }
    for tls in items(&spec.tls) {
        match items(&tls.hosts) {
            [] => names.push(certificate_name("")),
            hosts => names.extend(hosts.iter().map(|host| certificate_name(host))),
        }
    }
    if spec.default_backend.is_some() {
        names.push(DEFAULT_BACKEND.to_owned());
    }
    names
}
