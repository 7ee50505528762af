//! Compiled routes and rules, and the Ingresses' rules of one host, indexed by path.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use routing::path::{self, Reading, normalize};
use routing::pattern::{self, Pattern};
use routing::{Filter, PathMatch, Port, WeightedBackend};

use super::matching;
use super::weights::Rotation;
use crate::budget::Account;
use crate::reply::LocalReply;

/// The namespace whose wildcard rules and default backend may serve the hosts of every other namespace.
pub const SYSTEM_NAMESPACE: &str = "kube-system";

/// What the rules of one [`routing::Route`] share.
pub struct Route {
    /// The feed key of the object.
    pub key: String,
    /// Its namespace.
    pub namespace: String,
    /// The memory that the namespace's requests hold.
    pub account: Arc<Account>,
    /// The route without its rules.
    pub model: routing::Route,
    rotation: Rotation,
}

impl Route {
    /// Describes a route of the object with the feed key `key`.
    pub fn new(key: &str, account: Arc<Account>, model: routing::Route) -> Arc<Self> {
        let namespace = key.split('/').nth(1).unwrap_or_default().into();
        Arc::new(Self { key: key.into(), namespace, account, model, rotation: Rotation::default() })
    }

    /// Returns whether it forwards TLS connections instead of requests.
    pub fn is_passthrough(&self) -> bool {
        self.key.starts_with("tlsroute/")
    }

    /// Returns the weighted backend whose turn it is, and its index.
    pub fn next_backend(&self) -> Result<(usize, &WeightedBackend), LocalReply> {
        let backends = &self.model.backends;
        let index =
            self.rotation.next(backends).ok_or_else(|| LocalReply::invalid("it has no backend with a weight"))?;
        Ok((index, &backends[index]))
    }
}

/// A compiled rule.
pub struct Rule {
    /// The route that it belongs to.
    pub route: Arc<Route>,
    /// The rule as it was written.
    pub model: routing::Rule,
    /// Its own backend, as `NAMESPACE/NAME`. It is empty if the route has the backends.
    pub service: String,
    /// The regular expression, if the path is one.
    pub pattern: Option<Pattern>,
    /// The whole segments with which every matching path begins.
    pub directory: String,
    /// The length of its path, or of its pattern without escapes.
    length: usize,
    /// The length of the text with which every matching path begins.
    literal_length: usize,
}

impl Rule {
    /// Compiles a rule of `route`.
    pub fn new(route: Arc<Route>, model: routing::Rule) -> Result<Self, pattern::Error> {
        let pattern = match &model.path {
            PathMatch::Regex(text) => Some(Pattern::new(text)?),
            PathMatch::FullRegex(text) => Some(Pattern::full(text)?),
            _ => None,
        };
        let service =
            model.backend.as_ref().map(|own| format!("{}/{}", route.namespace, own.service)).unwrap_or_default();
        let text = model.path.text();
        let literal_length = pattern.as_ref().map_or(normalize(text, Reading::Normal).len(), |one| one.prefix().len());
        let length = if pattern.is_some() { text.len() - text.matches('\\').count() } else { literal_length };
        Ok(Self { directory: model.path.directory(), length, literal_length, route, model, service, pattern })
    }

    /// Returns the Service (`NAMESPACE/NAME`) and port of its own backend, or else of the route's with this index.
    ///
    /// # Errors
    /// 500 if that backend is invalid.
    pub fn target(&self, index: usize) -> Result<(&str, &Port), LocalReply> {
        if let Some(own) = &self.model.backend {
            return Ok((&self.service, &own.port));
        }
        match self.route.model.backends.get(index).and_then(|backend| backend.target.as_ref()) {
            Some(target) => Ok((&target.service, &target.port)),
            None => Err(LocalReply::invalid(format!("backendRefs[{index}] is invalid; see the route's status"))),
        }
    }

    /// Returns whether both rules lead through the same filters to the same backend.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.route, &other.route) && self.model.backend == other.model.backend
    }

    /// Returns whether this rule may serve a path that resembles that of the protected rule `other`.
    fn is_guarded_like(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.route, &other.route) || (self.route.model.is_protected() && self.length >= other.length)
    }

    /// Returns whether this rule must win over `other` although that is longer, as `/api` over `/(.*)`.
    fn overrides(&self, other: &Self) -> bool {
        // The pattern of a closed rule may stand for a longer one.
        if self.pattern.is_some() && matches!(self.route.model.filters[..], [Filter::Closed { .. }]) {
            return self.literal_length >= other.literal_length;
        }
        self.route.model.is_protected()
            && !other.route.model.is_protected()
            && self.literal_length > other.literal_length
    }
}

/// Chooses among the rules that match one path.
fn choose(mut rules: Vec<&Arc<Rule>>) -> Option<&Arc<Rule>> {
    // Without a host, a path belongs to the namespace with the closest claim, however long another's pattern is.
    let closest = *rules.iter().max_by_key(|rule| normalize(&rule.directory, Reading::Normal).len())?;
    rules.retain(|rule| !rule.model.host.is_empty() || rule.route.namespace == closest.route.namespace);

    rules.sort_by_key(|rule| (Reverse(rule.length), rule.route.model.created_ms));
    let longest = *rules.first()?;
    Some(rules.into_iter().find(|rule| rule.overrides(longest)).unwrap_or(longest))
}

/// Rejects a request whose path could take it around its route.
pub fn ambiguous() -> LocalReply {
    LocalReply::bad_request("the path can be read as that of another route")
}

/// Returns the rule that `search` finds for the normalized `path`.
///
/// # Errors
/// 400 if the path is malformed, or if a backend could read it as one that belongs to another rule.
pub fn find_unambiguous<'a>(
    path: &str,
    search: impl Fn(&[u8]) -> Result<Option<&'a Arc<Rule>>, LocalReply>,
) -> Result<Option<&'a Arc<Rule>>, LocalReply> {
    if !path::is_valid(path) {
        return Err(LocalReply::bad_request("the path has a .. segment or a malformed escape"));
    }
    let normal = normalize(path, Reading::Normal);
    let Some(rule) = search(&normal)? else { return Ok(None) };

    if path::is_plain(path) {
        return Ok(Some(rule));
    }
    for reading in Reading::ALL {
        let spelling = normalize(path, reading);
        if spelling != normal && search(&spelling)?.is_some_and(|other| !other.is_equivalent(rule)) {
            return Err(ambiguous());
        }
    }
    Ok(Some(rule))
}

/// Returns the whole segments with which `path` begins, of at most `max_bytes` and longest first.
pub fn directories(path: &[u8], max_bytes: usize) -> impl Iterator<Item = &[u8]> {
    let ends = (0..=max_bytes.min(path.len())).rev();
    ends.filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/')).map(|end| &path[..end])
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.model.path {
            _ if self.route.is_passthrough() => f.write_str("a TLS connection"),
            PathMatch::Default => f.write_str("the default backend"),
            path => write!(f, "the rule {}{:.128}", self.model.host, path.text()),
        }
    }
}

/// The rules and certificates of one host name, one wildcard, or any host.
#[derive(Default)]
pub struct Host {
    /// The namespaces whose Ingresses name the host. The masters have removed those that have no right to it.
    pub namespaces: BTreeSet<String>,
    /// The names of its TLS Secrets, oldest first.
    pub certificates: Vec<String>,
    /// The Ingresses that have a rule for the name and any TLS Secret, oldest first.
    pub tls_routes: Vec<Arc<Route>>,
    exact: BTreeMap<Vec<u8>, Arc<Rule>>,
    /// A prefix has no final slash.
    prefixes: BTreeMap<Vec<u8>, Arc<Rule>>,
    longest_prefix: usize,
    /// The patterns by their directory in lower case, and by their text.
    patterns: BTreeMap<Vec<u8>, BTreeMap<String, Arc<Rule>>>,
    default: Option<Arc<Rule>>,
    /// The protected exact and prefix rules, by their path in lower case and without a final slash.
    protected: BTreeMap<Vec<u8>, Vec<Arc<Rule>>>,
}

impl Host {
    /// Adds a rule. Returns false if a route that was added earlier has its path.
    pub fn insert(&mut self, rule: &Arc<Rule>) -> bool {
        let key = |path| normalize(path, Reading::Normal).into_owned();
        self.longest_prefix = self.longest_prefix.max(rule.directory.len());
        let winner = match &rule.model.path {
            PathMatch::Exact(path) => self.exact.entry(key(path)).or_insert_with(|| rule.clone()),
            PathMatch::Prefix(_) => self.prefixes.entry(key(&rule.directory)).or_insert_with(|| rule.clone()),
            PathMatch::Regex(text) | PathMatch::FullRegex(text) => {
                let patterns = self.patterns.entry(rule.directory.to_ascii_lowercase().into()).or_default();
                patterns.entry(text.clone()).or_insert_with(|| rule.clone())
            }
            PathMatch::Default => {
                self.default.get_or_insert_with(|| rule.clone());
                return true;
            }
        };

        if Arc::ptr_eq(winner, rule) && rule.pattern.is_none() && rule.route.model.is_protected() {
            self.protected.entry(key(&rule.directory).to_ascii_lowercase()).or_default().push(rule.clone());
        }
        Arc::ptr_eq(&winner.route, &rule.route)
    }

    /// Returns the best rule: an exact one, or else the one with the longest path, or else the default.
    /// `path` is normalized, and `may_serve` says whether a namespace may get the request.
    pub fn find(&self, path: &[u8], may_serve: impl Fn(&str) -> bool) -> Result<Option<&Arc<Rule>>, LocalReply> {
        let is_allowed = |rule: &&Arc<Rule>| may_serve(&rule.route.namespace);
        if let Some(rule) = self.exact.get(path).filter(is_allowed) {
            return Ok(Some(rule));
        }

        let mut best =
            directories(path, self.longest_prefix).filter_map(|prefix| self.prefixes.get(prefix)).find(is_allowed);
        if !self.patterns.is_empty() {
            let lowercase = path.to_ascii_lowercase();
            let candidates =
                directories(&lowercase, self.longest_prefix).filter_map(|directory| self.patterns.get(directory));
            let mut meter = matching::Meter::default();
            let mut rules = Vec::from_iter(best);
            for rule in candidates.flat_map(BTreeMap::values).filter(is_allowed) {
                if let Some(pattern) = &rule.pattern
                    && meter.matches(pattern, path, &rule.route.account)?
                {
                    rules.push(rule);
                }
            }
            best = choose(rules);
        }

        if let Some(rule) = self.resembled(path).filter(is_allowed)
            && best.is_none_or(|best| rule.literal_length > best.literal_length && !best.is_guarded_like(rule))
        {
            return Err(ambiguous());
        }
        Ok(best.or(self.default.as_ref().filter(is_allowed)))
    }

    /// Returns the protected rule that `path` matches if case and a final slash are ignored, as by Express and ASP.NET.
    fn resembled(&self, path: &[u8]) -> Option<&Arc<Rule>> {
        if self.protected.is_empty() {
            return None;
        }
        let lowercase = path.strip_suffix(b"/").unwrap_or(path).to_ascii_lowercase();
        directories(&lowercase, self.longest_prefix).find_map(|directory| {
            let mut rules = self.protected.get(directory)?.iter();
            rules.find(|rule| directory == lowercase || matches!(rule.model.path, PathMatch::Prefix(_)))
        })
    }
}
