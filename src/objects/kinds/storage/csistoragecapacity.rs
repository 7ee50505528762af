//! CSIStorageCapacity: the free capacity of one StorageClass in one topology segment, as its CSI driver reports it.

use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use serde_json::Value;

use super::volume::{csi_fields, volume_fields};
use crate::kinds::core::pod::deprecated_node_label;
use crate::kinds::validation::amount;
use crate::kinds::{BuiltinKind, HeaderFields, KindCodec, KindStrategy};
use crate::{FieldErrors, FieldRef, meta, names, quantity, selector};

/// The fields that hold a size. The first one that is set limits the size of a new volume.
const SIZES: [&str; 2] = ["maximumVolumeSize", "capacity"];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: super::GROUP,
    kind: "CSIStorageCapacity",
    plural: "csistoragecapacities",
    singular: "csistoragecapacity",
    requires_resource_version: true,
    strategy: KindStrategy {
        typed: KindCodec::of::<CSIStorageCapacity>(),
        default,
        validate,
        warnings,
        fields,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    for field in SIZES {
        if let Some(Value::String(size)) = object.get_mut(field) {
            *size = quantity::canonical(size);
        }
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let topology = new.field("nodeTopology");
    let class = new.field("storageClassName");
    selector::validate(&topology, errors);
    class.check(names::subdomain, errors);
    for size in SIZES.map(|field| new.field(field)).iter().filter(|size| size.is_set()) {
        if amount::validate_quantity(size, errors).is_some_and(|size| size.is_negative()) && size.path == "capacity" {
            errors.push(size.invalid("must be greater than or equal to 0"));
        }
    }
    let Some(old) = old else { return };
    // An empty selector selects all nodes, and an absent one selects none.
    let before = old.field("nodeTopology");
    if topology.is_set() != before.is_set() || !meta::semantic_eq(topology.value, before.value) {
        errors.push(topology.invalid("field is immutable"));
    }
    class.immutable(&old.field("storageClassName"), errors);
}

fn warnings(new: &Value, _old: Option<&Value>) -> Vec<String> {
    let topology = FieldRef::root(new).field("nodeTopology");
    let expressions = topology.field("matchExpressions").items().filter_map(|expression| {
        let key = expression.field("key");
        Some(format!("{}: {} is {}", key.path, key.text(), deprecated_node_label(key.text())?))
    });
    let labels = topology.field("matchLabels").entries();
    let labels =
        labels.filter_map(|(key, _)| Some(format!("nodeTopology.matchLabels.{key}: {}", deprecated_node_label(key)?)));
    expressions.chain(labels).collect()
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    fields.insert(volume_fields::CLASS.into(), meta::text(object, &["storageClassName"]).into());
    if let Some(size) = SIZES.iter().find_map(|field| object[*field].as_str()) {
        fields.insert(csi_fields::MAX_VOLUME_BYTES.into(), quantity::value(size).to_string());
    }
}
