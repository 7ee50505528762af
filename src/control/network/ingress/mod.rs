//! Translates an Ingress to the [routing model](routing). `docs/reference/ingress-annotations.md` lists the annotations.
//!
//! **Invariant:** an Ingress that asks for a protection that cannot be enforced keeps its rules and gets
//! [`Filter::Closed`]. Without the rules, a broader route would serve its requests.

mod annotations;
mod auth;
mod dialects;
mod filters;
pub mod names;
mod reachability;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};
use objects::typed::{self, items, text};
use routing::path::{Reading, normalize};
use routing::pattern::{self, Pattern};
use routing::{Backend, Filter, Listener, PathMatch, Port, Route, Rule};
use state::State;

use annotations::Annotations;
pub(crate) use filters::lacks_certificate;
pub use reachability::dependencies;

/// Maximum number of regular expressions in one Ingress.
const MAX_PATTERNS: usize = 256;
/// A closed route blocks the paths that begin with at most this many bytes of its own.
const MAX_BLOCKED_BYTES: usize = 128;
/// A path with one of these is meant as a pattern.
const PATTERN_SYNTAX: [char; 3] = ['*', '(', '['];

/// The route of an Ingress, and what its author must know.
#[derive(Debug)]
pub struct Translation {
    /// The route, before conflicts with other namespaces are resolved.
    pub route: Route,
    /// Why the Ingress is not served. It is empty if it is served.
    pub errors: Vec<String>,
    /// The annotations that have no effect, each in a sentence.
    pub warnings: Vec<String>,
}

/// Translates `ingress`. It reads `state` only to check an `auth-url`; see [`dependencies`].
pub fn translate(state: &State, ingress: &Ingress) -> Translation {
    let empty = IngressSpec::default();
    let spec = ingress.spec.as_ref().unwrap_or(&empty);
    let mut annotations = Annotations::new(&ingress.metadata);

    // A canary has the paths of another Ingress, whose protections it would inherit in ingress-nginx.
    if annotations.flag("canary") == Some(true) {
        annotations.close("canary", "all traffic stays with the main Ingress; to split it, use an HTTPRoute");
        return Translation { route: Route::default(), errors: annotations.errors, warnings: Vec::new() };
    }

    let has_patterns = has_patterns(&mut annotations);
    let listeners = items(&spec.tls).iter();
    let listeners =
        listeners.map(|tls| Listener { hosts: items(&tls.hosts).into(), secret: text(&tls.secret_name).into() });
    let mut route = Route {
        created_ms: typed::time_ms(&ingress.metadata.creation_timestamp).unwrap_or(0),
        listeners: listeners.collect(),
        rules: Vec::new(),
        backends: Vec::new(),
        filters: filters::read(state, ingress, &mut annotations),
        protocol: filters::protocol(&mut annotations),
        timeouts: filters::timeouts(&mut annotations),
        affinity: filters::affinity(&mut annotations),
        access_log: annotations.flag("enable-access-log"),
    };
    annotations.report_unread();

    let is_protected = route.is_protected();
    route.rules = rules(spec, |host, path| match path_match(path, has_patterns) {
        // In ingress-nginx, such a path also protects `/admin.php`. Without a host it would reach beyond its claim.
        PathMatch::Prefix(text) if is_protected && is_string_prefix(path) && !host.is_empty() => {
            PathMatch::Regex(literal_pattern(&text))
        }
        other => other,
    });
    let Annotations { mut errors, warnings, .. } = annotations;
    errors.extend(check_patterns(&route.rules));
    let mut paths = route.rules.iter().filter(|rule| !matches!(rule.path, PathMatch::Exact(_)));
    if is_protected && !has_patterns && paths.any(|rule| rule.path.text().contains(PATTERN_SYNTAX)) {
        errors.push("the Ingress is not served: spec.rules: a protected path with *, ( or [ needs use-regex".into());
    }

    if let Some(reason) = errors.first() {
        route.filters = vec![Filter::Closed { reason: reason.clone() }];
        let are_many = route.rules.len() > MAX_PATTERNS;
        route.rules = rules(spec, |host, path| match path_match(path, has_patterns) {
            declared if are_many => PathMatch::Prefix(declared.directory()),
            declared => blocked_paths(host, path, declared),
        });
    }
    Translation { route, errors, warnings }
}

fn has_patterns(annotations: &mut Annotations<'_>) -> bool {
    annotations.flag("use-regex") == Some(true) || annotations.text("rewrite-target").is_some()
}

fn path_match(path: &HTTPIngressPath, has_patterns: bool) -> PathMatch {
    let text = text(&path.path).to_owned();
    match path.path_type.as_str() {
        "Exact" => PathMatch::Exact(text),
        _ if has_patterns => PathMatch::Regex(text),
        _ => PathMatch::Prefix(text),
    }
}

/// Returns a pattern for the paths that begin with `text`, which may be percent-encoded.
fn literal_pattern(text: &str) -> String {
    pattern::escape(&String::from_utf8_lossy(&normalize(text, Reading::Normal)))
}

fn is_string_prefix(path: &HTTPIngressPath) -> bool {
    path.path_type == "ImplementationSpecific" && text(&path.path).ends_with(|last| last != '/')
}

/// Returns a match for all that `path` may stand for, in whichever dialect of patterns it is written.
fn blocked_paths(host: &str, path: &HTTPIngressPath, declared: PathMatch) -> PathMatch {
    match &declared {
        PathMatch::Regex(text) if Pattern::new(text).is_ok() => return declared,
        PathMatch::Regex(_) => {}
        PathMatch::Prefix(text) if host.is_empty() => {
            return PathMatch::Prefix(text.trim_end_matches(['.', '*']).into());
        }
        PathMatch::Prefix(text) if is_string_prefix(path) || text.contains(PATTERN_SYNTAX) => {}
        _ => return declared,
    }

    // Kong marks a regular expression with `/~`.
    let text = declared.text();
    let mut prefix = pattern::literal_prefix(if text.starts_with("/~/") { &text[2..] } else { text });
    prefix.truncate(prefix.floor_char_boundary(MAX_BLOCKED_BYTES));
    // The suffix makes it longer than a rule for the bare prefix, so that it wins.
    PathMatch::Regex(format!("{}.*", literal_pattern(&prefix)))
}

fn rules(spec: &IngressSpec, path_match: impl Fn(&str, &HTTPIngressPath) -> PathMatch) -> Vec<Rule> {
    let mut rules = Vec::new();
    for rule in items(&spec.rules) {
        let host = text(&rule.host);
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            rules.push(Rule::new(host, path_match(host, path), backend(&path.backend)));
        }
    }

    if let Some(default) = &spec.default_backend {
        let hosts = BTreeSet::from_iter(items(&spec.rules).iter().map(|rule| text(&rule.host)).chain([""]));
        for host in hosts {
            rules.push(Rule::new(host, PathMatch::Default, backend(default)));
        }
    }
    rules
}

/// A backend that is not a Service gets an empty name, which the edge reports as missing.
fn backend(backend: &IngressBackend) -> Backend {
    let service = backend.service.clone().unwrap_or_default();
    let port = service.port.unwrap_or_default();
    let port = match text(&port.name) {
        "" => Port::Number(port.number.map_or(0, i32::unsigned_abs)),
        name => Port::Name(name.into()),
    };
    Backend { service: service.name, port }
}

/// Returns the error of the first regular expression that cannot be used.
fn check_patterns(rules: &[Rule]) -> Option<String> {
    let mut patterns =
        rules.iter().filter(|rule| matches!(rule.path, PathMatch::Regex(_))).map(|rule| rule.path.text());
    if patterns.clone().count() > MAX_PATTERNS {
        return Some(format!("the Ingress is not served: spec.rules has more than {MAX_PATTERNS} regular expressions"));
    }
    patterns.find_map(|text| {
        let error = Pattern::new(text).err()?;
        Some(format!("the Ingress is not served: spec.rules: the regular expression {text:.128} is unusable: {error}"))
    })
}
