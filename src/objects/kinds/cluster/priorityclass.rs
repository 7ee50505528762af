//! PriorityClass: a named pod priority for scheduling and preemption.

use jiff::Timestamp;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use serde_json::{Value, json};

use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta};

const SYSTEM_PREFIX: &str = "system-";
/// Names and values of the built-in system PriorityClasses.
pub const SYSTEM: &[(&str, i64)] =
    &[("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];
const MAX_USER_PRIORITY: i64 = 1_000_000_000;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Value", "integer", 0, "value represents the integer value of this priority class."),
    table::column(
        "Global-Default",
        "boolean",
        0,
        "globalDefault specifies whether this PriorityClass should be considered as the default priority for pods that do not have any priority class.",
    ),
    table::AGE,
    table::column(
        "PreemptionPolicy",
        "string",
        0,
        "preemptionPolicy is the Policy for preempting pods with lower priority.",
    ),
];

/// Keys of the header fields of a PriorityClass. They are stored, so they never change.
pub mod priority_class_fields {
    /// `true` if the class is the default for pods that name none, otherwise `false`.
    pub const GLOBAL_DEFAULT: &str = "global-default";
}

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "scheduling.k8s.io",
    kind: "PriorityClass",
    plural: "priorityclasses",
    singular: "priorityclass",
    short_names: &["pc"],
    namespaced: false,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<PriorityClass>(),
        default: |object| {
            meta::set_if_absent(object, &["value"], json!(0));
            meta::set_if_absent(object, &["preemptionPolicy"], json!("PreemptLowerPriority"));
        },
        validate,
        // The value and preemption policy are immutable, so the generation never changes.
        generation: Some(|_, _| false),
        fields: |class, fields| {
            fields.insert(
                priority_class_fields::GLOBAL_DEFAULT.into(),
                meta::flag(class, &["globalDefault"]).to_string(),
            );
        },
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let name = new.fields(&["metadata", "name"]);
    let value = new.field("value");
    let policy = new.field("preemptionPolicy");
    if let Some(old) = old {
        if value.int().unwrap_or(0) != old.field("value").int().unwrap_or(0) {
            errors.push(value.forbidden("may not be changed in an update."));
        }
        policy.immutable(&old.field("preemptionPolicy"), errors);
    }
    if name.text().starts_with(SYSTEM_PREFIX) {
        if let Some(message) =
            system_class_violation(name.text(), value.int().unwrap_or(0), new.field("globalDefault").bool())
        {
            errors.push(name.forbidden(format!(
                "priority class names with '{SYSTEM_PREFIX}' prefix are reserved for system use only. error: {message}"
            )));
        }
    } else if old.is_none() && value.int().is_some_and(|n| n > MAX_USER_PRIORITY) {
        errors
            .push(value.forbidden(format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}")));
    }
    if old.is_none() {
        policy.one_of(&["PreemptLowerPriority", "Never"], true, errors);
    }
}

/// Returns the validation message for a `system-` PriorityClass that is not a built-in one with the expected value, or
/// that is the global default.
fn system_class_violation(name: &str, value: i64, default: bool) -> Option<String> {
    match SYSTEM.iter().find(|(known, _)| *known == name) {
        None => Some(format!("{name} is not a known system priority class")),
        Some((_, known)) if *known != value => Some(format!("value of {name} PriorityClass must be {known}")),
        Some(_) if default => Some(format!("globalDefault of {name} PriorityClass must be false")),
        Some(_) => None,
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        table::name(object),
        table::count(object, &["value"]),
        meta::flag(object, &["globalDefault"]).into(),
        table::age(object, now),
        meta::text(object, &["preemptionPolicy"]).into(),
    ]
}
