//! An index of roles and bindings, so that authorizing a request parses no JSON and visits only the bindings of its
//! user and groups in its namespace.
//!
//! The maps are persistent, so a clone is a cheap snapshot. [`RbacIndex::update`] finds the changed roles and bindings
//! in the state's history (four lookups if there are none) and reads only those. If the history is compacted, it
//! rebuilds the index. Events only say which keys to read; the values come from the state.
//!
//! While the state has no default roles, the index behaves as if they were stored. Discovery therefore works before the
//! first leader writes them.
//!
//! **Invariant:** an incrementally updated index equals one that is built from scratch.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use imbl::OrdMap;
use serde::Deserialize;
use state::resource::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES};
use state::{CompactedError, Key, Resource, Revision, State, WatchTopic};

use super::{GROUP, RbacPolicyRule, defaults};
use crate::auth::authorizer::{AuthorizationAttributes, UserIdentity, service_account_username};
use crate::object::record;

const RESOURCES: [Resource<'static>; 4] = [ROLES, CLUSTER_ROLES, ROLE_BINDINGS, CLUSTER_ROLE_BINDINGS];

/// The result of authorizing a request: whether it is allowed, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorizationDecision {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// The reason in Kubernetes' wording, or empty where Kubernetes gives none.
    pub reason: String,
}

/// The RBAC rules that apply to a user in a namespace, as reported by a SelfSubjectRulesReview.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EffectiveRbacRules {
    /// The rules for resources, without any non-resource URLs.
    pub resources: Vec<RbacPolicyRule>,
    /// The rules for non-resource URLs.
    pub paths: Vec<RbacPolicyRule>,
    /// Whether the user may have further permissions that are not listed. `error` gives the reason.
    pub incomplete: bool,
    /// The errors that occurred while resolving the rules, such as a missing role.
    pub error: String,
}

/// All roles and bindings at one revision, indexed by subject for authorization.
#[derive(Clone, Debug, PartialEq)]
pub struct RbacIndex {
    revision: Revision,
    /// Whether the default roles are stored in the state. Until they are, the index contains built-in copies.
    defaults_stored: bool,
    roles: OrdMap<Key, Arc<[RbacPolicyRule]>>,
    bindings: OrdMap<Key, Arc<IndexedRoleBinding>>,
    by_subject: OrdMap<BindingKey, SubjectBinding>,
}

/// The index key of a binding for one subject, ordered by subject, namespace (empty for cluster-wide) and binding name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BindingKey {
    subject: RbacSubject,
    namespace: String,
    binding: String,
}

/// The user or group that a binding applies to. A ServiceAccount is represented by its user name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RbacSubject {
    User(String),
    Group(String),
}

#[derive(Clone, Debug, PartialEq)]
struct IndexedRoleBinding {
    key: Key,
    role: RoleRef,
    /// The storage key of the referenced role, or `None` if the reference has an unknown kind.
    role_key: Option<Key>,
    subject_keys: Vec<BindingKey>,
}

#[derive(Clone, Debug, PartialEq)]
struct SubjectBinding {
    binding: Arc<IndexedRoleBinding>,
    /// The subject as the binding names it, for use in messages.
    subject_name: String,
}

/// The parsed fields of an RBAC object: `rules` for a role, `roleRef` and `subjects` for a binding.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RbacObject {
    rules: Vec<RbacPolicyRule>,
    role_ref: RoleRef,
    subjects: Vec<RoleBindingSubject>,
}

/// The `roleRef` of a binding, which names the role that it grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RoleRef {
    /// The kind of the role: `Role` or `ClusterRole`.
    pub kind: String,
    /// The name of the role.
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RoleBindingSubject {
    kind: String,
    namespace: String,
    name: String,
}

impl Default for RbacIndex {
    /// Returns the index of an empty state, which contains only the default roles and bindings.
    fn default() -> Self {
        static DEFAULT: LazyLock<RbacIndex> = LazyLock::new(|| RbacIndex::from_state(&State::default()));
        Self::clone(&DEFAULT)
    }
}

impl RbacIndex {
    /// Builds the index from all roles and bindings in a state.
    pub fn from_state(state: &State) -> Self {
        let mut index = Self {
            revision: state.revision(),
            defaults_stored: defaults::are_stored(state),
            roles: OrdMap::new(),
            bindings: OrdMap::new(),
            by_subject: OrdMap::new(),
        };
        if !index.defaults_stored {
            for (key, object) in defaults::all() {
                index.put(key, serde_json::from_value(object.clone()).unwrap_or_default());
            }
        }
        for resource in RESOURCES {
            for (key, _) in state.list(resource, None) {
                index.reload(state, key);
            }
        }
        index
    }

    /// Applies the changes since the index's revision. A state that is older than the index is ignored.
    pub fn update(&mut self, state: &State) {
        if state.revision() <= self.revision {
            return;
        }
        match self.changed_keys(state) {
            Ok(keys) if keys.is_empty() => {}
            Ok(keys) if self.defaults_stored && defaults::are_stored(state) => {
                keys.iter().for_each(|key| self.reload(state, key))
            }
            _ => *self = Self::from_state(state),
        }
        self.revision = state.revision();
    }

    fn changed_keys(&self, state: &State) -> Result<BTreeSet<Key>, CompactedError> {
        let mut keys = BTreeSet::new();
        for resource in RESOURCES {
            let events = state.events_on(WatchTopic::resource(resource), self.revision)?;
            let ours = events.filter(|event| Resource::of(&event.key) == resource);
            keys.extend(ours.map(|event| event.key.clone()));
        }
        Ok(keys)
    }

    fn reload(&mut self, state: &State, key: &Key) {
        match state.get(key) {
            // Stored objects passed validation. One that still fails to parse allows nothing.
            Some(record) => self.put(key, record::typed(record).unwrap_or_default()),
            None => self.remove(key),
        }
    }

    fn put(&mut self, key: &Key, body: RbacObject) {
        self.remove(key);
        if matches!(Resource::of(key), ROLES | CLUSTER_ROLES) {
            self.roles.insert(key.clone(), body.rules.into());
            return;
        }
        let subjects = body.subjects.iter().filter_map(|subject| subject.index_entry(key));
        let (subject_keys, names): (Vec<BindingKey>, Vec<String>) = subjects.unzip();
        let role_key = body.role_ref.key(&key.namespace);
        let binding = Arc::new(IndexedRoleBinding { key: key.clone(), role: body.role_ref, role_key, subject_keys });
        for (subject_key, subject_name) in binding.subject_keys.iter().zip(names) {
            // If a binding lists the same subject twice, the first entry is used.
            self.by_subject
                .entry(subject_key.clone())
                .or_insert_with(|| SubjectBinding { binding: binding.clone(), subject_name });
        }
        self.bindings.insert(key.clone(), binding);
    }

    fn remove(&mut self, key: &Key) {
        self.roles.remove(key);
        if let Some(binding) = self.bindings.remove(key) {
            for subject_key in &binding.subject_keys {
                self.by_subject.remove(subject_key);
            }
        }
    }

    /// Decides whether RBAC allows a request. The reason names the binding that allows it, or any missing roles if it
    /// is denied.
    pub fn allows(&self, user: &UserIdentity, attributes: &AuthorizationAttributes) -> AuthorizationDecision {
        let namespace = if attributes.resource.is_empty() { "" } else { &attributes.namespace };
        let mut missing = Vec::new();
        for bound in self.once_per_role(user, namespace) {
            match self.rules(&bound.binding) {
                Ok(rules) if rules.iter().any(|rule| rule.allows(attributes)) => {
                    return AuthorizationDecision { allowed: true, reason: format!("RBAC: allowed by {bound}") };
                }
                Ok(_) => {}
                Err(error) => missing.push(error.to_string()),
            }
        }
        let reason = if missing.is_empty() { String::new() } else { format!("RBAC: {}", aggregate(missing)) };
        AuthorizationDecision { allowed: false, reason }
    }

    /// Returns all rules that apply to a user in a namespace (empty means cluster-wide only), and an error for each
    /// missing role.
    pub fn held_rules(&self, user: &UserIdentity, namespace: &str) -> (Vec<&RbacPolicyRule>, Vec<String>) {
        let mut rules = Vec::new();
        let mut missing = Vec::new();
        for bound in self.once_per_role(user, namespace) {
            match self.rules(&bound.binding) {
                Ok(of_role) => rules.extend(of_role),
                Err(error) => missing.push(error.to_string()),
            }
        }
        (rules, missing)
    }

    /// Returns the user's first binding of each role. Many small bindings of one large role must not multiply its
    /// rules.
    fn once_per_role<'a>(
        &'a self,
        user: &'a UserIdentity,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a SubjectBinding> {
        let mut seen = BTreeSet::new();
        self.bindings_for_user(user, namespace)
            .filter(move |bound| bound.binding.role_key.as_ref().is_none_or(|role| seen.insert(role)))
    }

    /// Returns the rules that apply to a user in a namespace, split into resource and non-resource rules.
    pub fn rules_for(&self, user: &UserIdentity, namespace: &str) -> EffectiveRbacRules {
        let (held, missing) = self.held_rules(user, namespace);
        let mut rules = EffectiveRbacRules::default();
        for rule in held {
            if !rule.resources.is_empty() {
                rules.resources.push(RbacPolicyRule { non_resource_urls: Vec::new(), ..rule.clone() });
            }
            if !rule.non_resource_urls.is_empty() {
                let urls = rule.non_resource_urls.clone();
                let verbs = rule.verbs.clone();
                rules.paths.push(RbacPolicyRule { non_resource_urls: urls, verbs, ..RbacPolicyRule::default() });
            }
        }
        if !missing.is_empty() {
            rules.error = aggregate(missing);
        }
        rules
    }

    /// Returns the rules of the role that a binding in `namespace` refers to.
    ///
    /// # Errors
    /// Fails if the role does not exist or the reference has an unknown kind.
    pub fn rules_of(&self, role: &RoleRef, namespace: &str) -> Result<&[RbacPolicyRule], RoleLookupError> {
        self.find(role, role.key(namespace).as_ref())
    }

    fn rules(&self, binding: &IndexedRoleBinding) -> Result<&[RbacPolicyRule], RoleLookupError> {
        self.find(&binding.role, binding.role_key.as_ref())
    }

    fn find(&self, role: &RoleRef, key: Option<&Key>) -> Result<&[RbacPolicyRule], RoleLookupError> {
        let key = key.ok_or_else(|| RoleLookupError::UnsupportedKind(role.kind.clone()))?;
        let found = self.roles.get(key).map(|rules| &**rules);
        found.ok_or_else(|| RoleLookupError::NotFound { kind: role.kind.clone(), name: role.name.clone() })
    }

    /// Returns the bindings of a user and its groups: first the cluster-wide ones, then those in the namespace.
    fn bindings_for_user<'a>(
        &'a self,
        user: &'a UserIdentity,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a SubjectBinding> {
        let scopes = ["", namespace].into_iter().take(if namespace.is_empty() { 1 } else { 2 });
        scopes.flat_map(move |scope| {
            let groups = user.groups.iter().cloned().map(RbacSubject::Group);
            let subjects = std::iter::once(RbacSubject::User(user.name.clone())).chain(groups);
            subjects.flat_map(move |subject| self.bindings_for_subject(subject, scope))
        })
    }

    fn bindings_for_subject(&self, subject: RbacSubject, namespace: &str) -> impl Iterator<Item = &SubjectBinding> {
        let from = BindingKey { subject, namespace: namespace.to_owned(), binding: String::new() };
        self.by_subject
            .range(from.clone()..)
            .take_while(move |(subject_key, _)| {
                subject_key.subject == from.subject && subject_key.namespace == from.namespace
            })
            .map(|(_, bound)| bound)
    }
}

impl RoleRef {
    fn key(&self, namespace: &str) -> Option<Key> {
        match self.kind.as_str() {
            "Role" => Some(ROLES.key(namespace, self.name.as_str())),
            "ClusterRole" => Some(CLUSTER_ROLES.key("", self.name.as_str())),
            _ => None,
        }
    }
}

impl RoleBindingSubject {
    /// Returns the index key and the display name of this subject in a binding, or `None` if it can match no user.
    fn index_entry(&self, binding: &Key) -> Option<(BindingKey, String)> {
        let named = |name: &str| format!("{} {name:?}", self.kind);
        let (subject, subject_name) = match self.kind.as_str() {
            "User" => (RbacSubject::User(self.name.clone()), named(&self.name)),
            "Group" => (RbacSubject::Group(self.name.clone()), named(&self.name)),
            "ServiceAccount" => {
                let namespace = if self.namespace.is_empty() { &binding.namespace } else { &self.namespace };
                if namespace.is_empty() {
                    return None;
                }
                (
                    RbacSubject::User(service_account_username(namespace, &self.name)),
                    named(&format!("{}/{namespace}", self.name)),
                )
            }
            _ => return None,
        };
        Some((
            BindingKey { subject, namespace: binding.namespace.clone(), binding: binding.name.clone() },
            subject_name,
        ))
    }
}

impl std::fmt::Display for SubjectBinding {
    /// Formats the binding as `ClusterRoleBinding "x" of ClusterRole "y" to User "z"`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let IndexedRoleBinding { key, role, .. } = &*self.binding;
        match key.namespace.as_str() {
            "" => write!(f, "ClusterRoleBinding {:?}", key.name)?,
            namespace => write!(f, "RoleBinding {:?}", format!("{}/{namespace}", key.name))?,
        }
        write!(f, " of {} {:?} to {}", role.kind, role.name, self.subject_name)
    }
}

/// Joins error messages without duplicates, in brackets if there are several.
fn aggregate(mut errors: Vec<String>) -> String {
    let mut seen = BTreeSet::new();
    errors.retain(|error| seen.insert(error.clone()));
    match errors.as_slice() {
        [one] => one.clone(),
        several => format!("[{}]", several.join(", ")),
    }
}

/// The reason why the role that a binding refers to has no rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoleLookupError {
    /// The reference has this kind, which is neither `Role` nor `ClusterRole`.
    #[error("unsupported role reference kind: {0:?}")]
    UnsupportedKind(String),
    /// The role does not exist.
    #[error("{}.{} {name:?} not found", .kind.to_lowercase(), GROUP)]
    NotFound {
        /// The kind of the role: `Role` or `ClusterRole`.
        kind: String,
        /// The name of the role.
        name: String,
    },
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;
    use state::{CompactHistoryOp, StoreTransactionOp, op, visits};

    use super::*;
    use crate::auth::rbac::testing::{apply, binding, parse_attributes, put, remove, role};

    fn user(name: &str, groups: &[&str]) -> UserIdentity {
        UserIdentity {
            name: name.into(),
            groups: groups.iter().map(|g| (*g).to_owned()).collect(),
            ..UserIdentity::default()
        }
    }

    /// Builds a state with the examples from Kubernetes' RBAC documentation.
    fn documented() -> State {
        let mut state = State::default();
        let read = json!(["get", "watch", "list"]);
        put(
            &mut state,
            "roles/default/pod-reader",
            role(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": read}])),
        );
        let secrets = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": read}]);
        put(&mut state, "clusterroles/secret-reader", role(secrets));
        let update = json!([{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["my-configmap"], "verbs": ["update", "get"]}]);
        put(&mut state, "roles/default/configmap-updater", role(update));
        let bindings = [
            ("rolebindings/default/read-pods", "Role:pod-reader", vec!["User:jane"]),
            ("rolebindings/development/read-secrets", "ClusterRole:secret-reader", vec!["User:dave"]),
            ("clusterrolebindings/read-secrets-global", "ClusterRole:secret-reader", vec!["Group:manager"]),
            (
                "rolebindings/default/update",
                "Role:configmap-updater",
                vec!["ServiceAccount:deployer", "ServiceAccount:ci/bot"],
            ),
            ("rolebindings/default/lost", "Role:gone", vec!["User:lost", "Group:lost"]),
            ("clusterrolebindings/lost", "ClusterRole:gone", vec!["User:lost"]),
            ("clusterrolebindings/odd", "Gang:x", vec!["User:odd", "Robot:r"]),
            ("clusterrolebindings/homeless", "ClusterRole:secret-reader", vec!["ServiceAccount:deployer"]),
        ];
        for (path, of, subjects) in bindings {
            put(&mut state, path, binding(of, &subjects));
        }
        state
    }

    #[test]
    fn decisions_name_the_allowing_binding() {
        let index = RbacIndex::from_state(&documented());
        let jane = user("jane", &[]);
        let dave = user("dave", &["dev"]);
        let boss = user("boss", &["manager"]);
        let deployer = user("system:serviceaccount:default:deployer", &[]);
        let bot = user("system:serviceaccount:ci:bot", &[]);
        let robot = user("r", &[]);
        for (user, verb, what, expected) in [
            (
                &jane,
                "list",
                "|pods||default|",
                r#"RoleBinding "read-pods/default" of Role "pod-reader" to User "jane""#,
            ),
            (&jane, "list", "|pods||other|", ""),
            (&jane, "list", "|pods|||", ""),
            (&jane, "delete", "|pods||default|x", ""),
            (
                &dave,
                "get",
                "|secrets||development|x",
                r#"RoleBinding "read-secrets/development" of ClusterRole "secret-reader" to User "dave""#,
            ),
            (&dave, "get", "|secrets||default|x", ""),
            (
                &boss,
                "watch",
                "|secrets||anywhere|",
                r#"ClusterRoleBinding "read-secrets-global" of ClusterRole "secret-reader" to Group "manager""#,
            ),
            (
                &boss,
                "watch",
                "|secrets|||",
                r#"ClusterRoleBinding "read-secrets-global" of ClusterRole "secret-reader" to Group "manager""#,
            ),
            (
                &deployer,
                "update",
                "|configmaps||default|my-configmap",
                r#"RoleBinding "update/default" of Role "configmap-updater" to ServiceAccount "deployer/default""#,
            ),
            (&deployer, "update", "|configmaps||default|other", ""),
            (&deployer, "get", "|secrets||default|x", ""),
            (
                &bot,
                "get",
                "|configmaps||default|my-configmap",
                r#"RoleBinding "update/default" of Role "configmap-updater" to ServiceAccount "bot/ci""#,
            ),
            (&robot, "get", "|pods||default|x", ""),
        ] {
            let decision = index.allows(user, &parse_attributes(verb, what));
            let reason = if expected.is_empty() { String::new() } else { format!("RBAC: allowed by {expected}") };
            assert_eq!(
                decision,
                AuthorizationDecision { allowed: !expected.is_empty(), reason },
                "{} {verb} {what}",
                user.name
            );
        }
    }

    #[test]
    fn denials_name_missing_roles() {
        let index = RbacIndex::from_state(&documented());
        let group = "rbac.authorization.k8s.io";
        for (user, expected) in [
            (
                user("lost", &["lost"]),
                format!("RBAC: [clusterrole.{group} \"gone\" not found, role.{group} \"gone\" not found]"),
            ),
            (user("x", &["lost"]), format!("RBAC: role.{group} \"gone\" not found")),
            (user("odd", &[]), "RBAC: unsupported role reference kind: \"Gang\"".to_owned()),
            (user("nobody", &[]), String::new()),
        ] {
            let decision = index.allows(&user, &parse_attributes("get", "|pods||default|x"));
            assert_eq!(decision, AuthorizationDecision { allowed: false, reason: expected }, "{}", user.name);
        }
    }

    #[test]
    fn rules_for_lists_the_rules_of_a_user() {
        let mut state = documented();
        let both = json!([
            {"apiGroups": ["apps"], "resources": ["deployments"], "verbs": ["get"]},
            {"nonResourceURLs": ["/metrics"], "verbs": ["get"]},
        ]);
        put(&mut state, "clusterroles/both", role(both.clone()));
        put(&mut state, "clusterrolebindings/both", binding("ClusterRole:both", &["User:jane", "Group:g"]));
        let index = RbacIndex::from_state(&state);
        let jane = user("jane", &["g"]);
        let rules = index.rules_for(&jane, "default");
        assert_eq!(serde_json::to_value(&rules.paths).expect("JSON"), json!([both[1]]));
        let resources: Vec<String> = rules.resources.iter().map(|rule| rule.resources.join(",")).collect();
        assert_eq!(resources, ["deployments", "pods"], "each binding once, of this namespace only");
        assert!(!rules.incomplete && rules.error.is_empty());
        assert_eq!(index.rules_for(&jane, "other").resources.len(), 1);
        let lost = index.rules_for(&user("lost", &[]), "");
        assert_eq!(lost.error, "clusterrole.rbac.authorization.k8s.io \"gone\" not found");
    }

    #[test]
    fn builtin_defaults_apply_until_they_are_stored() {
        let mut state = State::default();
        let someone = user("eve", &["system:authenticated"]);
        let discovers = |index: &RbacIndex| index.allows(&someone, &parse_attributes("get", ":/apis/apps/v1")).allowed;
        let mut index = RbacIndex::default();
        assert!(discovers(&index));
        // A user-defined role does not disable the built-in defaults.
        put(&mut state, "clusterroles/mine", role(json!([])));
        index.update(&state);
        assert!(discovers(&index));
        let label = json!({"metadata": {"labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}}, "rules": []});
        put(&mut state, "clusterroles/system:discovery", label);
        index.update(&state);
        assert!(!discovers(&index));
        assert_eq!(index, RbacIndex::from_state(&state));
        remove(&mut state, "clusterroles/system:discovery");
        index.update(&state);
        assert!(discovers(&index));
    }

    #[test]
    fn an_older_state_changes_nothing() {
        let old = documented();
        let mut state = old.clone();
        put(&mut state, "clusterrolebindings/new", binding("ClusterRole:secret-reader", &["User:new"]));
        let mut index = RbacIndex::from_state(&state);
        index.update(&old);
        assert!(index.allows(&user("new", &[]), &parse_attributes("get", "|secrets|||")).allowed);
    }

    #[test]
    fn a_request_visits_only_the_bindings_of_its_subjects() {
        let mut state = documented();
        for i in 0..500 {
            put(
                &mut state,
                &format!("rolebindings/default/b{i}"),
                binding("Role:pod-reader", &[&format!("User:u{i}")]),
            );
        }
        let index = RbacIndex::from_state(&state);
        assert_eq!(index.bindings_for_user(&user("u7", &["a", "b"]), "default").count(), 1);
        let before = visits::count();
        assert!(index.allows(&user("u7", &["a", "b"]), &parse_attributes("get", "|pods||default|x")).allowed);
        assert_eq!(visits::count(), before, "the state is not read");
        // An update reads nothing for unrelated changes, and only the changed objects otherwise.
        let mut follower = index.clone();
        apply(
            &mut state,
            StoreTransactionOp::put(state::PutObjectOp {
                key: Key::node("n"),
                header: state::RecordHeader::default(),
                ..Default::default()
            }),
        );
        let before = visits::count();
        follower.update(&state);
        assert_eq!(visits::count(), before);
        put(&mut state, "rolebindings/default/b7", binding("Role:pod-reader", &["User:other"]));
        let label = json!({"metadata": {"labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}}, "rules": []});
        put(&mut state, "clusterroles/view", label);
        follower.update(&state);
        put(&mut state, "rolebindings/default/b8", binding("Role:pod-reader", &["User:other"]));
        let before = visits::count();
        follower.update(&state);
        assert!(visits::count() - before < 20, "{}", visits::count() - before);
        assert_eq!(follower, RbacIndex::from_state(&state));
    }

    #[derive(Clone, Debug)]
    enum RbacTestStep {
        Role(usize, u8),
        Bind(usize, usize, Vec<u8>),
        Remove(usize),
        Default(bool),
        Compact,
        Follow,
    }

    fn step() -> impl Strategy<Value = RbacTestStep> {
        prop_oneof![
            2 => (0usize..4, 0u8..4).prop_map(|(i, n)| RbacTestStep::Role(i, n)),
            4 => (4usize..10, 0usize..5, proptest::collection::vec(0u8..5, 0..4)).prop_map(|(i, r, s)| RbacTestStep::Bind(i, r, s)),
            2 => (0usize..10).prop_map(RbacTestStep::Remove),
            1 => any::<bool>().prop_map(RbacTestStep::Default),
            1 => Just(RbacTestStep::Compact),
            2 => Just(RbacTestStep::Follow),
        ]
    }

    const PATHS: [&str; 10] = [
        "clusterroles/a",
        "clusterroles/b",
        "roles/n/a",
        "roles/m/a",
        "clusterrolebindings/a",
        "clusterrolebindings/b",
        "rolebindings/n/a",
        "rolebindings/n/b",
        "rolebindings/m/a",
        "rolebindings/m/b",
    ];

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

        /// An incrementally updated index equals a rebuilt one after any sequence of changes.
        #[test]
        fn incremental_update_equals_rebuild(steps in proptest::collection::vec(step(), 1..40)) {
            let subjects = ["User:u", "User:v", "Group:g", "ServiceAccount:n/s", "ServiceAccount:s"];
            let roles = ["ClusterRole:a", "ClusterRole:b", "Role:a", "Role:x", "Odd:x"];
            let mut state = State::default();
            let mut index = RbacIndex::default();
            for step in steps {
                match step {
                    RbacTestStep::Role(i, n) => put(&mut state, PATHS[i], role(json!([{"verbs": [format!("v{n}")]}]))),
                    RbacTestStep::Bind(i, r, s) => {
                        let s: Vec<&str> = s.iter().map(|s| subjects[usize::from(*s)]).collect();
                        put(&mut state, PATHS[i], binding(roles[r], &s));
                    }
                    RbacTestStep::Remove(i) => remove(&mut state, PATHS[i]),
                    RbacTestStep::Default(true) => {
                        let labels = json!({"kubernetes.io/bootstrapping": "rbac-defaults"});
                        put(&mut state, "clusterroles/edit", json!({"metadata": {"labels": labels}}));
                    }
                    RbacTestStep::Default(false) => remove(&mut state, "clusterroles/edit"),
                    RbacTestStep::Compact => {
                        let revision = state.revision();
                        apply(&mut state, StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision })) });
                    }
                    RbacTestStep::Follow => {
                        index.update(&state);
                        prop_assert_eq!(&index, &RbacIndex::from_state(&state));
                    }
                }
            }
            index.update(&state);
            prop_assert_eq!(index, RbacIndex::from_state(&state));
        }
    }
}
