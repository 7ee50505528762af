//! The default ClusterRoles and ClusterRoleBindings (Kubernetes' bootstrap policy), and their auto-reconciliation.
//!
//! These are the user-facing defaults: discovery, self reviews, `admin`, `edit`, `view`, monitoring and auth
//! delegation. Of the roles of Kubernetes' own components, only those that charts bind exist, and only a second
//! kube-scheduler is bound: hactl's components do not use the API, and nodes are authorized in
//! [`crate::auth::authorizer`]. Removed API groups such as `extensions` are omitted.
//! Unlike in Kubernetes, the user-facing roles also cover Gateway API, which hactl implements.
//!
//! As in Kubernetes, reconciliation restores missing rules, subjects and labels and keeps additions, unless the
//! object's `autoupdate` annotation is `false`.
//!
//! **Invariant:** after the result of `missing` is written, `missing` returns nothing.

use std::sync::LazyLock;

use objects::meta;
use serde_json::{Value, json};
use state::resource::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES};
use state::{Key, State};

use super::{GROUP, RbacPolicyRule, covers};
use crate::auth::authorizer::{AUTHENTICATED_GROUP, MASTERS_GROUP, UNAUTHENTICATED_GROUP};
use crate::network::gateway;
use crate::object::{json, record};

/// The label on every default role and binding.
const LABEL: (&str, &str) = ("kubernetes.io/bootstrapping", "rbac-defaults");
/// The annotation that, if `false`, stops a default role or binding from being reconciled.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const AGGREGATE_TO: &str = "rbac.authorization.k8s.io/aggregate-to-";

/// The user as which kube-scheduler authenticates.
pub const SCHEDULER_USER: &str = "system:kube-scheduler";

const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const READ_UPDATE: &[&str] = &["get", "list", "patch", "update", "watch"];
const RECORD_EVENTS: &[&str] = &["create", "patch", "update"];
const READ_WRITE: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

const ROUTES: &[&str] = &["grpcroutes", "httproutes", "tlsroutes"];

/// The definition of a default ClusterRole. A ClusterRoleBinding of the same name binds its groups and users.
struct DefaultClusterRole {
    name: &'static str,
    /// The name of the ClusterRole that aggregates this role's rules, or empty.
    aggregate_to: &'static str,
    /// Whether the role gets its rules by aggregation.
    aggregates: bool,
    rules: &'static [DefaultRule],
    groups: &'static [&'static str],
    users: &'static [&'static str],
}

enum DefaultRule {
    Resources { group: &'static str, resources: &'static [&'static str], verbs: &'static [&'static str] },
    Object { group: &'static str, resource: &'static str, name: &'static str, verbs: &'static [&'static str] },
    Paths { paths: &'static [&'static str], verbs: &'static [&'static str] },
}

const fn on(group: &'static str, resources: &'static [&'static str], verbs: &'static [&'static str]) -> DefaultRule {
    DefaultRule::Resources { group, resources, verbs }
}

const fn get(paths: &'static [&'static str]) -> DefaultRule {
    DefaultRule::Paths { paths, verbs: &["get"] }
}

impl DefaultClusterRole {
    const BASE: DefaultClusterRole =
        DefaultClusterRole { name: "", aggregate_to: "", aggregates: false, rules: &[], groups: &[], users: &[] };
}

static ROLES: &[DefaultClusterRole] = &[
    DefaultClusterRole {
        name: "cluster-admin",
        rules: &[on("*", &["*"], &["*"]), DefaultRule::Paths { paths: &["*"], verbs: &["*"] }],
        groups: &[MASTERS_GROUP],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:discovery",
        rules: &[get(&[
            "/api",
            "/api/*",
            "/apis",
            "/apis/*",
            "/healthz",
            "/livez",
            "/openapi",
            "/openapi/*",
            "/readyz",
            "/version",
            "/version/",
        ])],
        groups: &[AUTHENTICATED_GROUP],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:basic-user",
        rules: &[
            on("authorization.k8s.io", &["selfsubjectaccessreviews", "selfsubjectrulesreviews"], &["create"]),
            on("authentication.k8s.io", &["selfsubjectreviews"], &["create"]),
        ],
        groups: &[AUTHENTICATED_GROUP],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:public-info-viewer",
        rules: &[get(&["/healthz", "/livez", "/readyz", "/version", "/version/"])],
        groups: &[AUTHENTICATED_GROUP, UNAUTHENTICATED_GROUP],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:monitoring",
        rules: &[
            get(&["/healthz", "/healthz/*", "/livez", "/livez/*", "/metrics", "/metrics/slis", "/readyz", "/readyz/*"]),
            on("", &["nodes/metrics"], &["get"]),
        ],
        groups: &["system:monitoring"],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:service-account-issuer-discovery",
        rules: &[get(&[
            "/.well-known/openid-configuration",
            "/.well-known/openid-configuration/",
            "/openid/v1/jwks",
            "/openid/v1/jwks/",
        ])],
        groups: &["system:serviceaccounts"],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:auth-delegator",
        rules: &[
            on("authentication.k8s.io", &["tokenreviews"], &["create"]),
            on("authorization.k8s.io", &["subjectaccessreviews"], &["create"]),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole { name: "admin", aggregates: true, ..DefaultClusterRole::BASE },
    DefaultClusterRole { name: "edit", aggregate_to: "admin", aggregates: true, ..DefaultClusterRole::BASE },
    DefaultClusterRole { name: "view", aggregate_to: "edit", aggregates: true, ..DefaultClusterRole::BASE },
    DefaultClusterRole {
        name: "system:aggregate-to-admin",
        aggregate_to: "admin",
        rules: &[
            on("authorization.k8s.io", &["localsubjectaccessreviews"], &["create"]),
            on(GROUP, &["rolebindings", "roles"], READ_WRITE),
            // Like a RoleBinding, these can give other namespaces access.
            on(gateway::GROUP, &["gateways", "referencegrants"], WRITE),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:aggregate-to-edit",
        aggregate_to: "edit",
        rules: &[
            on("", &["pods/attach", "pods/exec", "pods/portforward", "pods/proxy", "secrets", "services/proxy"], READ),
            on("", &["serviceaccounts"], &["impersonate"]),
            on("", &["pods", "pods/attach", "pods/exec", "pods/portforward", "pods/proxy"], WRITE),
            on("", &["pods/eviction"], &["create"]),
            on(
                "",
                &[
                    "configmaps",
                    "events",
                    "persistentvolumeclaims",
                    "replicationcontrollers",
                    "replicationcontrollers/scale",
                    "secrets",
                    "serviceaccounts",
                    "services",
                    "services/proxy",
                ],
                WRITE,
            ),
            on("", &["serviceaccounts/token"], &["create"]),
            on(
                "apps",
                &[
                    "daemonsets",
                    "deployments",
                    "deployments/rollback",
                    "deployments/scale",
                    "replicasets",
                    "replicasets/scale",
                    "statefulsets",
                    "statefulsets/scale",
                ],
                WRITE,
            ),
            on("autoscaling", &["horizontalpodautoscalers"], WRITE),
            on("batch", &["cronjobs", "jobs"], WRITE),
            on("policy", &["poddisruptionbudgets"], WRITE),
            on("networking.k8s.io", &["ingresses", "networkpolicies"], WRITE),
            on(gateway::GROUP, ROUTES, WRITE),
            on(gateway::GROUP, &["backendtlspolicies"], WRITE),
            on("coordination.k8s.io", &["leases"], READ_WRITE),
            on("resource.k8s.io", &["resourceclaims", "resourceclaimtemplates"], WRITE),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:aggregate-to-view",
        aggregate_to: "view",
        rules: &[
            on(
                "",
                &[
                    "configmaps",
                    "endpoints",
                    "persistentvolumeclaims",
                    "persistentvolumeclaims/status",
                    "pods",
                    "replicationcontrollers",
                    "replicationcontrollers/scale",
                    "serviceaccounts",
                    "services",
                    "services/status",
                ],
                READ,
            ),
            on(
                "",
                &[
                    "bindings",
                    "events",
                    "limitranges",
                    "namespaces/status",
                    "pods/log",
                    "pods/status",
                    "replicationcontrollers/status",
                    "resourcequotas",
                    "resourcequotas/status",
                ],
                READ,
            ),
            on("", &["namespaces"], READ),
            on("discovery.k8s.io", &["endpointslices"], READ),
            on(
                "apps",
                &[
                    "controllerrevisions",
                    "daemonsets",
                    "daemonsets/status",
                    "deployments",
                    "deployments/scale",
                    "deployments/status",
                    "replicasets",
                    "replicasets/scale",
                    "replicasets/status",
                    "statefulsets",
                    "statefulsets/scale",
                    "statefulsets/status",
                ],
                READ,
            ),
            on("autoscaling", &["horizontalpodautoscalers", "horizontalpodautoscalers/status"], READ),
            on("batch", &["cronjobs", "cronjobs/status", "jobs", "jobs/status"], READ),
            on("policy", &["poddisruptionbudgets", "poddisruptionbudgets/status"], READ),
            on("networking.k8s.io", &["ingresses", "ingresses/status", "networkpolicies"], READ),
            on(gateway::GROUP, ROUTES, READ),
            on(gateway::GROUP, &["backendtlspolicies", "gateways", "referencegrants"], READ),
            on("resource.k8s.io", &["resourceclaims", "resourceclaims/status", "resourceclaimtemplates"], READ),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:kube-scheduler",
        rules: &[
            on("", &["events"], RECORD_EVENTS),
            on("events.k8s.io", &["events"], RECORD_EVENTS),
            on("coordination.k8s.io", &["leases"], &["create"]),
            DefaultRule::Object {
                group: "coordination.k8s.io",
                resource: "leases",
                name: "kube-scheduler",
                verbs: &["get", "list", "update", "watch"],
            },
            on("coordination.k8s.io", &["leasecandidates"], READ_WRITE),
            on("", &["namespaces", "nodes", "persistentvolumeclaims", "persistentvolumes"], READ),
            on("", &["pods"], &["delete", "get", "list", "watch"]),
            on("", &["bindings", "pods/binding"], &["create"]),
            on("", &["pods/status"], &["patch", "update"]),
            on("", &["pods/finalizers"], &["update"]),
            on("", &["replicationcontrollers", "services"], READ),
            on("apps", &["replicasets", "statefulsets"], READ),
            on("policy", &["poddisruptionbudgets"], READ),
            on("authentication.k8s.io", &["tokenreviews"], &["create"]),
            on("authorization.k8s.io", &["subjectaccessreviews"], &["create"]),
            on("storage.k8s.io", &["csidrivers", "csinodes", "csistoragecapacities", "volumeattachments"], READ),
            on("resource.k8s.io", &["deviceclasses", "resourceslices"], READ),
            on("resource.k8s.io", &["resourceclaims", "resourceclaims/status"], READ_UPDATE),
        ],
        users: &[SCHEDULER_USER],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:volume-scheduler",
        rules: &[
            on("", &["persistentvolumeclaims", "persistentvolumes"], READ_UPDATE),
            on("storage.k8s.io", &["storageclasses"], READ),
        ],
        users: &[SCHEDULER_USER],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:persistent-volume-provisioner",
        rules: &[
            on("", &["persistentvolumes"], &["create", "delete", "get", "list", "watch"]),
            on("", &["persistentvolumeclaims"], &["get", "list", "update", "watch"]),
            on("storage.k8s.io", &["storageclasses"], READ),
            on("", &["events"], &["create", "patch", "update", "watch"]),
            on("events.k8s.io", &["events"], RECORD_EVENTS),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:kubelet-api-admin",
        rules: &[
            on("", &["nodes"], &["get", "list", "proxy", "watch"]),
            on("", &["nodes/log", "nodes/metrics", "nodes/proxy", "nodes/stats"], &["*"]),
            on("", &["nodes/configz", "nodes/healthz", "nodes/pods"], &["*"]),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:node",
        rules: &[
            on("authentication.k8s.io", &["tokenreviews"], &["create"]),
            on("authorization.k8s.io", &["localsubjectaccessreviews", "subjectaccessreviews"], &["create"]),
            on("", &["configmaps", "secrets", "services"], READ),
            on("", &["nodes"], &["create", "get", "list", "patch", "update", "watch"]),
            on("", &["nodes/status", "pods/status"], &["patch", "update"]),
            on("", &["events"], RECORD_EVENTS),
            on("events.k8s.io", &["events"], RECORD_EVENTS),
            on("", &["pods"], &["create", "delete", "get", "list", "watch"]),
            on("", &["pods/eviction", "serviceaccounts/token"], &["create"]),
            on("", &["endpoints", "persistentvolumeclaims", "persistentvolumes", "serviceaccounts"], &["get"]),
            on("", &["persistentvolumeclaims/status"], &["get", "patch", "update"]),
            on("certificates.k8s.io", &["certificatesigningrequests"], &["create", "get", "list", "watch"]),
            on("coordination.k8s.io", &["leases"], &["create", "delete", "get", "patch", "update"]),
            on("storage.k8s.io", &["volumeattachments"], &["get"]),
            on("storage.k8s.io", &["csidrivers"], READ),
            on("storage.k8s.io", &["csinodes"], &["create", "delete", "get", "patch", "update"]),
            on("node.k8s.io", &["runtimeclasses"], READ),
            on("resource.k8s.io", &["resourceclaims"], &["get"]),
            on("resource.k8s.io", &["resourceslices"], &["deletecollection"]),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:node-proxier",
        rules: &[
            on("", &["endpoints", "services"], &["list", "watch"]),
            on("", &["nodes"], READ),
            on("", &["events"], RECORD_EVENTS),
            on("events.k8s.io", &["events"], RECORD_EVENTS),
            on("networking.k8s.io", &["servicecidrs"], &["list", "watch"]),
            on("discovery.k8s.io", &["endpointslices"], &["list", "watch"]),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:node-problem-detector",
        rules: &[
            on("", &["nodes"], &["get"]),
            on("", &["nodes/status"], &["patch"]),
            on("", &["events"], RECORD_EVENTS),
            on("events.k8s.io", &["events"], RECORD_EVENTS),
        ],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:kube-aggregator",
        rules: &[on("", &["endpoints", "services"], READ)],
        ..DefaultClusterRole::BASE
    },
    DefaultClusterRole {
        name: "system:heapster",
        rules: &[on("", &["events", "namespaces", "nodes", "pods"], READ)],
        ..DefaultClusterRole::BASE
    },
    // Not in Kubernetes. It grants the cluster API and what the console's Overview and pages about nodes read.
    DefaultClusterRole {
        name: "hactl:cluster-viewer",
        rules: &[
            get(&["/hactl/v1/*"]),
            on("", &["events", "nodes", "persistentvolumeclaims", "pods", "replicationcontrollers", "services"], READ),
            on("apps", &["daemonsets", "deployments", "replicasets", "statefulsets"], READ),
            on("autoscaling", &["horizontalpodautoscalers"], READ),
            on("batch", &["cronjobs", "jobs"], READ),
            on("networking.k8s.io", &["ingresses"], READ),
            on(gateway::GROUP, ROUTES, READ),
            on(gateway::GROUP, &["gateways"], READ),
            on("metrics.k8s.io", &["nodes", "pods"], READ),
        ],
        ..DefaultClusterRole::BASE
    },
    // In Kubernetes, metrics-server installs this role.
    DefaultClusterRole {
        name: "system:aggregated-metrics-reader",
        aggregate_to: "view",
        rules: &[
            on("metrics.k8s.io", &["nodes", "pods"], READ),
            on("custom.metrics.k8s.io", &["*"], READ),
            on("external.metrics.k8s.io", &["*"], READ),
        ],
        ..DefaultClusterRole::BASE
    },
];

impl DefaultRule {
    fn rule(&self) -> RbacPolicyRule {
        let list = |entries: &[&str]| entries.iter().map(|entry| (*entry).to_owned()).collect();
        match self {
            Self::Resources { group, resources, verbs } => RbacPolicyRule {
                api_groups: list(&[*group]),
                resources: list(resources),
                verbs: list(verbs),
                ..RbacPolicyRule::default()
            },
            Self::Object { group, resource, name, verbs } => RbacPolicyRule {
                api_groups: list(&[*group]),
                resources: list(&[*resource]),
                resource_names: list(&[*name]),
                verbs: list(verbs),
                ..RbacPolicyRule::default()
            },
            Self::Paths { paths, verbs } => {
                RbacPolicyRule { non_resource_urls: list(paths), verbs: list(verbs), ..RbacPolicyRule::default() }
            }
        }
    }
}

impl DefaultClusterRole {
    fn metadata(&self) -> Value {
        json!({
            "name": self.name,
            "labels": { LABEL.0: LABEL.1 },
            "annotations": { AUTOUPDATE: "true" },
        })
    }

    fn role(&self) -> Value {
        let mut role =
            json!({ "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": self.metadata() });
        if !self.aggregate_to.is_empty() {
            role["metadata"]["labels"][format!("{AGGREGATE_TO}{}", self.aggregate_to)] = "true".into();
        }
        if self.aggregates {
            let labels = json!({ format!("{AGGREGATE_TO}{}", self.name): "true" });
            role["aggregationRule"] = json!({ "clusterRoleSelectors": [{ "matchLabels": labels }] });
        } else {
            role["rules"] = json!(self.rules.iter().map(DefaultRule::rule).collect::<Vec<_>>());
        }
        role
    }

    fn binding(&self) -> Value {
        let subject = |kind: &str, name: &str| json!({ "apiGroup": GROUP, "kind": kind, "name": name });
        let groups = self.groups.iter().map(|name| subject("Group", name));
        let subjects = Vec::from_iter(groups.chain(self.users.iter().map(|name| subject("User", name))));
        json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "ClusterRoleBinding",
            "metadata": self.metadata(),
            "roleRef": { "apiGroup": GROUP, "kind": "ClusterRole", "name": self.name },
            "subjects": subjects,
        })
    }
}

/// Returns all default objects with their keys: first the roles, then the bindings.
pub fn all() -> &'static [(Key, Value)] {
    static ALL: LazyLock<Vec<(Key, Value)>> = LazyLock::new(|| {
        let roles = ROLES.iter().map(|role| (CLUSTER_ROLES.key("", role.name), role.role()));
        let bound = ROLES.iter().filter(|role| !role.groups.is_empty() || !role.users.is_empty());
        let bindings = bound.map(|role| (CLUSTER_ROLE_BINDINGS.key("", role.name), role.binding()));
        roles.chain(bindings).collect()
    });
    &ALL
}

/// Returns whether the state contains the default roles. They are written together, so finding one is enough.
pub fn are_stored(state: &State) -> bool {
    !state.list_by_labels(CLUSTER_ROLES, "", &[LABEL]).is_empty()
}

/// Returns the default objects that must be written: absent ones, and repaired versions of incomplete ones.
pub fn missing(state: &State) -> Vec<(Key, Value)> {
    let changes = all().iter().filter_map(|(key, default)| {
        let object = match state.get(key) {
            // An unreadable one is created again once it has been deleted.
            Some(current) => repair(&record::parse_or_skip(current)?, default)?,
            None => default.clone(),
        };
        Some((key.clone(), object))
    });
    changes.collect()
}

/// Returns a stored default object with its missing parts restored, or `None` if it is complete or opted out.
fn repair(current: &Value, default: &Value) -> Option<Value> {
    if meta::annotation(current, AUTOUPDATE) == "false" {
        return None;
    }
    let mut object = current.clone();
    for path in ["metadata.annotations", "metadata.labels"] {
        for (name, value) in json::at(default, path).as_object().into_iter().flatten() {
            if json::entry(current, path, name).is_none() {
                json::set_entry(&mut object, path, name, value.clone());
            }
        }
    }
    match default.get("roleRef") {
        Some(role) => repair_binding(&mut object, default, role),
        None => repair_role(&mut object, default),
    }
    (object != *current).then_some(object)
}

fn repair_role(role: &mut Value, default: &Value) {
    let rules =
        |object: &Value| -> Vec<RbacPolicyRule> { serde_json::from_value(object["rules"].clone()).unwrap_or_default() };
    let held = rules(role);
    let wanted_rules = rules(default);
    // If the role is too large to compare, add all default rules; that cannot remove a permission.
    let missing_entries = covers::uncovered(&held.iter().collect::<Vec<_>>(), &wanted_rules).unwrap_or(wanted_rules);
    add(role, "rules", covers::compact(missing_entries).into_iter().map(|rule| json!(rule)));
    let selectors = "aggregationRule.clusterRoleSelectors";
    if default.get("aggregationRule").is_none() {
        // An added aggregation rule would extend a role that may be bound to all users.
        json::remove(role, "aggregationRule");
    }
    let current = json::items(role, selectors).to_vec();
    let missing_entries =
        json::items(default, selectors).iter().filter(|selector| !current.contains(selector)).cloned();
    add(role, selectors, missing_entries);
}

fn repair_binding(binding: &mut Value, default: &Value, role: &Value) {
    // `roleRef` is immutable, so a binding with a different one was recreated and is reset to the default.
    if binding.get("roleRef") != Some(role) {
        json::set(binding, "roleRef", role.clone());
        json::set(binding, "subjects", default["subjects"].clone());
        return;
    }
    let named = |subject: &Value| ["kind", "namespace", "name"].map(|field| json::text(subject, field).to_owned());
    let current: Vec<_> = json::items(binding, "subjects").iter().map(named).collect();
    let missing_entries =
        json::items(default, "subjects").iter().filter(|subject| !current.contains(&named(subject))).cloned();
    add(binding, "subjects", missing_entries);
}

fn add(object: &mut Value, path: &str, entries: impl Iterator<Item = Value>) {
    let mut entries = entries.peekable();
    if entries.peek().is_some() {
        json::list(object, path).extend(entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authorizer::UserIdentity;
    use crate::auth::rbac::RbacIndex;
    use crate::auth::rbac::testing::{key, parse_attributes, put, remove};

    /// Stores the missing default objects, and returns their number.
    fn reconcile(state: &mut State) -> usize {
        let missing = missing(state);
        for (key, object) in &missing {
            put(state, &format!("{}/{}", key.resource, key.name), object.clone());
        }
        missing.len()
    }

    fn state_with_defaults() -> State {
        let mut state = State::default();
        assert_eq!(reconcile(&mut state), ROLES.len() + 8);
        assert_eq!(reconcile(&mut state), 0);
        assert!(are_stored(&state));
        state
    }

    fn edit(state: &mut State, path: &str, change: impl FnOnce(&mut Value)) {
        let mut object = record::parse(state.get(&key(path)).expect("present")).expect("readable");
        change(&mut object);
        put(state, path, object);
    }

    #[test]
    fn default_roles_grant_discovery_and_self_reviews() {
        let index = RbacIndex::from_state(&state_with_defaults());
        let someone = UserIdentity::authenticated("eve", vec![]);
        let nobody = UserIdentity::anonymous();
        let account = UserIdentity::authenticated("system:serviceaccount:a:b", vec!["system:serviceaccounts".into()]);
        let prometheus = UserIdentity::authenticated("p", vec!["system:monitoring".into()]);
        let selves = "authorization.k8s.io|selfsubjectaccessreviews|||";
        for (user, verb, what, expected) in [
            (&someone, "get", ":/apis/apps/v1", true),
            (&someone, "get", ":/openapi/v3", true),
            (&someone, "get", ":/apisx", false),
            (&someone, "get", ":/metrics", false),
            (&someone, "post", ":/api", false),
            (&someone, "create", selves, true),
            (&someone, "create", "authentication.k8s.io|selfsubjectreviews|||", true),
            (&someone, "create", "authorization.k8s.io|subjectaccessreviews|||", false),
            (&someone, "list", "|pods||default|", false),
            (&nobody, "get", ":/healthz", true),
            (&nobody, "get", ":/version/", true),
            (&nobody, "get", ":/readyz/etcd", false),
            (&nobody, "get", ":/api", false),
            (&nobody, "create", selves, false),
            (&account, "get", ":/openid/v1/jwks", true),
            (&someone, "get", ":/openid/v1/jwks", false),
            (&prometheus, "get", ":/metrics", true),
            (&prometheus, "get", ":/readyz/leader", true),
        ] {
            assert_eq!(
                index.allows(user, &parse_attributes(verb, what)).allowed,
                expected,
                "{} {verb} {what}",
                user.name
            );
        }
        assert!(
            index
                .allows(
                    &UserIdentity { groups: vec![MASTERS_GROUP.into()], ..UserIdentity::default() },
                    &parse_attributes("x", "y|z|||")
                )
                .allowed
        );
    }

    #[test]
    fn only_admin_writes_the_gateway_kinds_that_admit_other_namespaces() {
        let writers = |resource: &str| {
            let grants = |rule: &DefaultRule| {
                matches!(rule, DefaultRule::Resources { group: gateway::GROUP, resources, verbs }
                    if resources.contains(&resource) && verbs.contains(&"update"))
            };
            Vec::from_iter(ROLES.iter().filter(|role| role.rules.iter().any(grants)).map(|role| role.aggregate_to))
        };
        assert_eq!(writers("httproutes"), ["edit"]);
        assert_eq!(writers("gateways"), ["admin"]);
        assert_eq!(writers("referencegrants"), ["admin"]);
        for resource in ["gatewayclasses", "gateways/status", "httproutes/status"] {
            assert!(writers(resource).is_empty(), "{resource}");
        }
    }

    #[test]
    fn reconciliation_restores_removals_and_keeps_additions() {
        let discovery = "clusterroles/system:discovery";
        let basic = "clusterrolebindings/system:basic-user";
        let mut state = state_with_defaults();
        edit(&mut state, discovery, |role| {
            role["rules"] = json!([{"nonResourceURLs": ["/api", "/mine"], "verbs": ["get"]}]);
            role["metadata"]["labels"] = json!({"x": "y"});
            role["aggregationRule"] = json!({"clusterRoleSelectors": [{}]});
        });
        edit(&mut state, basic, |binding| {
            binding["subjects"] = json!([{"apiGroup": GROUP, "kind": "User", "name": "joe"}]);
        });
        edit(&mut state, "clusterroles/edit", |role| {
            role["aggregationRule"]["clusterRoleSelectors"] = json!([{"matchLabels": {"own": "part"}}]);
            role["rules"] = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]);
        });
        edit(&mut state, "clusterrolebindings/system:monitoring", |binding| {
            binding["roleRef"]["name"] = "cluster-admin".into();
        });
        remove(&mut state, "clusterroles/view");
        assert_eq!(reconcile(&mut state), 5);
        assert_eq!(reconcile(&mut state), 0);
        let object = |path: &str| record::parse(state.get(&key(path)).expect("present")).expect("readable");
        let role = object(discovery);
        assert_eq!(role["metadata"]["labels"], json!({"x": "y", LABEL.0: LABEL.1}));
        assert_eq!(role.get("aggregationRule"), None);
        assert_eq!(role["rules"][0], json!({"nonResourceURLs": ["/api", "/mine"], "verbs": ["get"]}));
        let someone = UserIdentity::authenticated("eve", vec![]);
        let index = RbacIndex::from_state(&state);
        for path in [":/api", ":/mine", ":/apis/apps", ":/openapi/v2", ":/version"] {
            assert!(index.allows(&someone, &parse_attributes("get", path)).allowed, "{path}");
        }
        let names = |list: &Value| -> Vec<String> {
            list.as_array().expect("a list").iter().map(|s| s["name"].as_str().unwrap_or("").to_owned()).collect()
        };
        assert_eq!(names(&object(basic)["subjects"]), ["joe", AUTHENTICATED_GROUP]);
        let edit = object("clusterroles/edit");
        assert_eq!(edit["aggregationRule"]["clusterRoleSelectors"].as_array().map(Vec::len), Some(2));
        assert_eq!(edit["rules"].as_array().map(Vec::len), Some(1), "the rules of an aggregated role are not touched");
        assert_eq!(object("clusterrolebindings/system:monitoring")["roleRef"]["name"], "system:monitoring");
    }

    #[test]
    fn autoupdate_false_disables_reconciliation() {
        let public = "clusterrolebindings/system:public-info-viewer";
        let mut state = state_with_defaults();
        edit(&mut state, public, |binding| {
            binding["metadata"]["annotations"][AUTOUPDATE] = "false".into();
            binding["subjects"] = json!([]);
        });
        assert_eq!(reconcile(&mut state), 0);
        assert!(
            !RbacIndex::from_state(&state)
                .allows(&UserIdentity::anonymous(), &parse_attributes("get", ":/healthz"))
                .allowed
        );
        remove(&mut state, public);
        assert_eq!(reconcile(&mut state), 1);
    }
}
