//! RBAC privilege escalation prevention. To write a role, a user must hold all its rules or have the `escalate` verb.
//! To bind a role, a user must hold all its rules or have the `bind` verb. `system:masters` may do both.
//!
//! Every create and update of the four RBAC kinds is checked after validation. Deletions only remove permissions and
//! are not checked.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use objects::meta;
use objects::typed::{DecodeError, TypedJson as _, items};
use serde_json::Value;
use state::Resource;
use state::resource::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES};

use super::rule::{WILDCARD, quoted};
use super::{RbacIndex, RbacPolicyRule, RoleRef, covers};
use crate::auth::authorizer::{AuthorizationAttributes, MASTERS_GROUP, UserIdentity};

/// A create or update of a role or binding, as input to the escalation check.
#[derive(Clone, Copy, Debug)]
pub struct RbacWriteRequest<'a> {
    /// The user who makes the write.
    pub user: &'a UserIdentity,
    /// The resource, such as [`ROLES`].
    pub resource: Resource<'a>,
    /// The object name in the request's URL. It is empty for a create.
    pub name: &'a str,
    /// The role or binding to be written.
    pub object: &'a Value,
    /// The stored object, or `None` for a create.
    pub old: Option<&'a Value>,
}

/// The reason why the escalation check rejects a write of a role or binding.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RbacEscalationError {
    /// The write would grant permissions that the user lacks (403). The text follows `<resource> "<name>" is forbidden:
    /// ` in the response.
    #[error("{0}")]
    Forbidden(String),
    /// The role to be bound does not exist (404). The text is the complete message.
    #[error("{0}")]
    NotFound(String),
}

impl From<DecodeError> for RbacEscalationError {
    /// Rejects an object whose permissions are unknown.
    fn from(error: DecodeError) -> Self {
        Self::Forbidden(error.to_string())
    }
}

/// Checks that a write of a role or binding grants no permission that its user lacks.
///
/// # Errors
/// Fails with the missing permissions, or if the role to be bound does not exist.
pub fn check(write: &RbacWriteRequest<'_>, index: &RbacIndex) -> Result<(), RbacEscalationError> {
    if write.user.is_in_group(MASTERS_GROUP) || write.old.is_some_and(|old| only_changes_gc_fields(write.object, old)) {
        return Ok(());
    }
    match write.resource {
        ROLES | CLUSTER_ROLES => check_role(write, index),
        ROLE_BINDINGS | CLUSTER_ROLE_BINDINGS => check_binding(write, index),
        _ => Ok(()),
    }
}

fn check_role(write: &RbacWriteRequest<'_>, index: &RbacIndex) -> Result<(), RbacEscalationError> {
    let namespace = meta::namespace(write.object);
    if is_allowed(write.user, index, "escalate", write.resource, namespace, write.name) {
        return Ok(());
    }

    let role = decode_role(write.resource, write.object)?;
    let rules = Vec::from_iter(items(&role.rules).iter().map(RbacPolicyRule::from));
    confirm_no_escalation(write.user, namespace, &rules, index)?;

    let old = write.old.map(|old| decode_role(write.resource, old)).transpose()?;
    if is_aggregated(&role) || old.as_ref().is_some_and(is_aggregated) {
        // An aggregated role could gain any permission, so the user must hold all of them.
        confirm_no_escalation(write.user, namespace, &full_authority(), index).map_err(|_| {
            RbacEscalationError::Forbidden("must have cluster-admin privileges to use the aggregationRule".to_owned())
        })?;
    }
    Ok(())
}

fn check_binding(write: &RbacWriteRequest<'_>, index: &RbacIndex) -> Result<(), RbacEscalationError> {
    let namespace = meta::namespace(write.object);
    let reference = match write.resource {
        ROLE_BINDINGS => RoleBinding::from_json(write.object)?.role_ref,
        _ => ClusterRoleBinding::from_json(write.object)?.role_ref,
    };
    let role = RoleRef { kind: reference.kind, name: reference.name };

    let resource = match role.kind.as_str() {
        "Role" => Some(ROLES),
        "ClusterRole" => Some(CLUSTER_ROLES),
        _ => None,
    };
    if resource.is_some_and(|resource| is_allowed(write.user, index, "bind", resource, namespace, &role.name)) {
        return Ok(());
    }
    let rules = index.rules_of(&role, namespace).map_err(|error| RbacEscalationError::NotFound(error.to_string()))?;
    confirm_no_escalation(write.user, namespace, rules, index)
}

fn is_allowed(
    user: &UserIdentity,
    index: &RbacIndex,
    verb: &str,
    resource: Resource<'_>,
    namespace: &str,
    name: &str,
) -> bool {
    let attributes = AuthorizationAttributes {
        verb: verb.to_owned(),
        group: resource.group.to_owned(),
        resource: resource.name.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        ..AuthorizationAttributes::default()
    };
    index.allows(user, &attributes).allowed
}

/// Checks that the user holds all of `rules` in a namespace (empty means cluster-wide).
fn confirm_no_escalation(
    user: &UserIdentity,
    namespace: &str,
    rules: &[RbacPolicyRule],
    index: &RbacIndex,
) -> Result<(), RbacEscalationError> {
    let (held, unresolved) = index.held_rules(user, namespace);
    let missing = covers::uncovered(&held, rules).map_err(|error| RbacEscalationError::Forbidden(error.to_string()))?;
    if missing.is_empty() {
        return Ok(());
    }
    let mut lines: Vec<String> = covers::compact(missing).iter().map(RbacPolicyRule::to_string).collect();
    lines.sort_unstable();
    lines.dedup();
    let mut message = format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        quoted(&user.groups),
        lines.join("\n")
    );
    if !unresolved.is_empty() {
        message += &format!("; resolution errors: [{}]", unresolved.join(", "));
    }
    Err(RbacEscalationError::Forbidden(message))
}

/// Decodes a ClusterRole, or a Role as a ClusterRole without an aggregation rule.
fn decode_role(resource: Resource<'_>, object: &Value) -> Result<ClusterRole, DecodeError> {
    if resource == CLUSTER_ROLES {
        return ClusterRole::from_json(object);
    }
    let Role { metadata, rules } = Role::from_json(object)?;
    Ok(ClusterRole { metadata, rules, aggregation_rule: None })
}

fn is_aggregated(role: &ClusterRole) -> bool {
    role.aggregation_rule.as_ref().is_some_and(|rule| !items(&rule.cluster_role_selectors).is_empty())
}

fn full_authority() -> [RbacPolicyRule; 2] {
    let all = || vec![WILDCARD.to_owned()];
    [
        RbacPolicyRule { api_groups: all(), resources: all(), verbs: all(), ..RbacPolicyRule::default() },
        RbacPolicyRule { non_resource_urls: all(), verbs: all(), ..RbacPolicyRule::default() },
    ]
}

/// Returns whether an update changes only owner references and finalizers, as garbage collection does.
fn only_changes_gc_fields(object: &Value, old: &Value) -> bool {
    let without = |object: &Value| {
        let mut object = object.clone();
        for field in ["ownerReferences", "finalizers", "managedFields", "resourceVersion"] {
            meta::remove(&mut object, &["metadata", field]);
        }
        object
    };
    without(object) == without(old)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::State;

    use super::*;
    use crate::auth::rbac::GROUP;
    use crate::auth::rbac::testing::{binding as bound, put};

    const GRANT: &str = "is attempting to grant RBAC permissions not currently held:\n";

    /// Builds an index in which `editor` may view pods in `ns`, `escalator` may escalate roles, `binder` may bind
    /// `view`, and the user named root holds everything.
    fn index() -> RbacIndex {
        let mut state = State::default();
        let role = |rules: Value| json!({"rules": rules});
        let everything = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}, {"nonResourceURLs": ["*"], "verbs": ["*"]}]);
        put(&mut state, "clusterroles/all", role(everything));
        put(&mut state, "clusterrolebindings/root", bound("ClusterRole:all", &["User:root"]));
        let pods = json!([{"apiGroups": [""], "resources": ["pods", "pods/log"], "verbs": ["get", "list"]}]);
        put(&mut state, "clusterroles/view", role(pods.clone()));
        put(&mut state, "roles/ns/view", role(pods));
        put(&mut state, "rolebindings/ns/editor", bound("ClusterRole:view", &["User:editor", "Group:editors"]));
        let escalate = json!([{"apiGroups": [GROUP], "resources": ["clusterroles", "roles"], "verbs": ["escalate"]}]);
        put(&mut state, "clusterroles/escalate", role(escalate));
        put(&mut state, "clusterrolebindings/escalate", bound("ClusterRole:escalate", &["User:escalator"]));
        let bind = json!([{"apiGroups": [GROUP], "resources": ["clusterroles"], "resourceNames": ["view"], "verbs": ["bind"]}]);
        put(&mut state, "clusterroles/bind", role(bind));
        put(&mut state, "rolebindings/ns/bind", bound("ClusterRole:bind", &["User:binder"]));
        put(&mut state, "rolebindings/ns/lost", bound("Role:gone", &["User:lost"]));
        RbacIndex::from_state(&state)
    }

    fn object(namespace: &str, body: &Value) -> Value {
        let mut object = body.clone();
        object["metadata"] = json!({"name": "x", "namespace": namespace, "uid": "u"});
        if namespace.is_empty() {
            object["metadata"] = json!({"name": "x", "uid": "u"});
        }
        object
    }

    fn check_as(user: &str, resource: Resource<'_>, object: &Value, old: Option<&Value>) -> Result<(), String> {
        let groups = vec!["dev".to_owned(), "system:authenticated".to_owned()];
        let user = match user {
            "master" => UserIdentity::authenticated("master", vec![MASTERS_GROUP.into()]),
            name => UserIdentity { name: name.into(), groups, ..UserIdentity::default() },
        };
        let name = if old.is_some() { meta::name(object) } else { "" };
        check(&RbacWriteRequest { user: &user, resource, name, object, old }, &index())
            .map_err(|rejected| rejected.to_string())
    }

    #[test]
    fn writing_a_role_needs_its_permissions_or_escalate() {
        let held = json!({"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]});
        let more = json!({"rules": [
            {"apiGroups": ["", "apps"], "resources": ["pods"], "verbs": ["get", "watch"]},
            {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["s"], "verbs": ["get"]},
        ]});
        let paths = json!({"rules": [{"nonResourceURLs": ["/metrics"], "verbs": ["get"]}]});
        let rejection = |user: &str, lines: &[&str]| {
            format!("user {user:?} (groups=[\"dev\" \"system:authenticated\"]) {GRANT}{}", lines.join("\n"))
        };
        let beyond = [
            r#"{APIGroups:[""], Resources:["pods"], Verbs:["watch"]}"#,
            r#"{APIGroups:[""], Resources:["secrets"], ResourceNames:["s"], Verbs:["get"]}"#,
            r#"{APIGroups:["apps"], Resources:["pods"], Verbs:["get" "watch"]}"#,
        ];
        let url = [r#"{NonResourceURLs:["/metrics"], Verbs:["get"]}"#];
        for (user, resource, namespace, body, expected) in [
            ("editor", ROLES, "ns", &held, None),
            ("editor", ROLES, "ns", &more, Some(rejection("editor", &beyond))),
            (
                "editor",
                ROLES,
                "other",
                &held,
                Some(rejection("editor", &[r#"{APIGroups:[""], Resources:["pods"], Verbs:["list"]}"#])),
            ),
            (
                "editor",
                CLUSTER_ROLES,
                "",
                &held,
                Some(rejection("editor", &[r#"{APIGroups:[""], Resources:["pods"], Verbs:["list"]}"#])),
            ),
            ("editor", CLUSTER_ROLES, "", &paths, Some(rejection("editor", &url))),
            (
                "lost",
                ROLES,
                "ns",
                &paths,
                Some(
                    rejection("lost", &url)
                        + "; resolution errors: [role.rbac.authorization.k8s.io \"gone\" not found]",
                ),
            ),
            ("root", CLUSTER_ROLES, "", &more, None),
            ("escalator", CLUSTER_ROLES, "", &more, None),
            ("escalator", ROLES, "ns", &more, None),
            ("master", CLUSTER_ROLES, "", &more, None),
        ] {
            let found = check_as(user, resource, &object(namespace, body), None);
            assert_eq!(found.err(), expected, "{user} {resource:?} {namespace}");
        }
    }

    #[test]
    fn a_null_or_malformed_list_does_not_hide_the_rules_of_a_role() {
        for (names, expected) in [(Value::Null, GRANT), (json!(1), "cannot be decoded as Role")] {
            let rule = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"], "resourceNames": names});
            let role = object("ns", &json!({"rules": [rule]}));
            let error = check_as("editor", ROLES, &role, None).expect_err("rejected");
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn aggregation_rules_need_full_authority() {
        let plain = object("", &json!({"rules": []}));
        let sum = object(
            "",
            &json!({"rules": [], "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}}),
        );
        let rejection = Some("must have cluster-admin privileges to use the aggregationRule".to_owned());
        for (user, object, old, expected) in [
            ("editor", &plain, None, None),
            ("editor", &sum, None, rejection.clone()),
            ("editor", &plain, Some(&sum), rejection),
            ("root", &sum, None, None),
            ("escalator", &plain, Some(&sum), None),
        ] {
            assert_eq!(check_as(user, CLUSTER_ROLES, object, old).err(), expected, "{user}");
        }
    }

    #[test]
    fn binding_a_role_needs_its_permissions_or_bind() {
        let view = bound("ClusterRole:view", &["User:x"]);
        let own = bound("Role:view", &["User:x"]);
        let all = bound("ClusterRole:all", &["User:x"]);
        let gone = bound("Role:gone", &["User:x"]);
        let not_found = "role.rbac.authorization.k8s.io \"gone\" not found";
        for (user, resource, namespace, body, expected) in [
            ("editor", ROLE_BINDINGS, "ns", &view, ""),
            ("editor", ROLE_BINDINGS, "ns", &own, ""),
            ("editor", ROLE_BINDINGS, "ns", &all, GRANT),
            ("editor", ROLE_BINDINGS, "other", &view, GRANT),
            ("editor", CLUSTER_ROLE_BINDINGS, "", &view, GRANT),
            ("editor", ROLE_BINDINGS, "ns", &gone, not_found),
            ("binder", ROLE_BINDINGS, "ns", &view, ""),
            ("binder", ROLE_BINDINGS, "ns", &own, GRANT),
            ("binder", ROLE_BINDINGS, "ns", &all, GRANT),
            ("binder", CLUSTER_ROLE_BINDINGS, "", &view, GRANT),
            ("escalator", ROLE_BINDINGS, "ns", &view, GRANT),
            ("root", CLUSTER_ROLE_BINDINGS, "", &all, ""),
            ("master", ROLE_BINDINGS, "ns", &gone, ""),
        ] {
            let rejection = check_as(user, resource, &object(namespace, body), None).err().unwrap_or_default();
            let fits = if expected.is_empty() { rejection.is_empty() } else { rejection.contains(expected) };
            assert!(fits, "{user} {resource:?} {namespace}: {rejection}");
        }
    }

    #[test]
    fn removing_a_finalizer_is_not_an_escalation() {
        let mut old = object("", &bound("ClusterRole:all", &["User:x"]));
        old["metadata"]["finalizers"] = json!(["a"]);
        old["metadata"]["resourceVersion"] = "1".into();
        let mut new = old.clone();
        new["metadata"]["finalizers"] = json!([]);
        new["metadata"]["resourceVersion"] = "2".into();
        assert_eq!(check_as("nobody", CLUSTER_ROLE_BINDINGS, &new, Some(&old)), Ok(()));
        // Labels are checked, because they control aggregation.
        new["metadata"]["labels"] = json!({"a": "b"});
        assert!(check_as("nobody", CLUSTER_ROLE_BINDINGS, &new, Some(&old)).is_err());
    }
}
