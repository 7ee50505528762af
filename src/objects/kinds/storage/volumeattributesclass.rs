//! VolumeAttributesClass: mutable parameters of volumes, which a CSI driver's provisioner and resizer apply.

use k8s_openapi::api::storage::v1::VolumeAttributesClass;

use super::storageclass::{forbid_updates, validate_parameters, validate_provisioner};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("DriverName", "string", 0, "Name of the CSI driver This field is immutable."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: super::GROUP,
    kind: "VolumeAttributesClass",
    plural: "volumeattributesclasses",
    singular: "volumeattributesclass",
    short_names: &["vac"],
    namespaced: false,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<VolumeAttributesClass>(),
        validate,
        row: |object, now| {
            vec![table::name(object), meta::text(object, &["driverName"]).into(), table::age(object, now)]
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    validate_provisioner(&new.field("driverName"), errors);
    let parameters = new.field("parameters");
    validate_parameters(&parameters, errors);
    if parameters.is_empty() {
        errors.push(parameters.required("must contain at least one key/value pair"));
    }
    if let Some(old) = old {
        forbid_updates(new, old, &["driverName", "parameters"], errors);
    }
}
