//! The rules of one host, indexed by path.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use http::StatusCode;
use routing::PathMatch;
use routing::path::{Reading, normalize};
use routing::pattern::{self, Pattern};

use crate::budget::Account;
use crate::reply::LocalReply;

/// Maximum number of steps that the patterns of one host may take for one path. A step takes about 10 ns.
const MAX_MATCH_STEPS: usize = 1_000_000;

/// What the rules of one API object share.
pub struct Route {
    /// The feed key of the object.
    pub key: String,
    /// Its namespace.
    pub namespace: String,
    /// The memory that the namespace's requests hold.
    pub account: Arc<Account>,
    /// The route without its rules.
    pub model: routing::Route,
}

/// A compiled rule.
pub struct Rule {
    /// The route that it belongs to.
    pub route: Arc<Route>,
    /// The rule as it was written.
    pub model: routing::Rule,
    /// The backend, as `NAMESPACE/NAME`.
    pub service: String,
    /// The regular expression, if the path is one.
    pub pattern: Option<Pattern>,
    /// The whole segments with which every matching path begins.
    pub directory: String,
}

impl Rule {
    /// Compiles a rule of `route`.
    pub fn new(route: Arc<Route>, model: routing::Rule) -> Result<Self, pattern::Error> {
        let pattern = match &model.path {
            PathMatch::Regex(text) => Some(Pattern::new(text)?),
            _ => None,
        };
        let service = format!("{}/{}", route.namespace, model.backend.service);
        Ok(Self { directory: model.path.directory(), route, model, service, pattern })
    }

    /// Returns whether both rules lead through the same filters to the same backend.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.route, &other.route) && self.model.backend == other.model.backend
    }

    /// Returns whether this rule is protected, and narrower than `other`. Both must match the same path.
    pub fn protects_part_of(&self, other: &Self) -> bool {
        let literal_bytes = |rule: &Self| rule.pattern.as_ref().map_or(rule.model.path.text(), Pattern::prefix).len();
        self.route.model.is_protected() && literal_bytes(self) > literal_bytes(other)
    }

    /// Returns whether this rule wins over `other` for a path that both match.
    fn precedes(&self, other: &Self) -> bool {
        // A tenant cannot take another's paths by making its pattern longer.
        if self.route.namespace != other.route.namespace && self.model.host.is_empty() {
            return self.directory.len() > other.directory.len();
        }
        // `/(.*)` is longer than `/api`, but broader.
        if self.protects_part_of(other) || other.protects_part_of(self) {
            return self.protects_part_of(other);
        }
        let rank = |rule: &Self| (rule.model.path.text().len(), Reverse(rule.route.model.created_ms));
        rank(self) > rank(other)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.model.path {
            PathMatch::Default => f.write_str("the default backend"),
            path => write!(f, "{}{:.128}", self.model.host, path.text()),
        }
    }
}

/// What a rule must match.
pub struct Search<'a, F> {
    /// The normalized path.
    pub path: &'a [u8],
    /// Says whether a namespace may serve the request.
    pub is_allowed: F,
}

/// The rules and certificates of one host name, one wildcard, or any host.
#[derive(Default)]
pub struct Host {
    /// The namespaces that name the host. The masters have removed those that have no right to it.
    pub owners: BTreeSet<String>,
    /// The names of its TLS Secrets, oldest first.
    pub certificates: Vec<String>,
    exact: BTreeMap<Vec<u8>, Arc<Rule>>,
    /// A prefix has no final slash.
    prefixes: BTreeMap<Vec<u8>, Arc<Rule>>,
    longest_prefix: usize,
    /// The patterns by their directory in lower case, and by their text.
    patterns: BTreeMap<Vec<u8>, BTreeMap<String, Arc<Rule>>>,
    default: Option<Arc<Rule>>,
}

impl Host {
    /// Adds a rule. Returns false if a route that was added earlier has its path.
    pub fn insert(&mut self, rule: &Arc<Rule>) -> bool {
        let key = |path| normalize(path, Reading::Normal).into_owned();
        self.longest_prefix = self.longest_prefix.max(rule.directory.len());
        let winner = match &rule.model.path {
            PathMatch::Exact(path) => self.exact.entry(key(path)).or_insert_with(|| rule.clone()),
            PathMatch::Prefix(_) => self.prefixes.entry(key(&rule.directory)).or_insert_with(|| rule.clone()),
            PathMatch::Regex(text) => {
                let patterns = self.patterns.entry(rule.directory.to_ascii_lowercase().into()).or_default();
                patterns.entry(text.clone()).or_insert_with(|| rule.clone())
            }
            PathMatch::Default => {
                self.default.get_or_insert_with(|| rule.clone());
                return true;
            }
        };
        Arc::ptr_eq(&winner.route, &rule.route)
    }

    /// Returns the whole segments with which `path` begins, longest first.
    fn directories<'a>(&self, path: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let ends = (0..=self.longest_prefix.min(path.len())).rev();
        ends.filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/')).map(|end| &path[..end])
    }

    /// Returns the best rule: an exact one, or else the one with the longest path, or else the default.
    pub fn find(&self, search: &Search<'_, impl Fn(&str) -> bool>) -> Result<Option<&Arc<Rule>>, LocalReply> {
        let path = search.path;
        let is_allowed = |rule: &&Arc<Rule>| (search.is_allowed)(&rule.route.namespace);
        if let Some(rule) = self.exact.get(path).filter(is_allowed) {
            return Ok(Some(rule));
        }

        let mut best = self.directories(path).filter_map(|prefix| self.prefixes.get(prefix)).find(is_allowed);
        if !self.patterns.is_empty() {
            let lowercase = path.to_ascii_lowercase();
            let candidates = self.directories(&lowercase).filter_map(|directory| self.patterns.get(directory));
            let mut steps = 0;
            for rule in candidates.flat_map(BTreeMap::values).filter(is_allowed) {
                let Some(pattern) = &rule.pattern else { continue };
                let (Some(cost), true) = (pattern.cost(path), best.is_none_or(|best| rule.precedes(best))) else {
                    continue;
                };
                steps += cost;
                if steps > MAX_MATCH_STEPS {
                    return Err(LocalReply::new(
                        StatusCode::URI_TOO_LONG,
                        "the path is too long for the host's patterns",
                    ));
                }
                if pattern.captures(path).is_some() {
                    best = Some(rule);
                }
            }
        }
        Ok(best.or(self.default.as_ref().filter(is_allowed)))
    }
}
