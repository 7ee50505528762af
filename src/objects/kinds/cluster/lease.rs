//! Lease: used for leader election and heartbeats. Its holder renews it with a `resourceVersion` precondition.

use k8s_openapi::api::coordination::v1::Lease;

use crate::kinds::{Kind, KindStrategy, TableColumn, TypedCodec, table};
use crate::{FieldErrors, FieldRef, meta};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Holder", "string", 0, "holderIdentity contains the identity of the holder of a current lease."),
    table::AGE,
];

pub(crate) const KIND: Kind = Kind {
    group: "coordination.k8s.io",
    kind: "Lease",
    plural: "leases",
    singular: "lease",
    create_on_update: true,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: TypedCodec::of::<Lease>(),
        validate,
        fields: |lease, fields| {
            if let Some(renewed) = meta::time(lease, &["spec", "renewTime"]) {
                fields.insert("renewed".into(), renewed.as_millisecond().to_string());
            }
        },
        row: |object, now| {
            let holder = meta::text(object, &["spec", "holderIdentity"]);
            vec![table::name(object), holder.into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..Kind::BASE
};

fn validate(new: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let duration = spec.field("leaseDurationSeconds");
    if duration.int().is_some_and(|n| n <= 0) {
        errors.push(duration.invalid("must be greater than 0"));
    }
    spec.field("leaseTransitions").non_negative(errors);
}
