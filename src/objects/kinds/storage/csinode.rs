//! CSINode: the CSI drivers that are registered on one node.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::storage::v1::CSINode;
use serde_json::Value;

use super::volume::csi_fields;
use crate::kinds::core::pod::validate_csi_driver_name;
use crate::kinds::{BuiltinKind, HeaderFields, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

const DRIVERS: &[&str] = &["spec", "drivers"];
const MAX_NODE_ID_BYTES: usize = 256;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Drivers", "integer", 0, "Drivers indicates the number of CSI drivers registered on the node"),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: super::GROUP,
    kind: "CSINode",
    plural: "csinodes",
    singular: "csinode",
    namespaced: false,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<CSINode>(),
        validate,
        fields,
        row: |object, now| vec![table::name(object), meta::list(object, DRIVERS).len().into(), table::age(object, now)],
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let drivers = new.fields(DRIVERS);
    let mut seen = BTreeSet::new();
    let stored = old.map_or(&[][..], |old| meta::list(old.value, DRIVERS));
    let stored = BTreeMap::from_iter(stored.iter().map(|driver| (meta::text(driver, &["name"]), driver)));
    for driver in drivers.items() {
        let name = driver.field("name");
        let id = driver.field("nodeID");
        validate_csi_driver_name(&name, errors);
        if id.is_empty() {
            errors.push(id.required(""));
        } else if id.text().len() > MAX_NODE_ID_BYTES {
            errors.push(id.invalid(format!("must be {MAX_NODE_ID_BYTES} characters or less")));
        }
        driver.fields(&["allocatable", "count"]).non_negative(errors);
        if !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
        let mut keys = BTreeSet::new();
        for key in driver.field("topologyKeys").items() {
            let at = FieldRef::new(driver.path.clone(), key.value);
            errors.extend(at.is_empty().then(|| at.required("")));
            errors.extend((!keys.insert(at.text())).then(|| at.duplicate(at.text())));
            at.check(names::qualified_name, errors);
        }
        if stored.get(name.text()).is_some_and(|stored| !meta::semantic_eq(driver.value, stored)) {
            errors.push(drivers.invalid_value(driver.value.clone(), "field is immutable"));
        }
    }
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    for driver in meta::list(object, DRIVERS) {
        if let Some(count) = meta::int(driver, &["allocatable", "count"]) {
            fields.insert(format!("{}{}", csi_fields::LIMIT_PREFIX, meta::text(driver, &["name"])), count.to_string());
        }
    }
}
