//! Sets the rules of each ClusterRole that has an `aggregationRule` to the rules of the ClusterRoles that it selects.
//! Counterpart of `pkg/controller/clusterroleaggregation`.
//!
//! A change to any ClusterRole may affect any aggregated role, so all of them are enqueued. Nested aggregation
//! converges because each update triggers the others again.

use std::collections::BTreeSet;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use objects::selector::LabelSelector;
use objects::typed::{DecodeError, items};
use state::resource::CLUSTER_ROLES;
use state::{ChangeEvent, Key, Record, State};

use crate::auth::rbac::RbacPolicyRule;
use crate::object::{query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// Maximum JSON size of an aggregated ClusterRole's rules, in bytes, so that the role can be stored as one object.
const MAX_RULES_BYTES: usize = record::MAX_OBJECT_BYTES / 2;

/// The ClusterRole aggregation controller.
pub const CONTROLLER: Controller = Controller {
    name: "clusterrole-aggregation",
    watches: &[CLUSTER_ROLES],
    keys: |state, _: &ChangeEvent| aggregated_roles(state),
    reconcile,
    resync: aggregated_roles,
};

fn aggregated_roles(state: &State) -> Vec<Key> {
    let roles = state.list(CLUSTER_ROLES, None);
    roles.filter(|(_, role)| may_be_aggregated(role)).map(|(key, _)| key.clone()).collect()
}

/// Returns whether the role's body mentions `aggregationRule`. This avoids parsing all other roles.
fn may_be_aggregated(role: &Record) -> bool {
    std::str::from_utf8(&role.body).is_ok_and(|body| body.contains("\"aggregationRule\""))
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key).filter(|role| role.header.deletion_ms == 0) else { return Ok(plan) };
    let mut role = record::read::<ClusterRole>(current)?;
    if let Some(rules) = changed_rules(state, key, &role)? {
        role.edit().rules = Some(rules.into_iter().map(policy_rule).collect());
        plan.update(key, current, &role.to_json(), cx);
    }
    Ok(plan)
}

/// Returns the new rules of an aggregated role. Returns `None` if the role is up to date or not aggregated, or if the
/// rules would be too large.
fn changed_rules(state: &State, key: &Key, role: &ClusterRole) -> Result<Option<Vec<RbacPolicyRule>>, DecodeError> {
    let Some(aggregation) = &role.aggregation_rule else { return Ok(None) };
    let mut rules = Vec::new();
    let mut seen = BTreeSet::new();
    for selector in items(&aggregation.cluster_role_selectors) {
        let selected = query::selected(state, CLUSTER_ROLES, "", &LabelSelector::from_typed(Some(selector)));
        for (_, part) in selected.into_iter().filter(|(part, _)| *part != key) {
            let part: ClusterRole = record::decode(part)?;
            rules.extend(items(&part.rules).iter().map(RbacPolicyRule::from).filter(|rule| seen.insert(rule.clone())));
        }
    }
    let is_current = items(&role.rules).iter().map(RbacPolicyRule::from).eq(rules.iter().cloned());
    let fits = serde_json::to_vec(&rules).is_ok_and(|bytes| bytes.len() <= MAX_RULES_BYTES);
    if is_current || !fits {
        return Ok(None);
    }
    Ok(Some(rules))
}

fn policy_rule(rule: RbacPolicyRule) -> PolicyRule {
    let non_empty = |list: Vec<String>| if list.is_empty() { None } else { Some(list) };
    PolicyRule {
        api_groups: non_empty(rule.api_groups),
        resources: non_empty(rule.resources),
        non_resource_urls: non_empty(rule.non_resource_urls),
        resource_names: non_empty(rule.resource_names),
        verbs: rule.verbs,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::auth::rbac::testing::{key, put};
    use crate::harness::ControllerTestHarness;
    use crate::object::json;

    fn role(labels: &Value, selectors: Option<&Value>, resources: &[&str]) -> Value {
        let rules: Vec<Value> =
            resources.iter().map(|r| json!({"apiGroups": [""], "resources": [r], "verbs": ["get"]})).collect();
        let mut role = json!({"metadata": {"labels": labels}, "rules": rules});
        if let Some(selectors) = selectors {
            role["aggregationRule"] = json!({"clusterRoleSelectors": selectors});
        }
        role
    }

    /// Returns the resources in the new rules of an aggregated role, if its rules need to change.
    fn resources(state: &State, name: &str) -> Option<String> {
        let key = key(&format!("clusterroles/{name}"));
        let role = record::decode(state.get(&key).expect("present")).expect("a role");
        let rules = changed_rules(state, &key, &role).expect("roles")?;
        Some(rules.iter().flat_map(|rule| rule.resources.clone()).collect::<Vec<_>>().join(","))
    }

    #[test]
    fn aggregated_rules_are_the_union_of_the_selected_roles() {
        let mut state = State::default();
        let none = json!({});
        let to_view = json!({"to": "view"});
        let to_edit = json!({"to": "edit", "also": "x"});
        let selects = |labels: &Value| json!([{"matchLabels": labels}]);
        put(&mut state, "clusterroles/b", role(&to_view, None, &["services", "pods"]));
        put(&mut state, "clusterroles/a", role(&to_view, None, &["pods", "events"]));
        put(&mut state, "clusterroles/c", role(&to_edit, None, &["secrets"]));
        put(&mut state, "clusterroles/sum", role(&to_view, Some(&selects(&to_view)), &[]));
        let both = json!([{"matchLabels": {"also": "x"}}, {"matchExpressions": [{"key": "to", "operator": "Exists"}]}]);
        put(&mut state, "clusterroles/both", role(&none, Some(&both), &[]));
        put(&mut state, "clusterroles/done", role(&none, Some(&selects(&to_edit)), &["secrets"]));
        put(&mut state, "clusterroles/stale", role(&none, Some(&selects(&json!({"to": "nobody"}))), &["secrets"]));
        put(&mut state, "clusterroles/nothing", role(&none, Some(&json!([])), &[]));
        for (name, expected) in [
            ("sum", Some("pods,events,services")),
            ("both", Some("secrets,pods,events,services")),
            ("done", None),
            ("stale", Some("")),
            ("nothing", None),
            ("a", None),
        ] {
            assert_eq!(resources(&state, name).as_deref(), expected, "{name}");
        }
        let names: Vec<String> = aggregated_roles(&state).into_iter().map(|key| key.name).collect();
        assert_eq!(names, ["both", "done", "nothing", "stale", "sum"]);
    }

    #[test]
    fn an_oversized_aggregation_keeps_its_current_rules() {
        let mut state = State::default();
        let long = "x".repeat(MAX_RULES_BYTES / 2);
        let part = json!({"a": "b"});
        put(&mut state, "clusterroles/sum", role(&json!({}), Some(&json!([{"matchLabels": part}])), &["pods"]));
        put(&mut state, "clusterroles/1", role(&part, None, &[&long]));
        assert!(resources(&state, "sum").is_some());
        put(&mut state, "clusterroles/2", role(&part, None, &[&format!("y{long}")]));
        assert_eq!(resources(&state, "sum"), None);
    }

    #[test]
    fn an_aggregated_role_follows_the_selected_roles() {
        let mut world = ControllerTestHarness::new();
        let made = |name: &str, labels: Value| {
            let mut role = role(&labels, None, &["widgets"]);
            role["metadata"]["name"] = name.into();
            role
        };
        let has = |world: &ControllerTestHarness, sum: &str| {
            let sum = world.object(&key(&format!("clusterroles/{sum}")));
            json::items(&sum, "rules").iter().any(|rule| rule["resources"] == json!(["widgets"]))
        };
        let to_view = json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
        let part = world.create(CLUSTER_ROLES, made("widgets", to_view));
        world.settle_and_verify();
        // Nested aggregation is updated too.
        assert!(has(&world, "view") && has(&world, "edit") && has(&world, "admin"));
        world.edit(&part, |role| role["metadata"]["labels"] = json!({}));
        world.settle_and_verify();
        assert!(!has(&world, "view") && !has(&world, "edit") && !has(&world, "admin"));
        // Direct edits to the rules of an aggregated role are reverted.
        world.edit(&key("clusterroles/view"), |view| view["rules"] = json!([]));
        world.settle_and_verify();
        assert!(!json::items(&world.object(&key("clusterroles/view")), "rules").is_empty());
    }
}
