//! The host names and paths that an Ingress claims, each with the revision since which its namespace has claimed it.
//!
//! The creation time of an Ingress cannot order claims, because an old Ingress can be edited to name a new host.
//! Admission therefore records the revisions in the hidden annotation [`private::CLAIMS`] and discards what a client
//! writes there. [`super::hosts`] gives each name to the namespace with the earliest claim.
//!
//! **Invariant:** a claim without a recorded revision has the revision [`UNRECORDED`], which precedes all others. An
//! upgrade therefore removes no routes, and an annotation forged before the upgrade cannot take a name from another
//! namespace.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::Ingress;
use objects::typed::{self, items, text};
use routing::PathMatch;
use routing::path::{Reading, normalize};
use state::Revision;

use super::annotations::Annotations;
use crate::object::private;

/// Annotation that lists the namespaces, separated by commas, that may also use the hosts of this Ingress; `*` means
/// all.
pub const SHARE_ANNOTATION: &str = "hactl.io/share-hosts-with";
/// The key in [`private::CLAIMS`] of the names that the Ingress has had from the start.
pub const OTHER_NAMES: &str = "*";
/// The revision of a claim that was made before claims were recorded.
pub const UNRECORDED: Revision = 0;
/// The name of the backend for requests whose host no rule names.
pub const DEFAULT_BACKEND: &str = "spec.defaultBackend";
/// Prefix of the claim name for a wildcard certificate. On its own it names the default certificate. Such claims cover
/// no routes.
pub const CERTIFICATE_PREFIX: &str = "certificate ";
/// Maximum number of path segments that distinguish the claims of Ingress rules without a host.
const MAX_PATH_SEGMENTS: usize = 16;

/// Maps each host or path that an Ingress claims to the revision at which it was claimed.
pub type IngressClaims = BTreeMap<String, Revision>;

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

/// Returns the revisions that the annotation records. It is empty if there is none or it cannot be parsed.
pub fn recorded(ingress: &Ingress) -> IngressClaims {
    let annotation = typed::annotation(&ingress.metadata, private::CLAIMS);
    serde_json::from_str(annotation.unwrap_or_default()).unwrap_or_default()
}

/// Returns all claims of an Ingress.
pub fn claims(ingress: &Ingress) -> IngressClaims {
    let Some(spec) = &ingress.spec else { return IngressClaims::new() };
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
    names.extend(spec.default_backend.is_some().then(|| DEFAULT_BACKEND.to_owned()));
    let recorded = recorded(ingress);
    let claim = |name: String| {
        let revision = recorded.get(&name).or(recorded.get(OTHER_NAMES)).copied().unwrap_or(UNRECORDED);
        (name, revision)
    };
    names.into_iter().map(claim).collect()
}
