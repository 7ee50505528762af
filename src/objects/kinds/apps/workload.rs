//! Annotations that enable hactl's workload extensions (docs/reference/workloads.md).

use serde_json::Value;

use crate::kinds::HeaderFields;
use crate::kinds::annotations::{DESCHEDULE, STATELESS};
use crate::{FieldErrors, FieldRef, meta, names};

/// Workload annotation such as `deployment/db,job/migrate`. The first pods are created only once the listed workloads
/// are ready or complete.
pub const START_AFTER: &str = "hactl.io/start-after";
/// Workload annotation. If `"true"`, a change to the data of a referenced ConfigMap or Secret triggers a new rollout.
pub const RESTART_ON_CHANGE: &str = "hactl.io/restart-on-change";
/// Deployment annotation. If `"true"`, a failed rollout is rolled back automatically.
pub const AUTO_ROLLBACK: &str = "hactl.io/auto-rollback";
/// Private workload annotation: the last observed digest of each referenced ConfigMap and Secret.
pub const OBSERVED_DIGESTS: &str = "hactl.io/seen";
/// Private pod template annotation: identifies the change that triggered the last restart.
pub const RESTARTED_FOR: &str = "hactl.io/restarted-for";

/// Parses one entry of the [`START_AFTER`] annotation into API group, resource and name.
pub fn parse_start_dependency(text: &str) -> Option<(&'static str, String, &str)> {
    let (kind, name) = text.trim().split_once('/').filter(|(_, name)| names::subdomain(name).is_empty())?;
    match kind {
        "deployment" | "statefulset" | "daemonset" => Some(("apps", format!("{kind}s"), name)),
        "job" => Some(("batch", "jobs".into(), name)),
        _ => None,
    }
}

pub(crate) fn validate(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let all = object.fields(&["metadata", "annotations"]);
    for name in [RESTART_ON_CHANGE, AUTO_ROLLBACK, STATELESS] {
        all.key(name).one_of(&["false", "true"], false, errors);
    }
    let of_pods = object.fields(&["spec", "template", "metadata", "annotations"]);
    of_pods.key(DESCHEDULE).one_of(&["false", "true"], false, errors);
    let after = all.key(START_AFTER);
    if after.text().split_terminator(',').any(|one| parse_start_dependency(one).is_none()) {
        errors.push(
            after.invalid("must be deployment/NAME, statefulset/NAME, daemonset/NAME or job/NAME, separated by commas"),
        );
    }
}

/// Copies the workload annotations into header fields of the same names.
pub(crate) fn fields(object: &Value, fields: &mut HeaderFields) {
    let all = [START_AFTER, RESTART_ON_CHANGE, AUTO_ROLLBACK].map(|name| (name, meta::annotation(object, name)));
    fields.extend(
        all.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.into(), value.into())),
    );
}
