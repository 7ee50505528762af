//! Computes whether one set of RBAC rules covers another, and which permissions are not covered.
//!
//! A rule is split into atomic rules with one group, resource, verb and name each. An atomic rule is either fully
//! covered by one held rule or not covered at all. The result is exact, except that `pods/*` and paths are compared as
//! written.
//!
//! Users write roles, and the number of atomic rules is a product, so both splitting and comparing are limited. A rule
//! that a single held rule covers completely is never split.

use std::collections::{BTreeMap, BTreeSet};

use super::RbacPolicyRule;
use super::rule::{WILDCARD, url_covers};

/// Maximum number of atomic rules that the requested rules may be split into.
pub const MAX_ATOMIC_RULES: usize = 20_000;
/// Maximum number of comparisons of a string or an atomic rule with the held rules.
pub const MAX_COMPARISONS: usize = 5_000_000;

/// A string counts as one extra entry per this many bytes, because it is copied into each atomic rule and compared with
/// each held rule.
const BYTES_PER_ENTRY: usize = 256;

/// The error for RBAC rules that have too many entries to be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the rules have too many entries to be compared with those held: split them over several roles")]
pub struct TooManyRules;

/// Returns the atomic rules of `requested` that no rule in `held` covers.
///
/// # Errors
/// Fails if the comparison would exceed the limits.
pub fn uncovered(held: &[&RbacPolicyRule], requested: &[RbacPolicyRule]) -> Result<Vec<RbacPolicyRule>, TooManyRules> {
    let within = |sum: usize, rule: &&RbacPolicyRule| Some(sum + entries(rule)).filter(|sum| *sum <= MAX_COMPARISONS);
    held.iter().try_fold(0, within).ok_or(TooManyRules)?;
    let held: Vec<OwnerRule<'_>> = held.iter().map(|rule| OwnerRule::new(rule)).collect();
    let each = held.iter().map(|rule| 1 + weight(rule.urls)).sum();
    let affordable = |count: usize| count.saturating_mul(each) <= MAX_COMPARISONS;
    if !affordable(requested.iter().map(entries).sum()) {
        return Err(TooManyRules);
    }
    let is_covered = |rule: &RbacPolicyRule| held.iter().any(|held| held.covers(rule));
    let remaining: Vec<&RbacPolicyRule> = requested.iter().filter(|rule| !is_covered(rule)).collect();
    let count = remaining.iter().fold(0usize, |count, rule| count.saturating_add(atomic_rule_count(rule)));
    if count > MAX_ATOMIC_RULES || !affordable(count) {
        return Err(TooManyRules);
    }
    Ok(remaining.into_iter().flat_map(split_rule).filter(|part| !is_covered(part)).collect())
}

/// Merges atomic resource rules that differ only in their verb.
pub fn compact(parts: Vec<RbacPolicyRule>) -> Vec<RbacPolicyRule> {
    let mut whole = Vec::new();
    let mut by_resource: BTreeMap<RbacPolicyRule, Vec<String>> = BTreeMap::new();
    for mut part in parts {
        if part.non_resource_urls.is_empty() {
            let verbs = std::mem::take(&mut part.verbs);
            by_resource.entry(part).or_default().extend(verbs);
        } else {
            whole.push(part);
        }
    }
    for (rule, mut verbs) in by_resource {
        let mut seen = BTreeSet::new();
        verbs.retain(|verb| seen.insert(verb.clone()));
        whole.push(RbacPolicyRule { verbs, ..rule });
    }
    whole
}

fn entries(rule: &RbacPolicyRule) -> usize {
    [&rule.api_groups, &rule.resources, &rule.non_resource_urls, &rule.resource_names, &rule.verbs]
        .iter()
        .map(|list| weight(list))
        .sum()
}

fn weight(list: &[String]) -> usize {
    list.iter().map(|entry| 1 + entry.len() / BYTES_PER_ENTRY).sum()
}

/// Returns the number of atomic rules that a rule splits into, with long entries counted several times.
fn atomic_rule_count(rule: &RbacPolicyRule) -> usize {
    let of_resources = weight(&rule.api_groups)
        .saturating_mul(weight(&rule.resources))
        .saturating_mul(weight(&rule.resource_names).max(1))
        .saturating_add(weight(&rule.non_resource_urls));
    of_resources.saturating_mul(weight(&rule.verbs))
}

fn split_rule(rule: &RbacPolicyRule) -> Vec<RbacPolicyRule> {
    let one = |text: &String| vec![text.clone()];
    let names: Vec<Vec<String>> = match rule.resource_names.is_empty() {
        true => vec![Vec::new()],
        false => rule.resource_names.iter().map(one).collect(),
    };
    let mut parts = Vec::with_capacity(atomic_rule_count(rule));
    for group in &rule.api_groups {
        for resource in &rule.resources {
            for verb in &rule.verbs {
                parts.extend(names.iter().map(|name| RbacPolicyRule {
                    api_groups: one(group),
                    resources: one(resource),
                    resource_names: name.clone(),
                    verbs: one(verb),
                    ..RbacPolicyRule::default()
                }));
            }
        }
    }
    for url in &rule.non_resource_urls {
        for verb in &rule.verbs {
            parts.push(RbacPolicyRule { non_resource_urls: one(url), verbs: one(verb), ..RbacPolicyRule::default() });
        }
    }
    parts
}

/// An RBAC rule that a user holds, indexed for checking whether it covers other rules.
struct OwnerRule<'a> {
    groups: BTreeSet<&'a str>,
    resources: BTreeSet<&'a str>,
    names: BTreeSet<&'a str>,
    verbs: BTreeSet<&'a str>,
    urls: &'a [String],
}

impl<'a> OwnerRule<'a> {
    fn new(rule: &'a RbacPolicyRule) -> Self {
        let set = |list: &'a [String]| list.iter().map(String::as_str).collect();
        Self {
            groups: set(&rule.api_groups),
            resources: set(&rule.resources),
            names: set(&rule.resource_names),
            verbs: set(&rule.verbs),
            urls: &rule.non_resource_urls,
        }
    }

    fn covers(&self, rule: &RbacPolicyRule) -> bool {
        let all = |set: &BTreeSet<&str>, list: &[String]| {
            set.contains(WILDCARD) || list.iter().all(|entry| set.contains(entry.as_str()))
        };
        let names = self.names.is_empty()
            || (!rule.resource_names.is_empty() && rule.resource_names.iter().all(|name| self.names.contains(&**name)));
        names
            && all(&self.verbs, &rule.verbs)
            && all(&self.groups, &rule.api_groups)
            && (self.resources.contains(WILDCARD)
                || rule.resources.iter().all(|resource| self.covers_resource(resource)))
            && rule.non_resource_urls.iter().all(|url| self.urls.iter().any(|held| url_covers(held, url)))
    }

    fn covers_resource(&self, resource: &str) -> bool {
        let below = || resource.split_once('/').is_some_and(|(_, sub)| self.resources.contains(&*format!("*/{sub}")));
        self.resources.contains(resource) || below()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a rule from `verbs;groups;resources;names` or `verbs;/paths`, with commas between entries and `-` for the
    /// core group.
    fn rule(text: &str) -> RbacPolicyRule {
        let lists: Vec<Vec<String>> = text
            .split(';')
            .map(|list| list.split(',').filter(|e| !e.is_empty()).map(|e| e.replace('-', "")).collect())
            .collect();
        let list = |i: usize| lists.get(i).cloned().unwrap_or_default();
        match text.split(';').nth(1).is_some_and(|second| second.starts_with('/') || lists.len() == 2) {
            true => RbacPolicyRule { verbs: list(0), non_resource_urls: list(1), ..RbacPolicyRule::default() },
            false => RbacPolicyRule {
                verbs: list(0),
                api_groups: list(1),
                resources: list(2),
                resource_names: list(3),
                ..RbacPolicyRule::default()
            },
        }
    }

    fn rules(texts: &[&str]) -> Vec<RbacPolicyRule> {
        texts.iter().map(|text| rule(text)).collect()
    }

    #[test]
    fn uncovered_returns_the_missing_permissions() {
        type RuleCoverageCase = (&'static [&'static str], &'static [&'static str], &'static [&'static str]);
        let cases: &[RuleCoverageCase] = &[
            // Kubernetes' own cases.
            (&["get;a;b"], &["get;a;b"], &[]),
            (&["*;*;*"], &["get;a;b", "delete,update;-;c/d;x"], &[]),
            (&["get;a;b"], &["get,list;a;b"], &["list;a;b"]),
            (&["get;a;b"], &["get;a,c;b"], &["get;c;b"]),
            (&["get,list;a;b,c"], &["get,list;a,d;b,c"], &["get,list;d;b", "get,list;d;c"]),
            (&["get;a;b", "list;a;b"], &["get,list;a;b"], &[]),
            (&["get;a;b;x"], &["get;a;b;x"], &[]),
            (&["get;a;b"], &["get;a;b;x"], &[]),
            (&["get;a;b;x"], &["get;a;b"], &["get;a;b"]),
            (&["get;a;b;x,y"], &["get;a;b;y,z"], &["get;a;b;z"]),
            (&["*;a;b"], &["*;a;b"], &[]),
            (&["get;a;b"], &["*;a;b"], &["*;a;b"]),
            // Subresources.
            (&["update;a;*/scale"], &["update;a;foo/scale"], &[]),
            (&["update;a;*/scale"], &["update;a;foo/status,bar/scale"], &["update;a;foo/status"]),
            (&["update;a;foo"], &["update;a;foo/scale"], &["update;a;foo/scale"]),
            (&["update;a;*/scale"], &["update;a;*/scale"], &[]),
            (&["update;a;foo/*"], &["update;a;foo/scale"], &["update;a;foo/scale"]),
            // Paths.
            (&["get;/apis/*"], &["get;/apis/a,/apis/a/*"], &[]),
            (&["get;/apis"], &["get;/apis,/apis/a"], &["get;/apis/a"]),
            (&["get;/apis/*"], &["get;*"], &["get;*"]),
            (&["*;*"], &["get,post;/a,/b/*"], &[]),
            (&["get;/a"], &["get;a;b"], &["get;a;b"]),
            // Empty held or requested rules.
            (&[], &["get;a;b"], &["get;a;b"]),
            (&[], &[], &[]),
            (&["get;a;b"], &[";a;c"], &[]),
        ];
        for (held, requested, left) in cases {
            let held = rules(held);
            let found = uncovered(&held.iter().collect::<Vec<_>>(), &rules(requested)).expect("few enough");
            assert_eq!(compact(found), rules(left), "{held:?} {requested:?}");
        }
    }

    #[test]
    fn oversized_rules_are_rejected_before_they_are_split() {
        let many: Vec<String> = (0..200).map(|i| format!("e{i}")).collect();
        let huge = || RbacPolicyRule {
            api_groups: many.clone(),
            resources: many.clone(),
            resource_names: many.clone(),
            verbs: many.clone(),
            ..RbacPolicyRule::default()
        };
        let all = rule("*;*;*");
        let other = rule("get;a;b");
        assert_eq!(uncovered(&[&other], &[huge()]), Err(TooManyRules));
        let one = |length| vec!["x".repeat(length)];
        let verbs = (0..MAX_ATOMIC_RULES).map(|number| number.to_string()).collect();
        let long = RbacPolicyRule { api_groups: one(1 << 20), resources: one(1), verbs, ..RbacPolicyRule::default() };
        assert_eq!(uncovered(&[&other], &[long]), Err(TooManyRules), "each part would copy the long group");
        assert_eq!(uncovered(&[&other, &all], &[huge()]), Ok(Vec::new()), "covered as a whole");
        let held: Vec<&RbacPolicyRule> = std::iter::repeat_n(&all, MAX_COMPARISONS / 800 + 1).collect();
        assert_eq!(uncovered(&held, &[huge()]), Err(TooManyRules));
    }
}
