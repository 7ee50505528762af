//! ServiceAccount: the identity pods run as.

use k8s_openapi::api::core::v1::ServiceAccount;

use crate::kinds::{BuiltinKind, KindStrategy, SubresourceDiscoveryInfo, TableColumn, TypeErasedKindCodec, table};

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
        typed: TypeErasedKindCodec::of::<ServiceAccount>(),
        row: |object, now| vec![table::name(object), table::age(object, now)],
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};
