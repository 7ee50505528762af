//! ServiceAccount: the identity pods run as.

use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::Value;

use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, SubresourceDiscoveryInfo, TableColumn, table};
use crate::meta;

const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

static COLUMNS: &[TableColumn] = &[table::NAME, table::AGE];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    short_names: &["sa"],
    subresources: &[SubresourceDiscoveryInfo {
        name: "token",
        verbs: &["create"],
        group: "authentication.k8s.io",
        version: "v1",
        kind: "TokenRequest",
    }],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<ServiceAccount>(),
        warnings,
        create: keep_only_secret_names,
        update: |new, _, _| keep_only_secret_names(new),
        row: |object, now| vec![table::name(object), table::age(object, now)],
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn keep_only_secret_names(object: &mut Value) {
    for secret in meta::list_mut(object, &["secrets"]).iter_mut().filter_map(Value::as_object_mut) {
        secret.retain(|field, _| field == "name");
    }
}

fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let enforces =
        |account: &Value| meta::at(account, &["metadata", "annotations", ENFORCE_MOUNTABLE_SECRETS]).is_some();
    if !enforces(new) || old.is_some_and(enforces) {
        return Vec::new();
    }
    vec![format!(
        "metadata.annotations[{ENFORCE_MOUNTABLE_SECRETS}]: deprecated in v1.32+; prefer separate namespaces to \
         isolate access to mounted secrets"
    )]
}
