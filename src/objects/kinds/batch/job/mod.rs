//! Job: runs pods until a given number of them have succeeded.

mod policy;
mod spec;
mod update;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use serde_json::{Value, json};

use crate::kinds::apps::template;
use crate::kinds::{BuiltinKind, HeaderFields, KindStrategy, TableColumn, TypeErasedKindCodec, spec_changed, table};
use crate::selector::{self, LabelSelector};
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

pub(crate) use policy::{default as default_policy, number_of_indexes};
pub(crate) use spec::validate as validate_spec;

const DEFAULT_BACKOFF_LIMIT: i64 = 6;
const CONTROLLER_UID: &str = "batch.kubernetes.io/controller-uid";

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Status", "string", 0, "Status of the job."),
    table::column("Completions", "string", 0, "The number of pods which reached phase Succeeded."),
    table::column("Duration", "string", 0, "Time required to complete the job."),
    table::AGE,
    template::CONTAINERS,
    template::IMAGES,
    template::SELECTOR,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "batch",
    kind: "Job",
    plural: "jobs",
    singular: "job",
    categories: &["all"],
    status: true,
    selectable_fields: &[job_fields::SUCCESSFUL],
    columns: COLUMNS,
    orphans_by_default: true,
    strategy: KindStrategy {
        typed: TypeErasedKindCodec::of::<Job>(),
        default,
        validate,
        create: |object| {
            meta::set(object, &["status"], json!({}));
            generate_selector(object);
            default_labels(object);
        },
        generation: Some(spec_changed),
        fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    template::default_template(object, &["spec", "template"]);
    let has = |object: &Value, field| meta::at(object, &["spec", field]).is_some();
    if !has(object, "completions") && !has(object, "parallelism") {
        meta::set(object, &["spec", "completions"], json!(1));
    }
    let backoff = if has(object, "backoffLimitPerIndex") { i64::from(i32::MAX) } else { DEFAULT_BACKOFF_LIMIT };
    let replacement = if has(object, "podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
    for (field, value) in [
        ("parallelism", json!(1)),
        ("backoffLimit", json!(backoff)),
        ("completionMode", json!("NonIndexed")),
        ("suspend", json!(false)),
        ("podReplacementPolicy", json!(replacement)),
        ("manualSelector", json!(false)),
    ] {
        meta::set_if_absent(object, &["spec", field], value);
    }
    policy::default(object, &["spec", "podFailurePolicy", "rules"]);
    default_labels(object);
}

/// Defaults the labels of a Job to those of its pod template.
fn default_labels(object: &mut Value) {
    if let Some(labels) = meta::at(object, &["spec", "template", "metadata", "labels"]).cloned()
        && meta::labels(object).is_empty()
    {
        meta::set(object, &["metadata", "labels"], labels);
    }
}

/// Returns the generated labels that identify the pods of a Job.
fn generated_labels(job: &Value) -> [(&'static str, &str); 4] {
    let (name, uid) = (meta::name(job), meta::uid(job));
    [
        ("batch.kubernetes.io/job-name", name),
        (CONTROLLER_UID, uid),
        // Legacy label names, which tools still select by.
        ("job-name", name),
        ("controller-uid", uid),
    ]
}

/// Generates the Job's selector and template labels from its UID, unless `manualSelector` is set. A missing UID is left
/// for validation to report.
fn generate_selector(job: &mut Value) {
    if meta::flag(job, &["spec", "manualSelector"]) || meta::uid(job).is_empty() {
        return;
    }
    for (label, value) in generated_labels(job).map(|(label, value)| (label, value.to_owned())) {
        meta::set_if_absent(job, &["spec", "template", "metadata", "labels", label], value.into());
    }
    let uid = meta::uid(job).to_owned();
    meta::set_if_absent(job, &["spec", "selector", "matchLabels", CONTROLLER_UID], uid.into());
}

fn validate(new: &JsonFieldPathAndValue<'_>, old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    validate_spec(&spec, errors);
    validate_selector(new, errors);
    let last = spec.field("completions").int().unwrap_or(0) - 1;
    if spec.field("completionMode").text() == "Indexed" && last >= 0 {
        let name = new.fields(&["metadata", "name"]);
        let longest = format!("{}-{last}", name.text());
        if let Some(message) = names::label(&longest).into_iter().next() {
            errors.push(name.invalid(format!("will not able to create pod with invalid DNS name: {message}")));
        }
    }
    if let Some(old) = old {
        update::validate(&spec, old, errors);
    }
}

fn validate_selector(job: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let spec = job.field("spec");
    let at = spec.field("selector");
    if !at.is_set() {
        errors.push(at.required(""));
        return;
    }
    selector::validate(&at, errors);
    let Ok(selector) = LabelSelector::from_object(&at) else { return };
    template::validate_selector_matches(&selector, &spec.field("template"), errors);
    if spec.field("manualSelector").bool() {
        return;
    }
    let uid = job.fields(&["metadata", "uid"]);
    if uid.is_empty() {
        errors.push(uid.required(""));
    }
    let labels = spec.fields(&["template", "metadata", "labels"]);
    let generated = generated_labels(job.value);
    for (label, expected) in generated {
        let at = labels.key(label);
        if !at.is_set() {
            errors.push(at.required(format!("must be '{expected}'")));
        } else if at.text() != expected {
            errors.push(at.invalid(format!("must be '{expected}'")));
        }
    }
    if !selector.matches_with(|key| generated.iter().find(|(label, _)| *label == key).map(|(_, value)| *value)) {
        errors.push(at.invalid("`selector` not auto-generated"));
    }
}

/// Keys of the header fields of a Job. They are stored, so they never change.
pub mod job_fields {
    /// The number of the Job's pods that succeeded.
    pub const SUCCESSFUL: &str = "status.successful";
    /// The type of the Job's terminal condition, `Complete` or `Failed`; absent until it finishes.
    pub const FINISHED: &str = "finished";
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    let succeeded = meta::int(object, &["status", "succeeded"]).unwrap_or(0);
    fields.insert(job_fields::SUCCESSFUL.into(), succeeded.to_string());
    let true_conditions = meta::list(object, &["status", "conditions"]).iter().filter(|one| one["status"] == "True");
    if let Some(end) =
        true_conditions.map(|one| meta::text(one, &["type"])).find(|kind| matches!(*kind, "Complete" | "Failed"))
    {
        fields.insert(job_fields::FINISHED.into(), end.into());
    }
    template::add_selector_field(object, &["spec", "selector", "matchLabels"], fields);
}

/// Returns the Status cell of a Job. Terminal conditions take precedence.
fn status(object: &Value) -> &'static str {
    let is = |kind| {
        meta::list(object, &["status", "conditions"])
            .iter()
            .any(|condition| meta::text(condition, &["type"]) == kind && meta::text(condition, &["status"]) == "True")
    };
    match () {
        () if is("Complete") => "Complete",
        () if is("Failed") => "Failed",
        () if meta::is_deleting(object) => "Terminating",
        () if is("Suspended") => "Suspended",
        () if is("FailureTarget") => "FailureTarget",
        () if is("SuccessCriteriaMet") => "SuccessCriteriaMet",
        () => "Running",
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let succeeded = meta::int(object, &["status", "succeeded"]).unwrap_or(0);
    let parallelism = meta::int(object, &["spec", "parallelism"]).unwrap_or(0);
    let completions = match meta::int(object, &["spec", "completions"]) {
        Some(completions) => format!("{succeeded}/{completions}"),
        None if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        None => format!("{succeeded}/1"),
    };
    let duration = meta::time(object, &["status", "startTime"]).map_or(String::new(), |start| {
        let end = meta::time(object, &["status", "completionTime"]).unwrap_or(now);
        table::human_duration(end.duration_since(start).as_secs())
    });
    let [names, images, selector] = template::wide_cells(object);
    vec![
        table::name(object),
        status(object).into(),
        completions.into(),
        duration.into(),
        table::age(object, now),
        names,
        images,
        selector,
    ]
}
