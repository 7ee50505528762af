//! RuntimeClass: selects a container runtime configuration by its handler name.

use std::collections::BTreeSet;

use k8s_openapi::api::node::v1::RuntimeClass;
use serde_json::Value;

use crate::kinds::core::pod;
use crate::kinds::validation::status;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Handler",
        "string",
        0,
        "handler specifies the underlying runtime and configuration that the CRI implementation will use to handle pods of this class.",
    ),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "node.k8s.io",
    kind: "RuntimeClass",
    plural: "runtimeclasses",
    singular: "runtimeclass",
    namespaced: false,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<RuntimeClass>(),
        validate,
        warnings,
        row: |object, now| vec![table::name(object), meta::text(object, &["handler"]).into(), table::age(object, now)],
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    status::ratchet(new, old, errors, validate_class);
    if let Some(old) = old {
        new.field("handler").immutable(&old.field("handler"), errors);
    }
}

/// Upstream: `ValidateRuntimeClass`, whose errors have these paths.
fn validate_class(class: &FieldRef<'_>, errors: &mut FieldErrors) {
    class.field("handler").check(names::label, errors);
    pod::validate_overhead(&FieldRef::new("overhead", class.fields(&["overhead", "podFixed"]).value), errors);
    names::check_labels(&class.fields(&["scheduling", "nodeSelector"]), errors);
    let tolerations = class.fields(&["scheduling", "tolerations"]);
    pod::validate_tolerations(&FieldRef::new("scheduling.tolerations.tolerations", tolerations.value), errors);
    let mut seen = BTreeSet::new();
    for toleration in tolerations.items() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|field| toleration.field(field).text())) {
            errors.push(toleration.duplicate(toleration.value.clone()));
        }
    }
}

fn warnings(new: &Value, _old: Option<&Value>) -> Vec<String> {
    let selector = FieldRef::root(new).fields(&["scheduling", "nodeSelector"]);
    let messages = selector.entries().filter_map(|(key, _)| pod::deprecated_node_label(key));
    messages.map(|message| format!("scheduling.nodeSelector: {message}")).collect()
}
