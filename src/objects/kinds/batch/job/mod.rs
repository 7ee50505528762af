//! Job: runs pods until a given number of them have succeeded.

mod policy;
mod spec;
mod status;
mod update;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use serde_json::{Value, json};

use crate::kinds::apps::template;
use crate::kinds::validation::status::ratchet;
use crate::kinds::{
    BuiltinKind, HeaderFields, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, spec_changed, table,
};
use crate::selector::{self, LabelSelector};
use crate::{FieldErrors, FieldRef, meta, names};

pub(crate) use policy::default as default_policy;
pub(crate) use spec::validate as validate_spec;

const DEFAULT_BACKOFF_LIMIT: i64 = 6;
const JOB_NAME: &str = "batch.kubernetes.io/job-name";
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
        typed: KindCodec::of::<Job>(),
        default,
        validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::validate(new, old, errors);
            }
        },
        warnings: |new, old| warnings(new, old, &["spec"]),
        create: |object| {
            meta::set(object, &["status"], json!({}));
            let has_own_labels = !meta::strings(object, &["spec", "template", "metadata", "labels"]).is_empty();
            generate_selector(object);
            // If there are only generated labels, Kubernetes copies them after validation.
            if has_own_labels || names::label_value(meta::name(object)).is_empty() {
                default_labels(object);
            }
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
    // A new Job without a selector gets its labels together with the generated ones.
    if has(object, "selector") {
        default_labels(object);
    }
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
    let name = meta::name(job);
    let uid = meta::uid(job);
    [
        (JOB_NAME, name),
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

/// Returns the warnings about a Job or CronJob whose Job spec is at `path`. Upstream: `WarningsForJobSpec`.
pub(crate) fn warnings(new: &Value, old: Option<&Value>, path: &[&str]) -> Vec<String> {
    let mut all = Vec::from_iter(template::name_warning(new, old));
    let job = FieldRef::root(new).fields(path);
    let exceeds = |field: &str, limit: i64| job.field(field).int().is_some_and(|number| number > limit);
    if old.is_none_or(|old| meta::generation(old) != meta::generation(new))
        && job.field("completionMode").text() == "Indexed"
        && exceeds("completions", spec::MAX_INDEXED)
        && exceeds("parallelism", spec::MAX_INDEXED_FOR_HIGH_COMPLETIONS)
    {
        all.push(format!(
            "{}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, \
             Kubernetes might not be able to track completedIndexes when a big number of indexes fail",
            job.path
        ));
    }
    all.extend(template::template_warnings(new, old, &[path, &["template"]].concat()));
    all
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    // A Job that has lacked the prefixed labels need not have them.
    let had =
        |old: &FieldRef<'_>, label: &str| old.fields(&["spec", "template", "metadata", "labels"]).key(label).is_set();
    let needs_prefixed_labels = old.is_none_or(|old| had(old, CONTROLLER_UID) && had(old, JOB_NAME));
    ratchet(new, old, errors, |job, errors| validate_content(job, needs_prefixed_labels, errors));
    if let Some(old) = old {
        update::validate(&new.field("spec"), old, errors);
    }
}

fn validate_content(job: &FieldRef<'_>, needs_prefixed_labels: bool, errors: &mut FieldErrors) {
    let spec = job.field("spec");
    validate_spec(&spec, errors);
    validate_selector(job, needs_prefixed_labels, errors);
    let last = spec.field("completions").int().unwrap_or(0) - 1;
    if spec.field("completionMode").text() == "Indexed" && last >= 0 {
        let name = job.fields(&["metadata", "name"]);
        let longest = format!("{}-{last}", name.text());
        if !names::label(&longest).is_empty() {
            errors.push(name.invalid(format!("will not able to create pod with invalid DNS label: {longest}")));
        }
    }
}

fn validate_selector(job: &FieldRef<'_>, needs_prefixed_labels: bool, errors: &mut FieldErrors) {
    let spec = job.field("spec");
    let at = spec.field("selector");
    errors.extend((!at.is_set()).then(|| at.required("")));
    selector::validate(&at, errors);
    let selector = LabelSelector::from_object(&at).ok();
    if let Some(selector) = &selector {
        template::validate_selector_matches(selector, &spec.field("template"), errors);
    }
    if spec.field("manualSelector").bool() || !at.is_set() {
        return;
    }
    let uid = job.fields(&["metadata", "uid"]);
    if uid.is_empty() {
        errors.push(uid.required(""));
    }
    let labels = spec.fields(&["template", "metadata", "labels"]);
    let generated = generated_labels(job.value);
    for (label, expected) in generated.into_iter().filter(|(label, _)| needs_prefixed_labels || !label.contains('/')) {
        let at = labels.key(label);
        if !at.is_set() {
            errors.push(at.required(format!("must be '{expected}'")));
        } else if at.text() != expected {
            errors.push(at.invalid(format!("must be '{expected}'")));
        }
    }
    let value_of = |key: &str| generated.iter().find(|(label, _)| *label == key).map(|(_, value)| *value);
    if selector.is_some_and(|selector| !selector.matches_with(value_of)) {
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
fn status_cell(object: &Value) -> &'static str {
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
        status_cell(object).into(),
        completions.into(),
        duration.into(),
        table::age(object, now),
        names,
        images,
        selector,
    ]
}
