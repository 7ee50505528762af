//! StorageClass: the provisioner and parameters for dynamically provisioned volumes.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use crate::kinds::{BuiltinKind, KindStrategy, TableColumn, TypeErasedKindCodec, table};
use crate::{FieldErrorType, FieldErrors, JsonFieldPathAndValue, meta, names};

const MAX_PARAMETERS: usize = 512;
/// Maximum total size of a StorageClass's parameters, in bytes.
const MAX_PARAMETERS_BYTES: usize = 256 * 1024;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Provisioner", "string", 0, "provisioner indicates the type of the provisioner."),
    table::column(
        "ReclaimPolicy",
        "string",
        0,
        "reclaimPolicy controls the reclaimPolicy for dynamically provisioned PersistentVolumes of this storage class.",
    ),
    table::column(
        "VolumeBindingMode",
        "string",
        0,
        "volumeBindingMode indicates how PersistentVolumeClaims should be provisioned and bound.",
    ),
    table::column(
        "AllowVolumeExpansion",
        "string",
        0,
        "allowVolumeExpansion shows whether the storage class allow volume expand.",
    ),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "storage.k8s.io",
    kind: "StorageClass",
    plural: "storageclasses",
    singular: "storageclass",
    short_names: &["sc"],
    namespaced: false,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: TypeErasedKindCodec::of::<StorageClass>(),
        default: |object| {
            meta::set_if_absent(object, &["reclaimPolicy"], json!("Delete"));
            meta::set_if_absent(object, &["volumeBindingMode"], json!("Immediate"));
        },
        validate,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &JsonFieldPathAndValue<'_>, old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let provisioner = new.field("provisioner");
    if provisioner.is_empty() {
        errors.push(provisioner.required(""));
    } else {
        let lower = provisioner.text().to_ascii_lowercase();
        errors.extend(names::qualified_name(&lower).into_iter().map(|message| provisioner.invalid(message)));
    }
    validate_parameters(&new.field("parameters"), errors);
    let (reclaim, binding) = (new.field("reclaimPolicy"), new.field("volumeBindingMode"));
    reclaim.one_of(&["Delete", "Retain"], true, errors);
    binding.one_of(&["Immediate", "WaitForFirstConsumer"], true, errors);
    let Some(old) = old else { return };
    for field in ["parameters", "provisioner", "reclaimPolicy"] {
        let (new, old) = (new.field(field), old.field(field));
        if new.value != old.value && !(new.is_empty() && old.is_empty()) {
            errors.push(new.forbidden(format!("updates to {field} are forbidden.")));
        }
    }
    binding.immutable(&old.field("volumeBindingMode"), errors);
}

fn validate_parameters(parameters: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if parameters.len() > MAX_PARAMETERS {
        errors
            .push(parameters.error(FieldErrorType::TooLong, format!("may not be more than {MAX_PARAMETERS} entries")));
    }
    let mut bytes = 0;
    for (key, value) in parameters.entries() {
        if key.is_empty() {
            errors.push(parameters.invalid_value("", "field can not be empty."));
        }
        bytes += key.len() + value.text().len();
    }
    if bytes > MAX_PARAMETERS_BYTES {
        errors.push(parameters.too_long(MAX_PARAMETERS_BYTES));
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        table::name_of_class(object),
        meta::text(object, &["provisioner"]).into(),
        table::text_or(object, &["reclaimPolicy"], "Delete"),
        table::text_or(object, &["volumeBindingMode"], "Immediate"),
        meta::flag(object, &["allowVolumeExpansion"]).into(),
        table::age(object, now),
    ]
}
