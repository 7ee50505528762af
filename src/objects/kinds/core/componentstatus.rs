//! ComponentStatus: the health of a control plane component. It is computed for each request and never stored.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ComponentStatus;
use serde_json::Value;

use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::meta;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Status", "string", 0, "Status of the component conditions"),
    table::column("Message", "string", 0, "Message of the component conditions"),
    table::column("Error", "string", 0, "Error of the component conditions"),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "ComponentStatus",
    plural: "componentstatuses",
    singular: "componentstatus",
    short_names: &["cs"],
    namespaced: false,
    deprecated: "v1.19+",
    columns: COLUMNS,
    strategy: KindStrategy { typed: KindCodec::of::<ComponentStatus>(), row, ..KindStrategy::DEFAULT },
    ..BuiltinKind::BASE
};

fn row(object: &Value, _now: Timestamp) -> Vec<Value> {
    let conditions = meta::list(object, &["conditions"]);
    let healthy = conditions.iter().find(|condition| meta::text(condition, &["type"]) == "Healthy");
    let text = |field: &str| healthy.map_or("", |condition| meta::text(condition, &[field]));
    let status = match (healthy, text("status")) {
        (None, _) => "Unknown",
        (_, "True") => "Healthy",
        _ => "Unhealthy",
    };
    vec![table::name(object), status.into(), text("message").into(), text("error").into()]
}
