//! The rules of one host, indexed by path.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use routing::path::{Reading, normalize};
use routing::pattern::{self, Pattern};
use routing::{Filter, PathMatch};

use super::matching;
use crate::budget::Account;
use crate::reply::LocalReply;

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
            _ => None,
        };
        let service = format!("{}/{}", route.namespace, model.backend.service);
        let text = model.path.text();
        let literal_length = pattern.as_ref().map_or(normalize(text, Reading::Normal).len(), |one| one.prefix().len());
        let length = if pattern.is_some() { text.len() - text.matches('\\').count() } else { literal_length };
        Ok(Self { directory: model.path.directory(), length, literal_length, route, model, service, pattern })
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

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.model.path {
            PathMatch::Default => f.write_str("the default backend"),
            path => write!(f, "the rule {}{:.128}", self.model.host, path.text()),
        }
    }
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
            PathMatch::Regex(text) => {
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

    /// Returns the whole segments with which `path` begins, longest first.
    fn directories<'a>(&self, path: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let ends = (0..=self.longest_prefix.min(path.len())).rev();
        ends.filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/')).map(|end| &path[..end])
    }

    /// Returns the best rule: an exact one, or else the one with the longest path, or else the default.
    /// `path` is normalized, and `may_serve` says whether a namespace may get the request.
    pub fn find(&self, path: &[u8], may_serve: impl Fn(&str) -> bool) -> Result<Option<&Arc<Rule>>, LocalReply> {
        let is_allowed = |rule: &&Arc<Rule>| may_serve(&rule.route.namespace);
        if let Some(rule) = self.exact.get(path).filter(is_allowed) {
            return Ok(Some(rule));
        }

        let mut best = self.directories(path).filter_map(|prefix| self.prefixes.get(prefix)).find(is_allowed);
        if !self.patterns.is_empty() {
            let lowercase = path.to_ascii_lowercase();
            let candidates = self.directories(&lowercase).filter_map(|directory| self.patterns.get(directory));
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
        self.directories(&lowercase).find_map(|directory| {
            let mut rules = self.protected.get(directory)?.iter();
            rules.find(|rule| directory == lowercase || matches!(rule.model.path, PathMatch::Prefix(_)))
        })
    }
}
