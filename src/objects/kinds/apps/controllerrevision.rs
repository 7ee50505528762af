//! ControllerRevision: a snapshot of a DaemonSet's or StatefulSet's template, used for rollbacks.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use serde_json::Value;

use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Controller", "string", 0, "Controller of the object"),
    table::column("Revision", "string", 0, "Revision indicates the revision of the state represented by Data."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "ControllerRevision",
    plural: "controllerrevisions",
    singular: "controllerrevision",
    columns: COLUMNS,
    strategy: KindStrategy { typed: KindCodec::of::<ControllerRevision>(), validate, row, ..KindStrategy::DEFAULT },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let data = new.field("data");
    match data.value {
        _ if old.is_some() => {}
        Value::Null => errors.push(data.required("data is mandatory")),
        Value::Object(_) => {}
        _ => errors.push(data.required("data must be a valid JSON object")),
    }
    new.field("revision").non_negative(errors);
    if let Some(old) = old
        && old.field("data").value != data.value
    {
        errors.push(data.invalid("field is immutable"));
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let controller = meta::controller(object).map_or("<none>".to_owned(), |owner| {
        let group = owner.api_version.split_once('/').map_or(String::new(), |(group, _)| format!(".{group}"));
        format!("{}{group}/{}", owner.kind.to_lowercase(), owner.name)
    });
    let revision = table::count(object, &["revision"]);
    vec![table::name(object), controller.into(), revision, table::age(object, now)]
}
