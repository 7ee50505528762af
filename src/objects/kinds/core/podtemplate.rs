//! PodTemplate: a standalone pod template, which no built-in controller uses.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodTemplate;
use serde_json::Value;

use crate::kinds::apps::template;
use crate::kinds::core::pod;
use crate::kinds::validation::status::ratchet;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::meta;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Containers", "string", 0, "Names of each container in the template."),
    table::column("Images", "string", 0, "Images referenced by each container in the template."),
    table::column("Pod Labels", "string", 0, "The labels for the pod template."),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "PodTemplate",
    plural: "podtemplates",
    singular: "podtemplate",
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<PodTemplate>(),
        default: |object| template::default_template(object, &["template"]),
        validate: |new, old, errors| {
            ratchet(new, old, errors, |object, errors| pod::validate_template(&object.field("template"), errors));
        },
        warnings: |new, old| template::template_warnings(new, old, &["template"]),
        generation: Some(|new, old| {
            !meta::semantic_eq(new.get("template").unwrap_or(&Value::Null), old.get("template").unwrap_or(&Value::Null))
        }),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn row(object: &Value, _now: Timestamp) -> Vec<Value> {
    let (names, images) = table::containers(object.pointer("/template/spec").unwrap_or(&Value::Null));
    let labels = table::pairs(object, &["template", "metadata", "labels"]);
    vec![table::name(object), names, images, labels]
}
