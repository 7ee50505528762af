//! PodDisruptionBudget: limits how many of the selected pods may be evicted at the same time.

use jiff::Timestamp;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

use crate::kinds::apps::template;
use crate::kinds::validation::{amount, conditions, status};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta, names, selector};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Min Available", "string", 0, "The minimum number of pods that must be available."),
    table::column("Max Unavailable", "string", 0, "The maximum number of pods that may be unavailable."),
    table::column("Allowed Disruptions", "integer", 0, "Calculated number of pods that may be disrupted at this time."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "policy",
    kind: "PodDisruptionBudget",
    plural: "poddisruptionbudgets",
    singular: "poddisruptionbudget",
    short_names: &["pdb"],
    status: true,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<PodDisruptionBudget>(),
        validate_name: names::path_segment,
        validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::report_new(new, old, errors, validate_status);
            }
        },
        create: |object| {
            let none = json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0});
            meta::set(object, &["status"], none);
        },
        generation: Some(spec_changed),
        fields: |object, fields| template::add_selector_field(object, &["spec", "selector", "matchLabels"], fields),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let amounts = [spec.field("minAvailable"), spec.field("maxUnavailable")];
    if amounts.iter().all(FieldRef::is_set) {
        errors.push(spec.invalid("minAvailable and maxUnavailable cannot be both set"));
    }
    for at in amounts {
        amount::validate_int_or_percent(&at, errors);
        amount::validate_at_most_100_percent(&at, errors);
    }
    selector::validate(&spec.field("selector"), errors);
    let policy = spec.field("unhealthyPodEvictionPolicy");
    if policy.is_set() {
        policy.supported(&["AlwaysAllow", "IfHealthyBudget"], errors);
    }
}

fn validate_status(budget: &FieldRef<'_>, errors: &mut FieldErrors) {
    let status = budget.field("status");
    conditions::validate(&status.field("conditions"), errors);
    for count in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        status.field(count).non_negative(errors);
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let amount = |field| match meta::at(object, &["spec", field]) {
        None => Value::from("N/A"),
        Some(Value::String(percent)) => percent.as_str().into(),
        Some(number) => number.to_string().into(),
    };
    vec![
        table::name(object),
        amount("minAvailable"),
        amount("maxUnavailable"),
        table::count(object, &["status", "disruptionsAllowed"]),
        table::age(object, now),
    ]
}
