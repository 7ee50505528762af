//! Lease: used for leader election and heartbeats. Its holder renews it with a `resourceVersion` precondition.

use k8s_openapi::api::coordination::v1::Lease;
use serde_json::Value;

use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Holder", "string", 0, "holderIdentity contains the identity of the holder of a current lease."),
    table::AGE,
];

/// Keys of the header fields of a Lease. They are stored, so they never change.
pub mod lease_fields {
    /// The Lease's `renewTime` in milliseconds since the Unix epoch.
    pub const RENEWED: &str = "renewed";
}

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "coordination.k8s.io",
    kind: "Lease",
    plural: "leases",
    singular: "lease",
    create_on_update: true,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Lease>(),
        validate,
        create: |object| drop_coordinated_election(object, &Value::Null),
        update: |new, old, _| drop_coordinated_election(new, old),
        fields: |lease, fields| {
            if let Some(renewed) = meta::time(lease, &["spec", "renewTime"]) {
                fields.insert(lease_fields::RENEWED.into(), renewed.as_millisecond().to_string());
            }
        },
        row: |object, now| {
            let holder = meta::text(object, &["spec", "holderIdentity"]);
            vec![table::name(object), holder.into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let duration = spec.field("leaseDurationSeconds");
    if duration.int().is_some_and(|n| n <= 0) {
        errors.push(duration.invalid("must be greater than 0"));
    }
    spec.field("leaseTransitions").non_negative(errors);
}

/// Drops the fields of coordinated leader election that the stored Lease does not have. That feature is off by default
/// in Kubernetes.
fn drop_coordinated_election(new: &mut Value, old: &Value) {
    for path in [["spec", "strategy"], ["spec", "preferredHolder"]] {
        if meta::at(old, &path).is_none() {
            meta::remove(new, &path);
        }
    }
}
