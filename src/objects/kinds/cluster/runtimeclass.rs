//! RuntimeClass: selects a container runtime configuration by its handler name.

use k8s_openapi::api::node::v1::RuntimeClass;

use crate::kinds::validation::amount;
use crate::kinds::{BuiltinKind, KindStrategy, TableColumn, TypeErasedKindCodec, table};
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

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
        typed: TypeErasedKindCodec::of::<RuntimeClass>(),
        default: |object| amount::canonicalize(object, &["overhead", "podFixed"]),
        validate,
        row: |object, now| vec![table::name(object), meta::text(object, &["handler"]).into(), table::age(object, now)],
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &JsonFieldPathAndValue<'_>, old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let handler = new.field("handler");
    if handler.is_empty() {
        errors.push(handler.required(""));
    } else {
        errors.extend(names::label(handler.text()).into_iter().map(|message| handler.invalid(message)));
    }
    for (_, at) in new.fields(&["overhead", "podFixed"]).entries() {
        if amount::validate_quantity(&at, errors).is_some_and(|amount| amount.is_negative()) {
            errors.push(at.invalid("must be greater than or equal to 0"));
        }
    }
    names::check_labels(&new.fields(&["scheduling", "nodeSelector"]), errors);
    if let Some(old) = old {
        handler.immutable(&old.field("handler"), errors);
    }
}
