//! An RBAC policy rule, which allows verbs on resources or on non-resource URLs.

use k8s_openapi::api::rbac::v1::PolicyRule;
use objects::typed::items;
use serde::{Deserialize, Serialize};

use crate::auth::authorizer::AuthorizationAttributes;

/// The wildcard that matches every value in a rule's list.
pub(super) const WILDCARD: &str = "*";

/// One rule of a Role or ClusterRole (Kubernetes' `PolicyRule`). A request must match an entry in each list that
/// applies to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RbacPolicyRule {
    /// The API groups that the rule applies to. An empty string is the core group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    /// The resources that the rule applies to, such as `pods` or `pods/log`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// The non-resource URL paths that the rule applies to. A trailing `*` matches any suffix.
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty")]
    pub non_resource_urls: Vec<String>,
    /// The object names that the rule applies to. Empty means all names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// The verbs that the rule allows.
    pub verbs: Vec<String>,
}

impl From<&PolicyRule> for RbacPolicyRule {
    /// Converts a rule to the form in which an empty list equals a missing one.
    fn from(rule: &PolicyRule) -> Self {
        Self {
            api_groups: items(&rule.api_groups).to_vec(),
            resources: items(&rule.resources).to_vec(),
            non_resource_urls: items(&rule.non_resource_urls).to_vec(),
            resource_names: items(&rule.resource_names).to_vec(),
            verbs: rule.verbs.clone(),
        }
    }
}

impl RbacPolicyRule {
    /// Returns whether the rule allows a request.
    pub fn allows(&self, attributes: &AuthorizationAttributes) -> bool {
        let listed = |list: &[String], value: &str| list.iter().any(|entry| entry == WILDCARD || entry == value);
        if !listed(&self.verbs, &attributes.verb) {
            return false;
        }
        if attributes.resource.is_empty() {
            return self.non_resource_urls.iter().any(|url| url_covers(url, &attributes.path));
        }
        listed(&self.api_groups, &attributes.group)
            && self
                .resources
                .iter()
                .any(|resource| resource_matches(resource, &attributes.resource, &attributes.subresource))
            && (self.resource_names.is_empty()
                || self.resource_names.iter().any(|name| name == requested_name(attributes)))
    }
}

/// Returns whether an entry of `resources` matches a resource. Valid forms are `*`, `pods`, `pods/log` and `*/scale`;
/// `pods/*` is not a wildcard.
fn resource_matches(entry: &str, resource: &str, subresource: &str) -> bool {
    if subresource.is_empty() {
        return entry == WILDCARD || entry == resource;
    }
    let of_this = entry.strip_prefix(resource).and_then(|rest| rest.strip_prefix('/'));
    entry == WILDCARD || of_this == Some(subresource) || entry.strip_prefix("*/") == Some(subresource)
}

/// Returns whether a URL pattern, which may end in `*`, covers a path or another pattern.
pub(super) fn url_covers(url: &str, path: &str) -> bool {
    url == path || (url.ends_with(WILDCARD) && path.starts_with(url.trim_end_matches(WILDCARD)))
}

/// Returns the object name that `resourceNames` is matched against. A list or watch has the name that its field
/// selector requires; `deletecollection` and `create` have none.
fn requested_name(attributes: &AuthorizationAttributes) -> &str {
    match attributes.verb.as_str() {
        "list" | "watch" if attributes.name.is_empty() => attributes.fields.exact_match("metadata.name").unwrap_or(""),
        _ => &attributes.name,
    }
}

impl std::fmt::Display for RbacPolicyRule {
    /// Formats the rule as Kubernetes' messages do: `{APIGroups:["apps"], Resources:["deployments"], Verbs:["get"
    /// "list"]}`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let lists = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ];
        f.write_str("{")?;
        for (i, (name, list)) in lists.iter().filter(|(_, list)| !list.is_empty()).enumerate() {
            write!(f, "{}{name}:{}", if i > 0 { ", " } else { "" }, quoted(list))?;
        }
        f.write_str("}")
    }
}

/// Formats a list as Go's `%q` does: `["a" "b"]`.
pub(super) fn quoted(list: &[String]) -> String {
    let quoted: Vec<String> = list.iter().map(|entry| format!("{entry:?}")).collect();
    format!("[{}]", quoted.join(" "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::auth::rbac::testing::parse_attributes;

    #[test]
    fn rules_match_verbs_resources_names_and_urls() {
        let pods = json!({"apiGroups": [""], "resources": ["pods", "pods/log"], "verbs": ["get", "list"]});
        let scale = json!({"apiGroups": ["*"], "resources": ["*/scale"], "verbs": ["*"]});
        let below = json!({"apiGroups": [""], "resources": ["pods/*"], "verbs": ["*"]});
        let everything = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]});
        let named =
            json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["a", "b"], "verbs": ["*"]});
        let health = json!({"nonResourceURLs": ["/healthz", "/healthz/*"], "verbs": ["get", "post"]});
        let paths = json!({"nonResourceURLs": ["*"], "verbs": ["*"]});
        for (rule, verb, what, expected) in [
            (&pods, "get", "|pods||ns|x", true),
            (&pods, "list", "|pods|||", true),
            (&pods, "get", "|pods|log|ns|x", true),
            (&pods, "get", "|pods|exec|ns|x", false),
            (&pods, "watch", "|pods||ns|", false),
            (&pods, "get", "apps|pods||ns|x", false),
            (&pods, "get", "|podsx||ns|x", false),
            (&pods, "get", ":/api", false),
            (&scale, "update", "apps|deployments|scale|ns|x", true),
            (&scale, "update", "apps|deployments||ns|x", false),
            (&scale, "update", "apps|deployments|scales|ns|x", false),
            (&below, "get", "|pods|log|ns|x", false),
            (&below, "get", "|pods|*|ns|x", true),
            (&everything, "escalate", "x.io|things|sub|ns|x", true),
            (&everything, "get", ":/metrics", false),
            (&named, "get", "|configmaps||ns|a", true),
            (&named, "get", "|configmaps||ns|c", false),
            (&named, "create", "|configmaps||ns|", false),
            (&named, "list", "|configmaps||ns|", false),
            (&named, "list", "|configmaps||ns||metadata.name=a", true),
            (&named, "watch", "|configmaps||ns||metadata.name=b,metadata.namespace=ns", true),
            (&named, "watch", "|configmaps||ns||metadata.name!=a", false),
            (&named, "watch", "|configmaps||ns||metadata.name=c", false),
            (&named, "deletecollection", "|configmaps||ns||metadata.name=a", false),
            (&health, "get", ":/healthz", true),
            (&health, "post", ":/healthz/etcd", true),
            (&health, "get", ":/healthzz", false),
            (&health, "put", ":/healthz", false),
            (&health, "get", "|pods|||", false),
            (&paths, "delete", ":/anything", true),
        ] {
            let parsed: RbacPolicyRule = serde_json::from_value(rule.clone()).expect("a rule");
            assert_eq!(parsed.allows(&parse_attributes(verb, what)), expected, "{rule} {verb} {what}");
            assert_eq!(serde_json::to_value(&parsed).expect("JSON"), *rule);
        }
    }

    #[test]
    fn display_matches_kubernetes() {
        let rule =
            json!({"apiGroups": ["", "apps"], "resources": ["pods"], "resourceNames": ["a"], "verbs": ["get", "*"]});
        let rule: RbacPolicyRule = serde_json::from_value(rule).expect("a rule");
        let text = r#"{APIGroups:["" "apps"], Resources:["pods"], ResourceNames:["a"], Verbs:["get" "*"]}"#;
        assert_eq!(rule.to_string(), text);
    }
}
