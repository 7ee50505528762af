//! Defaulting, validation and Table cells shared by the kinds that have replicas, a selector and a pod template.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::kinds::core::pod;
use crate::kinds::{HeaderFields, table};
use crate::selector::{self, LabelSelector};
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

pub(crate) fn default(object: &mut Value) {
    meta::set_if_absent(object, &["spec", "replicas"], json!(1));
    default_template(object, &["spec", "template"]);
}

/// Applies defaults to the pod spec of the template at `path`.
pub(crate) fn default_template(object: &mut Value, path: &[&str]) {
    let template = path.iter().try_fold(object, |value, name| value.get_mut(*name));
    if let Some(spec) = template.and_then(|template| template.get_mut("spec")) {
        pod::default_spec(spec);
    }
}

/// Validates the replicas, selector and pod template of a replicated workload. `kind` is used in error messages.
pub(crate) fn validate(
    new: &JsonFieldPathAndValue<'_>,
    old: Option<&JsonFieldPathAndValue<'_>>,
    kind: &str,
    errors: &mut FieldErrors,
) {
    let spec = new.field("spec");
    spec.field("replicas").non_negative(errors);
    spec.field("minReadySeconds").non_negative(errors);
    validate_selector(&spec, kind, errors);
    validate_long_running(&spec.field("template"), kind, errors);
    if let Some(old) = old {
        spec.field("selector").immutable(&old.fields(&["spec", "selector"]), errors);
    }
}

/// Validates that a workload's selector is not empty and matches its pod template.
pub(crate) fn validate_selector(spec: &JsonFieldPathAndValue<'_>, kind: &str, errors: &mut FieldErrors) {
    let at = spec.field("selector");
    if !at.is_set() {
        errors.push(at.required(""));
        return;
    }
    selector::validate(&at, errors);
    if at.field("matchLabels").len() + at.field("matchExpressions").len() == 0 {
        errors.push(at.invalid(format!("empty selector is invalid for {}", kind.to_lowercase())));
    } else if let Ok(selector) = LabelSelector::from_object(&at) {
        validate_selector_matches(&selector, &spec.field("template"), errors);
    }
}

/// Validates that the selector matches the labels of the pod template.
pub(crate) fn validate_selector_matches(
    selector: &LabelSelector,
    template: &JsonFieldPathAndValue<'_>,
    errors: &mut FieldErrors,
) {
    let labels = template.fields(&["metadata", "labels"]);
    if !selector.matches(&meta::strings(labels.value, &[])) {
        errors.push(labels.invalid("`selector` does not match template `labels`"));
    }
}

/// Validates the template of long-running pods: `restartPolicy` must be `Always`, and there must be no deadline.
pub(crate) fn validate_long_running(template: &JsonFieldPathAndValue<'_>, kind: &str, errors: &mut FieldErrors) {
    validate_template(template, errors);
    let restart = template.fields(&["spec", "restartPolicy"]);
    if !restart.is_empty() && restart.text() != "Always" {
        errors.push(restart.unsupported(&["Always"]));
    }
    let deadline = template.fields(&["spec", "activeDeadlineSeconds"]);
    if deadline.is_set() {
        errors.push(deadline.forbidden(format!("activeDeadlineSeconds in {kind} is not Supported")));
    }
}

/// Validates the labels, annotations and pod spec of a pod template.
pub(crate) fn validate_template(template: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if template.is_empty() {
        errors.push(template.required(""));
        return;
    }
    names::check_labels(&template.fields(&["metadata", "labels"]), errors);
    names::check_annotations(&template.fields(&["metadata", "annotations"]), errors);
    pod::validate_spec(&template.field("spec"), errors);
    pod::forbid_ephemeral(&template.field("spec"), "ephemeral containers not allowed in pod template", errors);
}

/// Keys of the header fields of an object that selects pods. They are stored, so they never change.
pub mod workload_fields {
    /// The number of a workload's replicas according to its status.
    pub const REPLICAS: &str = "status.replicas";
    /// The first `name=value` label that the selector requires, or `""`. The `state` crate indexes this field.
    pub const SELECTOR: &str = "selector";
}

pub(crate) fn fields(object: &Value, fields: &mut HeaderFields) {
    add_replicas_field(object, fields);
    add_selector_field(object, &["spec", "selector", "matchLabels"], fields);
}

/// Adds the selectable header field `status.replicas`.
pub(crate) fn add_replicas_field(object: &Value, fields: &mut HeaderFields) {
    let replicas = meta::int(object, &["status", "replicas"]).unwrap_or(0);
    fields.insert(workload_fields::REPLICAS.into(), replicas.to_string());
}

/// Adds the header field `selector`: the first `name=value` label that the selector at `path` requires, or `""`. Its
/// index finds the objects that may select a given pod.
pub(crate) fn add_selector_field(object: &Value, path: &[&str], fields: &mut HeaderFields) {
    let pair = meta::strings(object, path).into_iter().next().map(|(name, value)| format!("{name}={value}"));
    fields.insert(workload_fields::SELECTOR.into(), pair.unwrap_or_default());
}

/// Returns the `-o wide` Table cells of a workload: containers, images and selector.
pub(crate) fn wide_cells(object: &Value) -> [Value; 3] {
    let [names, images] = image_cells(object);
    [names, images, table::selector(object, &["spec", "selector"])]
}

/// Returns the Table cells with the container names and images of a workload's pod template.
pub(crate) fn image_cells(object: &Value) -> [Value; 2] {
    let (names, images) = table::containers(object.pointer("/spec/template/spec").unwrap_or(&Value::Null));
    [names, images]
}

pub(crate) const CONTAINERS: crate::kinds::TableColumn =
    table::column("Containers", "string", 1, "Names of each container in the template.");
pub(crate) const IMAGES: crate::kinds::TableColumn =
    table::column("Images", "string", 1, "Images referenced by each container in the template.");
pub(crate) const SELECTOR: crate::kinds::TableColumn = table::column(
    "Selector",
    "string",
    1,
    "Label selector for pods. Existing pods selected by this will be the ones affected.",
);

/// Returns the Table row of a ReplicaSet or ReplicationController: name, desired, current, ready, age and the `wide`
/// cells.
pub(crate) fn replica_row(object: &Value, now: Timestamp, wide: [Value; 3]) -> Vec<Value> {
    let mut row = vec![
        table::name(object),
        table::count(object, &["spec", "replicas"]),
        table::count(object, &["status", "replicas"]),
        table::count(object, &["status", "readyReplicas"]),
        table::age(object, now),
    ];
    row.extend(wide);
    row
}
