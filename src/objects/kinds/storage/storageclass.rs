//! StorageClass: the provisioner and parameters for dynamically provisioned volumes.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use crate::kinds::annotations::AT_MOST_ONCE;
use crate::kinds::core::pod::deprecated_node_label;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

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
    group: super::GROUP,
    kind: "StorageClass",
    plural: "storageclasses",
    singular: "storageclass",
    short_names: &["sc"],
    namespaced: false,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<StorageClass>(),
        default: |object| {
            meta::set_if_absent(object, &["reclaimPolicy"], json!("Delete"));
            meta::set_if_absent(object, &["volumeBindingMode"], json!("Immediate"));
        },
        validate,
        warnings,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    new.fields(&["metadata", "annotations"]).key(AT_MOST_ONCE).one_of(&["false", "true"], false, errors);
    validate_provisioner(&new.field("provisioner"), errors);
    validate_parameters(&new.field("parameters"), errors);
    new.field("reclaimPolicy").one_of(&["Delete", "Retain"], false, errors);
    let binding = new.field("volumeBindingMode");
    let topologies = new.field("allowedTopologies");
    binding.supported(&["Immediate", "WaitForFirstConsumer"], errors);
    // Unchanged topologies stay valid under a stricter rule.
    if old.is_none_or(|old| !meta::semantic_eq(topologies.value, &old.value["allowedTopologies"])) {
        validate_topologies(&topologies, errors);
    }
    if let Some(old) = old {
        forbid_updates(new, old, &["parameters", "provisioner", "reclaimPolicy"], errors);
        binding.immutable(&old.field("volumeBindingMode"), errors);
    }
}

/// Validates that an update keeps these top-level fields of a class.
pub(super) fn forbid_updates(new: &FieldRef<'_>, old: &FieldRef<'_>, fields: &[&str], errors: &mut FieldErrors) {
    for field in fields {
        let new = new.field(field);
        let old = old.field(field);
        if new.value != old.value && !(new.is_empty() && old.is_empty()) {
            errors.push(new.forbidden(format!("updates to {field} are forbidden.")));
        }
    }
}

/// Validates the name of a class's provisioner or driver.
pub(super) fn validate_provisioner(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if at.is_empty() {
        errors.push(at.required(""));
    } else {
        errors.extend(names::qualified_name(&at.text().to_lowercase()).into_iter().map(|message| at.invalid(message)));
    }
}

fn validate_topologies(topologies: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut terms = BTreeSet::new();
    for term in topologies.items() {
        let expressions = term.field("matchLabelExpressions");
        let mut requirements = BTreeMap::new();
        for expression in expressions.items() {
            let key = expression.field("key");
            let values = expression.field("values");
            let mut seen = BTreeSet::new();
            errors.extend(values.is_empty().then(|| values.required("")));
            errors.extend(values.items().filter(|one| !seen.insert(one.text())).map(|one| one.duplicate(one.text())));
            key.check(names::qualified_name, errors);
            errors.extend(requirements.insert(key.text(), seen).map(|_| key.duplicate(key.text())));
        }
        // Kubernetes also reports an empty term as a duplicate.
        if requirements.is_empty() || !terms.insert(requirements) {
            errors.push(expressions.duplicate(""));
        }
    }
}

fn warnings(new: &Value, _old: Option<&Value>) -> Vec<String> {
    let terms = FieldRef::root(new).field("allowedTopologies").items();
    let keys = terms.flat_map(|term| term.field("matchLabelExpressions").items()).map(|one| one.field("key"));
    keys.filter_map(|key| Some(format!("{}: {}", key.path, deprecated_node_label(key.text())?))).collect()
}

/// Validates the parameters of a class.
pub(super) fn validate_parameters(parameters: &FieldRef<'_>, errors: &mut FieldErrors) {
    if parameters.len() > MAX_PARAMETERS {
        return errors.push(parameters.too_long(MAX_PARAMETERS));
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
