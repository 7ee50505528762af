//! Decides which conditions of a pod or Node a kubelet's report may change.
//!
//! **Invariant:** a condition whose type cannot be read is neither written nor kept.

use objects::meta;
use serde::Deserialize;
use serde_json::Value;

/// Maximum number of conditions in one pod or Node status.
pub const MAX_CONDITIONS: usize = 256;
/// The pod conditions that the kubelet owns. Other components write the rest, and the kubelet's copy of them may be
/// stale.
const POD_CONDITIONS: &[&str] =
    &["ContainersReady", "Initialized", "PodReadyToStartContainers", "PodScheduled", "Ready"];
/// The pod conditions that exist only for as long as the kubelet reports them.
const TRANSIENT_CONDITIONS: &[&str] = &["PodResizeInProgress", "PodResizePending"];

/// The fields of a pod's or Node's condition that decide who owns it. Unlike the API's structs, it allocates nothing.
#[derive(Deserialize)]
struct Condition<'a> {
    r#type: &'a str,
    reason: Option<&'a str>,
}

/// Returns whether the kubelet may write a pod condition. It owns `DisruptionTarget` only for its own evictions.
pub fn is_kubelet_condition(json: &Value) -> bool {
    let Ok(condition) = Condition::deserialize(json) else { return false };
    match condition.r#type {
        "DisruptionTarget" => condition.reason == Some("TerminationByKubelet"),
        other => POD_CONDITIONS.contains(&other) || TRANSIENT_CONDITIONS.contains(&other),
    }
}

/// Returns the conditions of `stored` that stay although they are not among the `reported` ones.
pub fn kept_conditions<'a>(stored: &'a Value, reported: &'a [Value]) -> impl Iterator<Item = &'a Value> {
    let reported = Vec::from_iter(reported.iter().flat_map(Condition::deserialize));
    let kept = meta::list(stored, &["status", "conditions"]).iter().filter(move |old| {
        let Ok(Condition { r#type: kind, .. }) = Condition::deserialize(*old) else { return false };
        // A restarted kubelet does not know which problems it had raised.
        let is_own_problem = problem::node::CONDITIONS.contains(&kind);
        let is_dropped = is_own_problem || TRANSIENT_CONDITIONS.contains(&kind);
        !is_dropped && !reported.iter().any(|new| new.r#type == kind)
    });
    kept.take(MAX_CONDITIONS)
}
