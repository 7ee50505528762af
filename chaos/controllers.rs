//! Manifests of StatefulSets, DaemonSets and Jobs, and the check that their controllers and the ReplicaSet controller
//! have converged. The simulation and the scenarios on real clusters share both.
//!
//! **Invariant:** the check derives what it expects from specs, pods and nodes alone, without the controllers' code.

use control::object::json::{at, condition_status, count, items, text};
use serde_json::{Value, json};

/// The name of the container in every pod of a StatefulSet that is changed during a run.
pub const STATEFUL_CONTAINER: &str = "member";
/// The pod label that holds the number of the pod's template.
pub const TEMPLATE_LABEL: &str = "hactl.local/template";
/// API group and plural name of the resources that [`check_converged`] knows.
pub const RESOURCES: [(&str, &str); 4] =
    [("apps", "replicasets"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("batch", "jobs")];

fn workload(kind: &str, name: &str, template: u64, container: &Value) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": { "name": name },
        "spec": {
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name, TEMPLATE_LABEL: template.to_string() } },
                "spec": { "terminationGracePeriodSeconds": 1, "containers": [container] },
            },
        },
    })
}

/// Returns a StatefulSet. Another number for `template` rolls it out.
pub fn stateful_set(name: &str, image: &str, template: u64, replicas: u64, is_parallel: bool) -> Value {
    let mut set = workload("StatefulSet", name, template, &json!({ "name": STATEFUL_CONTAINER, "image": image }));
    set["spec"]["serviceName"] = json!(name);
    set["spec"]["replicas"] = json!(replicas);
    set["spec"]["podManagementPolicy"] = json!(if is_parallel { "Parallel" } else { "OrderedReady" });
    set
}

/// Returns a DaemonSet for all nodes. Another number for `template` rolls it out.
pub fn daemon_set(name: &str, image: &str, template: u64) -> Value {
    workload("DaemonSet", name, template, &json!({ "name": "agent", "image": image }))
}

/// Returns a Job that runs `container` in two pods at a time, and that no number of faults makes fail.
pub fn job(name: &str, container: &Value, completions: u64, is_indexed: bool) -> Value {
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": name },
        "spec": {
            "completions": completions, "parallelism": 2, "backoffLimit": 1_000_000,
            "completionMode": if is_indexed { "Indexed" } else { "NonIndexed" },
            "template": {
                "spec": { "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [container] },
            },
        },
    })
}

/// Returns whether a Job has the condition Complete.
pub fn is_complete(job: &Value) -> bool {
    condition_status(job, "Complete") == "True"
}

/// Checks that an object of one of [`RESOURCES`] has exactly the pods that it should, and that its status says so.
/// `pods` may include those of other owners.
///
/// # Errors
/// Names the object and the first difference.
pub fn check_converged(resource: &str, object: &Value, pods: &[Value], nodes: &[Value]) -> Result<(), String> {
    if is_terminating(object) {
        return Ok(());
    }
    let uid = at(object, "metadata.uid");
    let is_owned = |pod: &&Value| items(pod, "metadata.ownerReferences").iter().any(|owner| owner["uid"] == *uid);
    let pods = Vec::from_iter(pods.iter().filter(is_owned));
    let checked = match resource {
        "replicasets" => check_replica_set(object, &pods),
        "statefulsets" => check_stateful_set(object, &pods),
        "daemonsets" => check_daemon_set(object, &pods, nodes),
        "jobs" => check_job(object, &pods),
        _ => Err("cannot be checked".to_owned()),
    };
    checked.map_err(|difference| format!("{resource}/{} {difference}", text(object, "metadata.name")))
}

fn is_terminating(object: &Value) -> bool {
    !at(object, "metadata.deletionTimestamp").is_null()
}

fn is_active(pod: &Value) -> bool {
    !is_terminating(pod) && !matches!(text(pod, "status.phase"), "Succeeded" | "Failed")
}

fn is_ready(pod: &Value) -> bool {
    is_active(pod) && condition_status(pod, "Ready") == "True"
}

/// Returns whether an object has all the labels of a map, which may be null.
fn has_labels(object: &Value, labels: &Value) -> bool {
    labels.as_object().into_iter().flatten().all(|(key, value)| at(object, "metadata.labels")[key] == *value)
}

fn check_status(object: &Value, fields: &[&str], actual: usize) -> Result<(), String> {
    for field in fields {
        let reported = count(&object["status"], field);
        if usize::try_from(reported) != Ok(actual) {
            return Err(format!("reports {field} {reported} instead of {actual}"));
        }
    }
    Ok(())
}

fn check_generation(object: &Value) -> Result<(), String> {
    check_status(object, &["observedGeneration"], usize::try_from(count(object, "metadata.generation")).unwrap_or(0))
}

/// Checks that the pods are Ready, have the current template, and have each expected value at `path` exactly once.
fn check_pods(object: &Value, pods: &[&Value], path: &str, mut expected: Vec<String>) -> Result<(), String> {
    let mut actual = Vec::from_iter(pods.iter().map(|pod| text(pod, path)));
    actual.sort_unstable();
    expected.sort_unstable();
    if actual != expected {
        return Err(format!("has pods with {path} {actual:?} instead of {expected:?}"));
    }
    let labels = at(object, "spec.template.metadata.labels");
    match pods.iter().find(|pod| !is_ready(pod) || !has_labels(pod, labels)) {
        Some(pod) => Err(format!("has the pod {}, which is not Ready or is outdated", text(pod, "metadata.name"))),
        None => check_generation(object),
    }
}

fn check_replica_set(set: &Value, pods: &[&Value]) -> Result<(), String> {
    check_status(set, &["replicas", "fullyLabeledReplicas"], pods.iter().filter(|pod| is_active(pod)).count())?;
    check_status(set, &["readyReplicas", "availableReplicas"], pods.iter().filter(|pod| is_ready(pod)).count())?;
    check_generation(set)
}

fn check_stateful_set(set: &Value, pods: &[&Value]) -> Result<(), String> {
    let names = (0..count(set, "spec.replicas")).map(|ordinal| format!("{}-{ordinal}", text(set, "metadata.name")));
    check_pods(set, pods, "metadata.name", names.collect())?;
    check_status(set, &["replicas", "readyReplicas", "availableReplicas", "updatedReplicas"], pods.len())
}

fn check_daemon_set(set: &Value, pods: &[&Value], nodes: &[Value]) -> Result<(), String> {
    // A taint for a node's condition does not count, because it must be gone from a healed cluster.
    let reserves = |taint: &Value| {
        let is_condition = ["node.kubernetes.io/", "hactl.io/"].iter().any(|of| text(taint, "key").starts_with(of));
        !is_condition && text(taint, "effect") != "PreferNoSchedule"
    };
    let selector = at(set, "spec.template.spec.nodeSelector");
    let eligible =
        nodes.iter().filter(|node| has_labels(node, selector) && !items(node, "spec.taints").iter().any(reserves));
    check_pods(set, pods, "spec.nodeName", eligible.map(|node| text(node, "metadata.name").to_owned()).collect())?;
    check_status(set, &["desiredNumberScheduled", "currentNumberScheduled", "updatedNumberScheduled"], pods.len())?;
    check_status(set, &["numberReady", "numberAvailable"], pods.len())?;
    check_status(set, &["numberMisscheduled", "numberUnavailable"], 0)
}

/// Fewer pods than completions are no error, because finished pods are deleted when their node fails.
fn check_job(job: &Value, pods: &[&Value]) -> Result<(), String> {
    if !is_complete(job) {
        return Err(format!("is not complete: {}", job["status"]));
    }
    let completions = usize::try_from(count(job, "spec.completions")).unwrap_or(0);
    // A terminating pod may succeed after it was counted as failed and replaced.
    let succeeded = pods.iter().filter(|pod| !is_terminating(pod) && text(pod, "status.phase") == "Succeeded").count();
    if succeeded > completions {
        return Err(format!("has {succeeded} successful pods for {completions} completions"));
    }
    if let Some(pod) = pods.iter().find(|pod| is_active(pod)) {
        return Err(format!("is complete and still has the pod {}", text(pod, "metadata.name")));
    }
    check_status(job, &["succeeded"], completions)?;
    check_status(job, &["active"], 0)
}

#[cfg(test)]
mod tests {
    use control::object::json::set;

    use super::*;

    fn pod(name: &str, node: &str, phase: &str) -> Value {
        let labels = json!({ "app": "a", TEMPLATE_LABEL: "1" });
        json!({
            "metadata": { "name": name, "labels": labels, "ownerReferences": [{ "uid": "owner" }] },
            "spec": { "nodeName": node },
            "status": { "phase": phase, "conditions": [{ "type": "Ready", "status": "True" }] },
        })
    }

    #[test]
    fn wrong_pods_and_a_wrong_status_are_found() {
        let node = |name: &str, taints: Value| json!({ "metadata": { "name": name }, "spec": { "taints": taints } });
        let reserved = json!([{ "key": "reserved", "effect": "NoSchedule" }]);
        let nodes = [node("n1", Value::Null), node("n2", Value::Null), node("n3", reserved)];
        let replicas = ["replicas", "readyReplicas", "availableReplicas"];
        let scheduled = ["desiredNumberScheduled", "currentNumberScheduled", "updatedNumberScheduled"];
        let daemons = [&scheduled[..], &["numberReady", "numberAvailable"]].concat();
        let stateful = [&replicas[..], &["updatedReplicas"]].concat();
        for (resource, mut object, fields, phase) in [
            ("replicasets", json!({}), [&replicas[..], &["fullyLabeledReplicas"]].concat(), "Running"),
            ("statefulsets", stateful_set("a", "image", 1, 2, false), stateful, "Running"),
            ("daemonsets", daemon_set("a", "image", 1), daemons, "Running"),
            ("jobs", job("a", &json!({}), 2, false), vec!["succeeded"], "Succeeded"),
        ] {
            set(&mut object, "metadata.uid", json!("owner"));
            set(&mut object, "status.conditions", json!([{ "type": "Complete", "status": "True" }]));
            fields.iter().for_each(|field| object["status"][*field] = json!(2));
            let holds = |object: &Value, pods: &[Value]| check_converged(resource, object, pods, &nodes).is_ok();
            let with = |path: &str, value: Value| {
                let mut changed = object.clone();
                set(&mut changed, path, value);
                changed
            };
            let pods = [pod("a-0", "n1", phase), pod("a-1", "n2", phase), pod("a-2", "n2", phase)];
            assert!(holds(&object, &pods[..2]), "{resource}");
            assert!(!holds(&object, &pods), "{resource} with a surplus pod");
            assert_eq!(holds(&object, &pods[..1]), resource == "jobs", "{resource} with a missing pod");
            for field in &fields {
                assert!(!holds(&with(&format!("status.{field}"), json!(1)), &pods[..2]), "{resource} {field}");
            }
            let is_rolled_out = matches!(resource, "statefulsets" | "daemonsets");
            assert_eq!(holds(&object, &pods[1..]), !is_rolled_out, "{resource} with a wrong ordinal and node");
            let newer = with("spec.template.metadata.labels", json!({ TEMPLATE_LABEL: "2" }));
            assert_eq!(holds(&newer, &pods[..2]), !is_rolled_out, "{resource} with outdated pods");
            assert_eq!(holds(&with("status.conditions", json!([])), &pods[..2]), resource != "jobs", "{resource}");
        }
    }
}
