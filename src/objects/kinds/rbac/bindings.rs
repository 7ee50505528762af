//! RoleBinding and ClusterRoleBinding: grant a role to users, groups and service accounts. `roleRef` is immutable, so
//! that permission to edit the subjects does not allow changing what they may do.

use jiff::Timestamp;
use k8s_openapi::api::rbac::v1 as api;
use serde_json::{Value, json};

use super::{BASE, BASE_STRATEGY, GROUP};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

const fn wide(name: &'static str, description: &'static str) -> TableColumn<'static> {
    table::column(name, "string", 1, description)
}

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Role", "string", 0, "RoleRef can reference a Role in the current namespace or a ClusterRole."),
    table::AGE,
    wide("Users", "Users in the roleBinding"),
    wide("Groups", "Groups in the roleBinding"),
    wide("ServiceAccounts", "ServiceAccounts in the roleBinding"),
];

static CLUSTER_COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Role", "string", 0, "RoleRef can only reference a ClusterRole in the global namespace."),
    table::AGE,
    wide("Users", "Users in the clusterRoleBinding"),
    wide("Groups", "Groups in the clusterRoleBinding"),
    wide("ServiceAccounts", "ServiceAccounts in the clusterRoleBinding"),
];

pub(crate) const ROLE_BINDING: BuiltinKind = BuiltinKind {
    kind: "RoleBinding",
    plural: "rolebindings",
    singular: "rolebinding",
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<api::RoleBinding>(),
        default,
        validate: |new, old, errors| validate(new, old, &["Role", "ClusterRole"], errors),
        row,
        ..BASE_STRATEGY
    },
    ..BASE
};

pub(crate) const CLUSTER_ROLE_BINDING: BuiltinKind = BuiltinKind {
    kind: "ClusterRoleBinding",
    plural: "clusterrolebindings",
    singular: "clusterrolebinding",
    namespaced: false,
    columns: CLUSTER_COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<api::ClusterRoleBinding>(),
        default,
        validate: |new, old, errors| validate(new, old, &["ClusterRole"], errors),
        row,
        ..BASE_STRATEGY
    },
    ..BASE
};

fn default(object: &mut Value) {
    meta::set_if_empty(object, &["roleRef", "apiGroup"], json!(GROUP));
    for subject in meta::list_mut(object, &["subjects"]) {
        if matches!(meta::text(subject, &["kind"]), "User" | "Group") {
            meta::set_if_empty(subject, &["apiGroup"], json!(GROUP));
        }
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, roles: &[&str], errors: &mut FieldErrors) {
    let role = new.field("roleRef");
    role.field("apiGroup").one_of(&[GROUP], true, errors);
    let kind = role.field("kind");
    if !roles.contains(&kind.text()) {
        errors.push(kind.unsupported(roles));
    }
    let name = role.field("name");
    if name.is_empty() {
        errors.push(name.required(""));
    } else {
        errors.extend(names::path_segment(name.text()).into_iter().map(|message| name.invalid(message)));
    }
    for at in new.field("subjects").items() {
        validate_subject(&at, roles.contains(&"Role"), errors);
    }
    if let Some(old) = old
        && old.field("roleRef").value != role.value
    {
        errors.push(role.invalid("cannot change roleRef"));
    }
}

/// Validates a binding's subject. In a RoleBinding, a ServiceAccount without a namespace belongs to the binding's
/// namespace.
fn validate_subject(at: &FieldRef<'_>, namespaced: bool, errors: &mut FieldErrors) {
    let [name, group, kind, namespace] = ["name", "apiGroup", "kind", "namespace"].map(|field| at.field(field));
    if name.is_empty() {
        errors.push(name.required(""));
    }
    match kind.text() {
        "ServiceAccount" => {
            if !name.is_empty() {
                errors.extend(names::subdomain(name.text()).into_iter().map(|message| name.invalid(message)));
            }
            if !group.is_empty() {
                errors.push(group.unsupported(&[""]));
            }
            if namespace.is_empty() && !namespaced {
                errors.push(namespace.required(""));
            }
        }
        "User" | "Group" => group.one_of(&[GROUP], true, errors),
        _ => errors.push(kind.unsupported(&["ServiceAccount", "User", "Group"])),
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let role = |field| meta::text(object, &["roleRef", field]);
    let subjects = |kind: &str| -> Value {
        let of = meta::list(object, &["subjects"]).iter().filter(|one| meta::text(one, &["kind"]) == kind);
        let names = of.map(|one| match (kind, meta::text(one, &["namespace"]), meta::text(one, &["name"])) {
            ("ServiceAccount", namespace, name) => format!("{namespace}/{name}"),
            (_, _, name) => name.to_owned(),
        });
        names.collect::<Vec<_>>().join(", ").into()
    };
    vec![
        table::name(object),
        format!("{}/{}", role("kind"), role("name")).into(),
        table::age(object, now),
        subjects("User"),
        subjects("Group"),
        subjects("ServiceAccount"),
    ]
}
