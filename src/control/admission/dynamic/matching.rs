//! Decides whether the rules and selectors of a webhook, policy or binding select a request.

use objects::selector::LabelSelector;
use objects::typed::{items, text};
use serde_json::Value;
use state::Key;
use state::resource::NAMESPACES;

use super::config::{MatchResources, Rule, Webhook};
use super::{AdmissionTarget, DynamicAdmissionRequest, GroupVersion, versions};
use crate::admission::{AdmissionError, AdmissionOperation};
use crate::object::{json, resource_of};

/// The rules and selectors of a webhook, or the `MatchResources` of a policy or binding.
#[derive(Debug)]
pub struct AdmissionMatcher {
    /// The rules of which one must match. `None` matches every resource.
    rules: Option<Vec<AdmissionRule>>,
    excluded_rules: Vec<AdmissionRule>,
    /// Whether a rule also matches requests for other versions of its resources (`matchPolicy: Equivalent`).
    matches_equivalent: bool,
    /// `None` matches every namespace.
    namespace_selector: Option<LabelSelector>,
    /// `None` matches every object, even one without labels.
    object_selector: Option<LabelSelector>,
}

/// One `NamedRuleWithOperations`.
#[derive(Debug)]
struct AdmissionRule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    /// The names of the matched objects. Empty means all.
    names: Vec<String>,
    /// Whether only namespaced or only cluster-scoped resources match. `None` means both.
    namespaced: Option<bool>,
}

fn allows(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| pattern == "*" || pattern == value)
}

impl AdmissionRule {
    fn from_list(rules: &Option<Vec<Rule>>) -> Vec<Self> {
        items(rules).iter().map(Self::new).collect()
    }

    fn new(rule: &Rule) -> Self {
        Self {
            operations: items(&rule.operations).to_vec(),
            groups: items(&rule.api_groups).to_vec(),
            versions: items(&rule.api_versions).to_vec(),
            resources: items(&rule.resources).to_vec(),
            names: items(&rule.resource_names).to_vec(),
            namespaced: match text(&rule.scope) {
                "Namespaced" => Some(true),
                "Cluster" => Some(false),
                _ => None,
            },
        }
    }

    /// Compares everything but the group, version and name.
    fn matches_resource(&self, target: &AdmissionTarget<'_>) -> bool {
        let matches = |pattern: &String| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            (resource == "*" || resource == target.kind.plural)
                && (subresource == "*" || subresource == target.subresource)
        };
        self.namespaced.is_none_or(|namespaced| namespaced == target.kind.namespaced)
            && allows(&self.operations, target.operation.as_str())
            && self.resources.iter().any(matches)
    }

    fn matches(&self, request: &DynamicAdmissionRequest<'_>, version: &GroupVersion) -> bool {
        allows(&self.groups, &version.group)
            && allows(&self.versions, &version.version)
            && self.matches_resource(&request.target)
            && (self.names.is_empty() || self.names.contains(&request.name))
    }
}

impl AdmissionMatcher {
    /// Reads the `rules`, `matchPolicy` and selectors of a webhook. A webhook without rules matches nothing.
    pub fn from_webhook(webhook: &Webhook) -> Self {
        Self {
            rules: Some(AdmissionRule::from_list(&webhook.rules)),
            excluded_rules: Vec::new(),
            matches_equivalent: text(&webhook.match_policy) != "Exact",
            namespace_selector: restricting_selector(&webhook.namespace_selector),
            object_selector: restricting_selector(&webhook.object_selector),
        }
    }

    /// Reads a `MatchResources`. Without `resourceRules` it matches every resource that is not excluded.
    pub fn from_match_resources(resources: &MatchResources) -> Self {
        let rules = AdmissionRule::from_list(&resources.resource_rules);
        Self {
            rules: if rules.is_empty() { None } else { Some(rules) },
            excluded_rules: AdmissionRule::from_list(&resources.exclude_resource_rules),
            matches_equivalent: text(&resources.match_policy) != "Exact",
            namespace_selector: restricting_selector(&resources.namespace_selector),
            object_selector: restricting_selector(&resources.object_selector),
        }
    }

    /// Returns false if no request for this target can match, whatever its version and object are.
    pub fn may_match(&self, target: &AdmissionTarget<'_>) -> bool {
        let may_match = |rule: &AdmissionRule| {
            rule.matches_resource(target)
                && (allows(&rule.groups, &target.kind.group)
                    || rule.groups.iter().any(|group| versions::is_also_served_in(target.kind, group)))
        };
        self.rules.as_ref().is_none_or(|rules| rules.iter().any(may_match))
    }

    /// Returns the API version in which a request must be shown, or `None` if it does not match.
    ///
    /// # Errors
    /// Fails if all else matches, but the namespace whose labels are needed does not exist.
    pub fn matches(&self, request: &DynamicAdmissionRequest<'_>) -> Result<Option<GroupVersion>, AdmissionError> {
        if !self.may_match(&request.target)
            || !self.matches_object(request)
            || self.matching_version(&self.excluded_rules, request).is_some()
        {
            return Ok(None);
        }
        let version = match &self.rules {
            Some(rules) => self.matching_version(rules, request),
            None => Some(request.requested_version().clone()),
        };
        Ok(if version.is_some() && self.matches_namespace(request)? { version } else { None })
    }

    /// Returns the requested version if a rule matches it, or else the first equivalent version that a rule matches.
    fn matching_version(&self, rules: &[AdmissionRule], request: &DynamicAdmissionRequest<'_>) -> Option<GroupVersion> {
        let requested = request.requested_version();
        if rules.iter().any(|rule| rule.matches(request, requested)) {
            return Some(requested.clone());
        }
        if rules.is_empty() || !self.matches_equivalent {
            return None;
        }
        let equivalent = request.converter().versions();
        rules.iter().find_map(|rule| equivalent.iter().find(|version| rule.matches(request, version))).cloned()
    }

    fn matches_object(&self, request: &DynamicAdmissionRequest<'_>) -> bool {
        let Some(selector) = &self.object_selector else { return true };
        // The options of a connect request cannot have labels, so they match no selector.
        request.target.operation != AdmissionOperation::Connect
            && [request.object(), request.old_object()].into_iter().flatten().any(|one| has_labels(selector, one))
    }

    fn matches_namespace(&self, request: &DynamicAdmissionRequest<'_>) -> Result<bool, AdmissionError> {
        let Some(selector) = &self.namespace_selector else { return Ok(true) };
        let AdmissionTarget { kind, subresource, .. } = request.target;
        if resource_of(kind) == NAMESPACES {
            if subresource.is_empty()
                && let Some(namespace) = request.object()
            {
                return Ok(has_labels(selector, namespace));
            }
        } else if !kind.namespaced {
            return Ok(true);
        }
        let stored = request.state.get(&Key::namespace(&request.namespace));
        let stored = stored.ok_or_else(|| AdmissionError::NamespaceNotFound(request.namespace.clone()))?;
        Ok(selector.matches_with(|key| stored.header.labels.get(key)))
    }
}

/// Reads a stored selector, or returns `None` if it is absent or empty, and so selects everything.
fn restricting_selector(selector: &Option<Value>) -> Option<LabelSelector> {
    selector.as_ref().map(LabelSelector::from_stored).filter(|selector| !selector.is_empty())
}

fn has_labels(selector: &LabelSelector, object: &Value) -> bool {
    selector.matches_with(|key| json::entry(object, "metadata.labels", key))
}
