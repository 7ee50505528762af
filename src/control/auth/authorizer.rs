//! Authorization. A request is allowed if the user is in `system:masters`, if the node authorizer allows it, or if RBAC
//! allows it ([`crate::auth::rbac`]), in that order. Everything else is forbidden.
//!
//! A node is identified by the group `system:nodes` and the user name `system:node:<node>` in its certificate. It may
//! access its own Node and Lease, the pods bound to it, and the objects that those pods refer to. Checks that need the
//! written object are done in `admission`.
//!
//! **Invariant:** a node may list or watch only if it could get every object that the request can ever return.

use std::borrow::Cow;
use std::collections::BTreeMap;

use objects::selector::FieldSelector;
use parking_lot::Mutex;
use state::State;
use state::resource::PODS;

use crate::auth::rbac::{AuthorizationDecision, EffectiveRbacRules, RbacIndex};
use crate::auth::tokens;
use crate::object::record;

/// The group whose members may do everything, regardless of RBAC.
pub const MASTERS_GROUP: &str = "system:masters";
/// The group of all node identities.
pub const NODES_GROUP: &str = "system:nodes";
/// The group of all authenticated users.
pub const AUTHENTICATED_GROUP: &str = "system:authenticated";
/// The group of requests without credentials.
pub const UNAUTHENTICATED_GROUP: &str = "system:unauthenticated";
/// The user name of requests without credentials.
pub const ANONYMOUS_USER: &str = "system:anonymous";
/// The group of all ServiceAccounts. With the suffix `:<namespace>`, it is the group of the ServiceAccounts in that
/// namespace.
pub const SERVICE_ACCOUNTS_GROUP: &str = "system:serviceaccounts";
/// The key of the extra attribute that identifies a user's token or certificate, for example in the audit log.
pub const CREDENTIAL_ID_KEY: &str = "authentication.kubernetes.io/credential-id";
const NODE_PREFIX: &str = "system:node:";
const ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// The namespace that holds the Lease objects of nodes.
pub const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// Returns the user name of a ServiceAccount: `system:serviceaccount:<namespace>:<name>`.
pub fn service_account_username(namespace: &str, name: &str) -> String {
    format!("{ACCOUNT_PREFIX}{namespace}:{name}")
}

/// Splits a ServiceAccount's user name into namespace and name. Returns `None` for any other user name.
pub fn split_service_account(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix(ACCOUNT_PREFIX)?.split_once(':').filter(|(_, name)| !name.contains(':'))
}

/// Returns the key by which per-user limits are counted. All ServiceAccounts of a namespace have the same key.
pub fn user_limit_key(user: &UserIdentity) -> &str {
    match split_service_account(&user.name) {
        Some((_, account)) => user.name.strip_suffix(account).unwrap_or(&user.name),
        None => &user.name,
    }
}

/// The identity that makes an API request, as in Kubernetes' `user.Info`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserIdentity {
    /// The user name, such as the common name of a client certificate.
    pub name: String,
    /// The UID of the user, or empty if the authenticator provides none.
    pub uid: String,
    /// The groups that the user belongs to.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator, such as the pod that a token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserIdentity {
    /// Returns the identity of a request without credentials.
    pub fn anonymous() -> Self {
        Self { name: ANONYMOUS_USER.into(), groups: vec![UNAUTHENTICATED_GROUP.into()], ..Self::default() }
    }

    /// Creates an authenticated user, and adds the group `system:authenticated`.
    pub fn authenticated(name: impl Into<String>, mut groups: Vec<String>) -> Self {
        if !groups.iter().any(|group| group == AUTHENTICATED_GROUP) {
            groups.push(AUTHENTICATED_GROUP.into());
        }
        Self { name: name.into(), groups, ..Self::default() }
    }

    /// Returns the identity of the node with this name.
    pub fn node(node: &str) -> Self {
        Self::authenticated(format!("{NODE_PREFIX}{node}"), vec![NODES_GROUP.into()])
    }

    /// Returns whether the user belongs to a group.
    pub fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Returns the node name if this user is a node identity.
    pub fn as_node(&self) -> Option<&str> {
        let name = self.name.strip_prefix(NODE_PREFIX).filter(|name| !name.is_empty())?;
        self.is_in_group(NODES_GROUP).then_some(name)
    }
}

/// The attributes of a request that authorization decides on. A non-resource request has a `path` and an empty
/// `resource`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorizationAttributes {
    /// The Kubernetes verb: `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or `deletecollection`.
    pub verb: String,
    /// The API group of the resource, empty for the core group.
    pub group: String,
    /// The plural resource name, or empty for a non-resource request.
    pub resource: String,
    /// The subresource, such as `status`, or empty.
    pub subresource: String,
    /// The namespace, or empty for a cluster-scoped request.
    pub namespace: String,
    /// The object name, or empty for a request on a collection.
    pub name: String,
    /// The URL path of a non-resource request.
    pub path: String,
    /// The field selector of a list or watch.
    pub fields: FieldSelector,
}

/// Authorizes API requests, and caches the RBAC index between them. Use one per server and state: a state that is older
/// than one seen before is evaluated with the newer roles.
#[derive(Debug, Default)]
pub struct RequestAuthorizer(Mutex<RbacIndex>);

impl RequestAuthorizer {
    /// Returns the RBAC index for this state, or for a newer one that was already seen.
    pub fn index(&self, state: &State) -> RbacIndex {
        // A poisoned lock is safe to reuse, because the next update repairs a partially updated index.
        let mut index = self.0.lock();
        index.update(state);
        index.clone()
    }

    /// Decides whether a user may make a request, and gives the reason.
    pub fn decide(
        &self,
        user: &UserIdentity,
        attributes: &AuthorizationAttributes,
        state: &State,
    ) -> AuthorizationDecision {
        let attributes = &*with_effective_namespace(attributes);
        if user.is_in_group(MASTERS_GROUP)
            || user.as_node().is_some_and(|node| is_allowed_for_node(node, attributes, state))
        {
            return AuthorizationDecision { allowed: true, reason: String::new() };
        }
        self.index(state).allows(user, attributes)
    }

    /// Checks that a user may make a request.
    ///
    /// # Errors
    /// Fails if no authorizer allows the request.
    pub fn authorize(
        &self,
        user: &UserIdentity,
        attributes: &AuthorizationAttributes,
        state: &State,
    ) -> Result<(), Box<AuthorizationDeniedError>> {
        let AuthorizationDecision { allowed, reason } = self.decide(user, attributes, state);
        if allowed {
            return Ok(());
        }
        let attributes = with_effective_namespace(attributes).into_owned();
        Err(Box::new(AuthorizationDeniedError { user: user.name.clone(), attributes, reason }))
    }

    /// Returns the RBAC rules that apply to a user in a namespace. For a node, the result is marked as incomplete.
    pub fn rules_for(&self, user: &UserIdentity, namespace: &str, state: &State) -> EffectiveRbacRules {
        let mut rules = self.index(state).rules_for(user, namespace);
        if user.as_node().is_some() {
            rules.incomplete = true;
            let nodes = "node authorizer does not support user rule resolution";
            rules.error = if rules.error.is_empty() { nodes.into() } else { format!("[{nodes}, {}]", rules.error) };
        }
        rules
    }
}

/// Treats a request for a Namespace object as a request inside that namespace, so that a RoleBinding there can allow
/// it.
fn with_effective_namespace(attributes: &AuthorizationAttributes) -> Cow<'_, AuthorizationAttributes> {
    let AuthorizationAttributes { group, resource, namespace, name, .. } = attributes;
    if group.is_empty() && resource == "namespaces" && namespace.is_empty() && !name.is_empty() {
        return Cow::Owned(AuthorizationAttributes { namespace: name.clone(), ..attributes.clone() });
    }
    Cow::Borrowed(attributes)
}

/// The error for a request that its user may not make. It displays as the message of Kubernetes' 403 response.
#[derive(Clone, Debug)]
pub struct AuthorizationDeniedError {
    /// The name of the user who made the request.
    pub user: String,
    /// The request that was denied.
    pub attributes: AuthorizationAttributes,
    /// The authorizer's explanation, such as a missing role; may be empty.
    pub reason: String,
}

impl std::error::Error for AuthorizationDeniedError {}

impl std::fmt::Display for AuthorizationDeniedError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&forbidden_message(&self.user, &self.attributes))?;
        if self.reason.is_empty() { Ok(()) } else { write!(f, ": {}", self.reason) }
    }
}

fn forbidden_message(user: &str, attributes: &AuthorizationAttributes) -> String {
    let AuthorizationAttributes { verb, group, resource, subresource, namespace, name, path, .. } = attributes;
    if resource.is_empty() {
        return format!("forbidden: User {user:?} cannot {verb} path {path:?}");
    }
    let qualified = if group.is_empty() { resource.clone() } else { format!("{resource}.{group}") };
    let object = if name.is_empty() { qualified } else { format!("{qualified} {name:?}") };
    let resource = if subresource.is_empty() { resource.clone() } else { format!("{resource}/{subresource}") };
    let scope = match namespace.as_str() {
        "" => "at the cluster scope".to_owned(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    format!("{object} is forbidden: User {user:?} cannot {verb} resource {resource:?} in API group {group:?} {scope}")
}

/// The node authorizer: returns whether a node may make a request.
fn is_allowed_for_node(node: &str, attributes: &AuthorizationAttributes, state: &State) -> bool {
    let verb = attributes.verb.as_str();
    let is_own = attributes.name == node;
    let read = verb == "get";
    let watch = matches!(verb, "list" | "watch");
    let write = matches!(verb, "update" | "patch");
    match (attributes.group.as_str(), attributes.resource.as_str(), attributes.subresource.as_str()) {
        ("", "nodes", "") => {
            verb == "create" || (is_own && (read || write)) || (watch && selects_name(attributes, node))
        }
        ("", "nodes", "status") => is_own && (read || write),
        ("", "pods", "") => {
            (watch && attributes.fields.exact_match("spec.nodeName") == Some(node))
                || ((read || verb == "delete") && is_pod_on_node(node, attributes, state))
        }
        ("", "pods", "status") => (read || write) && is_pod_on_node(node, attributes, state),
        ("", "secrets" | "configmaps", "") => (read || watch) && is_referenced_on_node(node, attributes, state),
        ("" | "events.k8s.io", "events", "") => verb == "create" || write,
        // `tokens::issue` checks the details of the token request.
        ("", "serviceaccounts", "token") => verb == "create" && is_account_used_on_node(node, attributes, state),
        // The kubelet checks the requests to its own port with these.
        ("authentication.k8s.io", "tokenreviews", "") | ("authorization.k8s.io", "subjectaccessreviews", "") => {
            verb == "create"
        }
        // A node writes its CSINode only through its session, which also sets the topology labels.
        ("storage.k8s.io", "csinodes", "") => is_own && read,
        ("coordination.k8s.io", "leases", "") => {
            attributes.namespace == NODE_LEASE_NAMESPACE
                && (verb == "create"
                    || (is_own && (read || write || verb == "delete"))
                    || (watch && selects_name(attributes, node)))
        }
        _ => false,
    }
}

/// Returns whether the field selector of a list or watch selects exactly this name.
fn selects_name(attributes: &AuthorizationAttributes, name: &str) -> bool {
    attributes.fields.exact_match("metadata.name") == Some(name)
}

fn is_pod_on_node(node: &str, attributes: &AuthorizationAttributes, state: &State) -> bool {
    let key = PODS.key(attributes.namespace.as_str(), attributes.name.as_str());
    state.get(&key).is_some_and(|pod| pod.header.node == node)
}

/// Returns whether a pod on the node runs as the requested ServiceAccount.
fn is_account_used_on_node(node: &str, attributes: &AuthorizationAttributes, state: &State) -> bool {
    let pods = state.on_node(node).filter(|key| key.resource == "pods" && key.namespace == attributes.namespace);
    pods.filter_map(|key| state.get(key)).any(|pod| tokens::pod_service_account(pod) == attributes.name)
}

/// Returns whether a pod on the node refers to the requested Secret or ConfigMap. Parses each pod of that node and
/// namespace.
fn is_referenced_on_node(node: &str, attributes: &AuthorizationAttributes, state: &State) -> bool {
    if state::mutants::is_chosen("node-reads-any-secret") {
        return true;
    }

    let name = match attributes.name.as_str() {
        "" => attributes.fields.exact_match("metadata.name").unwrap_or(""),
        name => name,
    };
    if name.is_empty() || attributes.namespace.is_empty() {
        return false;
    }
    let pods = state.on_node(node).filter(|key| key.resource == "pods" && key.namespace == attributes.namespace);
    pods.filter_map(|key| state.get(key)).any(|pod| {
        // An unreadable pod grants nothing.
        let Some(pod) = record::parse_or_skip(pod) else { return false };
        let references = objects::kinds::pod_references(&pod);
        match attributes.resource.as_str() {
            "secrets" => references.secrets.contains(name),
            _ => references.config_maps.contains(name),
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::auth::rbac::testing::{binding, parse_attributes, put, role};

    fn authorize(user: &UserIdentity, attributes: &AuthorizationAttributes, state: &State) -> Result<(), String> {
        RequestAuthorizer::default().authorize(user, attributes, state).map_err(|error| error.to_string())
    }

    #[test]
    fn default_permissions_of_administrators_users_and_nodes() {
        let state = State::default();
        let admin = UserIdentity::authenticated("admin", vec![MASTERS_GROUP.into()]);
        let someone = UserIdentity::authenticated("eve", vec![]);
        let nobody = UserIdentity::anonymous();
        let node = UserIdentity::node("n1");
        let impostor = UserIdentity::authenticated("system:node:n1", vec![]);
        for (user, verb, path, expected) in [
            (&admin, "delete", "|secrets||x|y", true),
            (&admin, "get", ":/metrics", true),
            (&someone, "get", ":/apis/apps/v1", true),
            (&someone, "get", ":/openapi/v3", true),
            (&someone, "get", ":/apisx", false),
            (&someone, "get", ":/metrics", false),
            (&someone, "list", "|pods||default|", false),
            (&someone, "create", "authorization.k8s.io|selfsubjectaccessreviews|||", true),
            (&nobody, "get", ":/healthz", true),
            (&nobody, "get", ":/api", false),
            (&node, "get", ":/apis", true),
            (&node, "get", "|nodes|||n1", true),
            (&node, "get", "|nodes|||n2", false),
            (&node, "patch", "|nodes|status||n1", true),
            (&node, "delete", "|nodes|||n1", false),
            (&node, "watch", "|pods||||spec.nodeName=n1", true),
            (&node, "watch", "|pods||||spec.nodeName!=n1", false),
            (&node, "watch", "|pods||||spec.nodeName=n2", false),
            (&node, "get", "|pods||default|p", false),
            (&node, "get", "|secrets||default|s", false),
            (&node, "list", "|secrets||default|", false),
            (&node, "create", "|events||default|", true),
            (&node, "update", "coordination.k8s.io|leases||kube-node-lease|n1", true),
            (&node, "update", "coordination.k8s.io|leases||default|n1", false),
            (&node, "create", "authentication.k8s.io|tokenreviews|||", true),
            (&node, "create", "authorization.k8s.io|subjectaccessreviews|||", true),
            (&node, "get", "|nodes|metrics||n1", false),
            (&node, "create", "|pods|binding|default|p", false),
            (&impostor, "get", "|nodes|||n1", false),
        ] {
            let result = authorize(user, &parse_attributes(verb, path), &state);
            assert_eq!(result.is_ok(), expected, "{} {verb} {path}: {result:?}", user.name);
        }
    }

    #[test]
    fn a_node_can_read_only_objects_that_its_pods_reference() {
        let mut world = crate::harness::ControllerTestHarness::with_nodes(2);
        let pod = json!({
            "metadata": {"name": "p", "namespace": "default"},
            "spec": {
                "nodeName": "node-1",
                "containers": [{"name": "c", "image": "i", "envFrom": [{"configMapRef": {"name": "m"}}]}],
                "volumes": [{"name": "v", "secret": {"secretName": "s"}}],
                "imagePullSecrets": [{"name": "registry"}],
            },
        });
        world.create(PODS, pod);
        let own = UserIdentity::node("node-1");
        let other = UserIdentity::node("node-2");
        for (user, verb, path, expected) in [
            (&own, "get", "|secrets||default|s", true),
            (&own, "get", "|secrets||default|registry", true),
            (&own, "watch", "|secrets||default||metadata.name=s", true),
            (&own, "get", "|configmaps||default|m", true),
            (&own, "get", "|secrets||default|m", false),
            (&own, "get", "|secrets||kube-system|s", false),
            (&own, "update", "|secrets||default|s", false),
            (&own, "get", "|pods||default|p", true),
            (&own, "patch", "|pods|status|default|p", true),
            (&own, "patch", "|pods||default|p", false),
            (&own, "create", "|serviceaccounts|token|default|default", true),
            (&own, "create", "|serviceaccounts|token|default|other", false),
            (&own, "create", "|serviceaccounts|token|kube-system|default", false),
            (&other, "create", "|serviceaccounts|token|default|default", false),
            (&other, "get", "|secrets||default|s", false),
            (&other, "get", "|pods||default|p", false),
            (&other, "patch", "|pods|status|default|p", false),
        ] {
            let result = authorize(user, &parse_attributes(verb, path), &world.state);
            assert_eq!(result.is_ok(), expected, "{} {verb} {path}: {result:?}", user.name);
        }
    }

    #[test]
    fn forbidden_messages_match_kubernetes() {
        let user = UserIdentity::authenticated("u", vec![]);
        let state = State::default();
        for (verb, path, expected) in [
            (
                "get",
                "|pods||ns|x",
                "pods \"x\" is forbidden: User \"u\" cannot get resource \"pods\" in API group \"\" in the namespace \"ns\"",
            ),
            (
                "list",
                "apps|deployments|||",
                "deployments.apps is forbidden: User \"u\" cannot list resource \"deployments\" in API group \"apps\" at the cluster scope",
            ),
            (
                "get",
                "|pods|log|ns|x",
                "pods \"x\" is forbidden: User \"u\" cannot get resource \"pods/log\" in API group \"\" in the namespace \"ns\"",
            ),
            ("get", ":/metrics", "forbidden: User \"u\" cannot get path \"/metrics\""),
        ] {
            assert_eq!(authorize(&user, &parse_attributes(verb, path), &state), Err(expected.to_owned()));
        }
    }
    #[test]
    fn roles_come_after_masters_and_nodes() {
        let mut state = State::default();
        let pods = json!([{"apiGroups": [""], "resources": ["pods", "namespaces"], "verbs": ["get", "list"]}]);
        put(&mut state, "clusterroles/view", role(pods));
        put(&mut state, "rolebindings/ns/jane", binding("ClusterRole:view", &["User:jane", "User:system:node:n1"]));
        put(&mut state, "rolebindings/ns/lost", binding("Role:gone", &["User:eve"]));
        let authorizer = RequestAuthorizer::default();
        let decide = |user: &UserIdentity, verb: &str, what: &str| {
            authorizer.decide(user, &parse_attributes(verb, what), &state)
        };
        let jane = UserIdentity::authenticated("jane", vec![]);
        let found = decide(&jane, "list", "|pods||ns|");
        assert_eq!(found.reason, r#"RBAC: allowed by RoleBinding "jane/ns" of ClusterRole "view" to User "jane""#);
        assert!(decide(&jane, "get", "|namespaces|||ns").allowed, "the namespace she reads in");
        assert!(!decide(&jane, "get", "|namespaces|||other").allowed);
        assert!(!decide(&jane, "list", "|namespaces|||").allowed);
        assert!(decide(&UserIdentity::node("n1"), "get", "|pods||ns|p").allowed, "a node may have roles too");
        let own = decide(&UserIdentity::node("n1"), "get", "|nodes|||n1");
        assert_eq!(own, AuthorizationDecision { allowed: true, reason: String::new() });
        let admin = UserIdentity::authenticated("admin", vec![MASTERS_GROUP.into()]);
        assert_eq!(decide(&admin, "x", "y|z|||"), AuthorizationDecision { allowed: true, reason: String::new() });
        // The error message names a missing role.
        let rejected = authorizer.authorize(
            &UserIdentity::authenticated("eve", vec![]),
            &parse_attributes("get", "|pods||ns|p"),
            &state,
        );
        let expected = "pods \"p\" is forbidden: User \"eve\" cannot get resource \"pods\" in API group \"\" in the namespace \"ns\": RBAC: role.rbac.authorization.k8s.io \"gone\" not found";
        assert_eq!(rejected.expect_err("forbidden").to_string(), expected);
        // A node's rules are incomplete, because the node authorizer has no rules to list.
        assert!(!authorizer.rules_for(&jane, "ns", &state).incomplete);
        let rules = authorizer.rules_for(&UserIdentity::node("n1"), "ns", &state);
        assert!(rules.incomplete && rules.resources.iter().any(|rule| rule.resources.contains(&"pods".to_owned())));
        assert_eq!(rules.error, "node authorizer does not support user rule resolution");
    }

    #[test]
    fn binding_changes_take_effect_at_once() {
        let mut state = State::default();
        let authorizer = RequestAuthorizer::default();
        let jane = UserIdentity::authenticated("jane", vec![]);
        let may = |state: &State| authorizer.authorize(&jane, &parse_attributes("get", "|pods||ns|p"), state).is_ok();
        put(
            &mut state,
            "clusterroles/view",
            role(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}])),
        );
        assert!(!may(&state));
        put(&mut state, "rolebindings/ns/jane", binding("ClusterRole:view", &["User:jane"]));
        assert!(may(&state));
        crate::auth::rbac::testing::remove(&mut state, "rolebindings/ns/jane");
        assert!(!may(&state));
    }
}
