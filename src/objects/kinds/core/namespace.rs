//! Namespace: a scope for object names, which is either Active or Terminating.

use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use crate::kinds::{
    BuiltinKind, KindStrategy, SubresourceDiscoveryInfo, TableColumn, TypeErasedKindCodec, UpdateTargetSubresource,
    table,
};
use crate::{meta, names};

static COLUMNS: &[TableColumn] =
    &[table::NAME, table::column("Status", "string", 0, "The status of the namespace"), table::AGE];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Namespace",
    plural: "namespaces",
    singular: "namespace",
    short_names: &["ns"],
    namespaced: false,
    status: true,
    subresources: &[SubresourceDiscoveryInfo {
        name: "finalize",
        verbs: &["update"],
        group: "",
        version: "v1",
        kind: "Namespace",
    }],
    selectable_fields: &["status.phase"],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: TypeErasedKindCodec::of::<Namespace>(),
        validate_name: names::label,
        create: |object| meta::set(object, &["status"], json!({"phase": "Active"})),
        update: |new, old, part| {
            // Only `/finalize` changes the finalizers of the spec.
            if part == UpdateTargetSubresource::Main {
                meta::copy(new, old, &["spec"]);
            }
        },
        fields: |object, fields| {
            fields.insert("status.phase".into(), meta::text(object, &["status", "phase"]).into());
        },
        row: |object, now| {
            let phase = meta::text(object, &["status", "phase"]);
            vec![table::name(object), phase.into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};
