//! Defaulting, validation and Table cells shared by the kinds that have replicas, a selector and a pod template.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::kinds::core::pod;
use crate::kinds::validation::status::report_new;
use crate::kinds::{HeaderFields, UpdateTargetSubresource, table};
use crate::selector::{self, LabelSelector};
use crate::{FieldErrors, FieldRef, meta};

pub(crate) fn default(object: &mut Value) {
    meta::set_if_absent(object, &["spec", "replicas"], json!(1));
    default_template(object, &["spec", "template"]);
}

/// Applies defaults to the pod spec of the template at `path`.
pub(crate) fn default_template(object: &mut Value, path: &[&str]) {
    meta::set_if_absent(object, path, json!({}));
    if let Some(template) = path.iter().try_fold(object, |value, name| value.get_mut(*name)) {
        pod::default_template(template);
    }
}

/// Validates the replicas, selector and pod template of a Deployment or ReplicaSet. `kind` is used in error messages.
pub(crate) fn validate(spec: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) {
    spec.field("replicas").non_negative(errors);
    spec.field("minReadySeconds").non_negative(errors);
    let at = spec.field("selector");
    errors.extend((!at.is_set()).then(|| at.required("")));
    if validate_selector(spec, kind, errors) {
        validate_long_running(&spec.field("template"), "ReplicaSet", errors);
    } else {
        errors.push(at.invalid("invalid label selector"));
    }
}

/// Validates that a workload's selector is not empty and matches its pod template. Returns whether it is well formed.
pub(crate) fn validate_selector(spec: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) -> bool {
    let at = spec.field("selector");
    selector::validate(&at, errors);
    if at.is_set() && at.field("matchLabels").len() + at.field("matchExpressions").len() == 0 {
        errors.push(at.invalid(format!("empty selector is invalid for {}", kind.to_lowercase())));
    }
    let Ok(selector) = LabelSelector::from_object(&at) else { return false };
    validate_selector_matches(&selector, &spec.field("template"), errors);
    true
}

/// Validates that an update keeps a workload's selector.
pub(crate) fn validate_selector_unchanged(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    if let Some(old) = old {
        new.fields(&["spec", "selector"]).immutable(&old.fields(&["spec", "selector"]), errors);
    }
}

/// Validates that the selector matches the labels of the pod template.
pub(crate) fn validate_selector_matches(selector: &LabelSelector, template: &FieldRef<'_>, errors: &mut FieldErrors) {
    let labels = template.fields(&["metadata", "labels"]);
    if !selector.matches(&meta::strings(labels.value, &[])) {
        errors.push(labels.invalid("`selector` does not match template `labels`"));
    }
}

/// Validates the template of long-running pods: `restartPolicy` must be `Always`, and there must be no deadline.
pub(crate) fn validate_long_running(template: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) {
    pod::validate_template(template, errors);
    template.fields(&["spec", "restartPolicy"]).supported(&["Always"], errors);
    let deadline = template.fields(&["spec", "activeDeadlineSeconds"]);
    if deadline.is_set() {
        errors.push(deadline.forbidden(format!("activeDeadlineSeconds in {kind} is not Supported")));
    }
}

/// Validates a write to the `/status` of a workload with replicas or of a DaemonSet. `parts` are the counts that may
/// not exceed `status.replicas`. Upstream: `ValidateDeploymentStatusUpdate` and its siblings.
pub(crate) fn validate_status_update(
    new: &FieldRef<'_>,
    old: &FieldRef<'_>,
    target: UpdateTargetSubresource,
    parts: &[&str],
    errors: &mut FieldErrors,
) {
    if target != UpdateTargetSubresource::Status {
        return;
    }
    report_new(&new.field("status"), &old.field("status"), errors, |status, errors| {
        validate_counts(status, parts, errors)
    });
    let [collisions, before] = [new, old].map(|object| object.fields(&["status", "collisionCount"]));
    if collisions.int() < before.int() {
        errors.push(collisions.invalid_value(collisions.int().unwrap_or(0), "cannot be decremented"));
    }
}

fn validate_counts(status: &FieldRef<'_>, parts: &[&str], errors: &mut FieldErrors) {
    // Every number directly in a status is a count or a generation.
    status.entries().for_each(|(name, _)| status.field(name).non_negative(errors));
    let bounds = parts.iter().map(|part| (*part, "replicas", "status.replicas"));
    for (part, whole, shown) in bounds.chain([("availableReplicas", "readyReplicas", "readyReplicas")]) {
        let [count, limit] = [part, whole].map(|name| status.field(name).int().unwrap_or(0));
        if count > limit {
            errors.push(status.field(part).invalid_value(count, format!("cannot be greater than {shown}")));
        }
    }
}

/// Returns the warnings about the pod template at `path`, if the object is new or its generation has changed.
pub(crate) fn template_warnings(new: &Value, old: Option<&Value>, path: &[&str]) -> Vec<String> {
    if old.is_some_and(|old| meta::generation(old) == meta::generation(new)) {
        return Vec::new();
    }
    pod::template_warnings(&FieldRef::root(new).fields(path))
}

/// Returns the warning about a new workload whose name is no DNS label.
pub(crate) fn name_warning(new: &Value, old: Option<&Value>) -> Option<String> {
    pod::name_warning(new, "Pod names and hostnames").filter(|_| old.is_none())
}

/// Returns the warnings about a workload's name and `spec.template`.
pub(crate) fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    name_warning(new, old).into_iter().chain(template_warnings(new, old, &["spec", "template"])).collect()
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
