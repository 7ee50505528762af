//! The rules of one host on one listener, with Gateway API's precedence.

use std::cmp::Reverse;
use std::sync::Arc;

use routing::path::{Reading, normalize};
use routing::{Condition, PathMatch, pattern};

use super::conditions::{Check, Input};
use crate::reply::LocalReply;
use crate::table::host::{Route, Rule, ambiguous, directories};
use crate::table::matching::Meter;

/// Of the rules that match a request, the one with the greatest rank wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_exact: bool,
    literal_length: usize,
    is_pattern: bool,
    methods: usize,
    headers: usize,
    parameters: usize,
}

/// A rule with its conditions. All hosts and listeners of its route share it.
pub struct Match {
    rule: Arc<Rule>,
    /// The normalized path if it is exact, and otherwise the directory.
    path: Vec<u8>,
    /// The same in lower case and without a final slash.
    key: Vec<u8>,
    checks: Vec<Check>,
    rank: Rank,
}

impl Match {
    /// Compiles a rule of `route`.
    pub fn new(route: Arc<Route>, mut model: routing::Rule) -> Result<Self, pattern::Error> {
        let conditions = std::mem::take(&mut model.conditions);
        let rule = Arc::new(Rule::new(route, model)?);
        let path = match &rule.model.path {
            PathMatch::Exact(text) => normalize(text, Reading::Normal).into_owned(),
            PathMatch::Prefix(_) => normalize(&rule.directory, Reading::Normal).into_owned(),
            _ => rule.directory.clone().into(),
        };

        let count = |is_kind: fn(&&Condition) -> bool| conditions.iter().filter(is_kind).count();
        let rank = Rank {
            is_exact: matches!(rule.model.path, PathMatch::Exact(_)),
            literal_length: rule.pattern.as_ref().map_or(path.len(), |pattern| pattern.prefix().len()),
            is_pattern: rule.pattern.is_some(),
            methods: count(|condition| matches!(condition, Condition::Method(_))),
            headers: count(|condition| matches!(condition, Condition::Header(..))),
            parameters: count(|condition| matches!(condition, Condition::Query(..))),
        };
        let checks = conditions.into_iter().map(Check::new).collect::<Result<_, _>>()?;
        Ok(Self { rule, key: key_of(&path), path, checks, rank })
    }

    /// `path` must begin with the segments of the key.
    fn matches_path(&self, path: &[u8], meter: &mut Meter) -> Result<bool, LocalReply> {
        meter.count_comparison(&self.rule.route.account)?;
        match &self.rule.pattern {
            Some(pattern) => meter.matches(pattern, path, &self.rule.route.account),
            None if self.rank.is_exact => Ok(path == self.path),
            None => Ok(path.starts_with(&self.path)),
        }
    }

    /// Returns whether the rule is protected, and would match if case and a final slash were ignored.
    fn guards(&self, key: &[u8]) -> bool {
        !self.rank.is_pattern && (!self.rank.is_exact || key == self.key) && self.rule.route.model.is_protected()
    }

    fn matches_conditions(&self, input: &Input<'_>, meter: &mut Meter) -> Result<bool, LocalReply> {
        for check in &self.checks {
            meter.count_comparison(&self.rule.route.account)?;
            if !check.matches(input, meter, &self.rule.route.account)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn key_of(path: &[u8]) -> Vec<u8> {
    path.strip_suffix(b"/").unwrap_or(path).to_ascii_lowercase()
}

/// Rules in the order of their keys, and then of their precedence.
pub struct Index {
    matches: Vec<Arc<Match>>,
    longest_key: usize,
}

impl Index {
    /// Indexes `matches`. Of two with the same rank, the earlier one wins.
    pub fn new(mut matches: Vec<Arc<Match>>) -> Self {
        matches.sort_by(|left, right| (&left.key, Reverse(left.rank)).cmp(&(&right.key, Reverse(right.rank))));
        Self { longest_key: matches.iter().map(|one| one.key.len()).max().unwrap_or(0), matches }
    }

    /// Returns all rules.
    pub fn rules(&self) -> impl Iterator<Item = &Arc<Rule>> {
        self.matches.iter().map(|one| &one.rule)
    }

    /// Returns the best rule for the normalized `path` among those of the routes that `may_serve` it.
    pub fn find(
        &self,
        path: &[u8],
        input: &Input<'_>,
        meter: &mut Meter,
        may_serve: impl Fn(&Route) -> bool,
    ) -> Result<Option<&Arc<Rule>>, LocalReply> {
        let key = key_of(path);
        let mut best: Option<&Match> = None;
        let mut resembled = None;
        for directory in directories(&key, self.longest_key) {
            let start = self.matches.partition_point(|one| one.key.as_slice() < directory);
            let candidates = self.matches[start..].iter().take_while(|one| one.key == directory);
            for candidate in candidates.filter(|one| may_serve(&one.rule.route)) {
                if best.is_some_and(|best| best.rank >= candidate.rank) {
                    break;
                }
                let has_path = candidate.matches_path(path, meter)?;
                if has_path && candidate.matches_conditions(input, meter)? {
                    best = Some(candidate);
                } else if !has_path && candidate.guards(&key) && candidate.matches_conditions(input, meter)? {
                    resembled = resembled.max(Some(candidate.rank));
                }
            }
        }

        if resembled > best.map(|best| best.rank) {
            return Err(ambiguous());
        }
        Ok(best.map(|best| &best.rule))
    }
}
