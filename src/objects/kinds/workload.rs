//! The annotations by which a workload asks to be looked after (docs/workloads.md).

use serde_json::Value;

use super::Fields;
use crate::{At, Errors, meta, names};

/// `deployment/db,job/migrate`: its first pods are made when those are ready, or complete.
pub const START_AFTER: &str = "hactl.io/start-after";
/// `"true"`: it is rolled out anew when the data of a ConfigMap or Secret that it names changes.
pub const RESTART_ON_CHANGE: &str = "hactl.io/restart-on-change";
/// `"true"` on a Deployment: a rollout that fails is undone.
pub const AUTO_ROLLBACK: &str = "hactl.io/auto-rollback";
/// hactl's own, on the workload: a digest of each ConfigMap and Secret as it was seen last.
pub const SEEN: &str = "hactl.io/seen";
/// And on its template: what the last restart was for.
pub const RESTARTED_FOR: &str = "hactl.io/restarted-for";

/// Group, resource and name of one entry of [`START_AFTER`].
pub fn predecessor(text: &str) -> Option<(&'static str, String, &str)> {
    let (kind, name) = text.trim().split_once('/').filter(|(_, name)| names::subdomain(name).is_empty())?;
    match kind {
        "deployment" | "statefulset" | "daemonset" => Some(("apps", format!("{kind}s"), name)),
        "job" => Some(("batch", "jobs".into(), name)),
        _ => None,
    }
}

pub(super) fn validate(object: &At<'_>, errors: &mut Errors) {
    let all = object.fields(&["metadata", "annotations"]);
    for name in [RESTART_ON_CHANGE, AUTO_ROLLBACK] {
        all.key(name).one_of(&["false", "true"], false, errors);
    }
    let of_pods = object.fields(&["spec", "template", "metadata", "annotations"]);
    of_pods.key(super::annotations::DESCHEDULE).one_of(&["false", "true"], false, errors);
    let after = all.key(START_AFTER);
    if after.text().split_terminator(',').any(|one| predecessor(one).is_none()) {
        errors.push(
            after.invalid(
                "must be deployment/NAME, statefulset/NAME, daemonset/NAME or job/NAME, several between commas",
            ),
        );
    }
}

/// Header fields of the annotations' own names.
pub(super) fn fields(object: &Value, fields: &mut Fields) {
    let all = [START_AFTER, RESTART_ON_CHANGE, AUTO_ROLLBACK].map(|name| (name, meta::annotation(object, name)));
    fields.extend(
        all.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.into(), value.into())),
    );
}
