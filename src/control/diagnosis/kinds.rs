//! The kinds that are diagnosed, and the names of their objects in problems and commands.

use problem::Subject;
use state::resource::{
    AUTOSCALERS, CLAIMS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, INGRESSES, JOBS, NODES, PODS, REPLICA_SETS,
    REPLICATION_CONTROLLERS, SERVICES, STATEFUL_SETS,
};
use state::{Key, Resource};

use crate::network::gateway;

/// The resource and the name of each kind.
const KINDS: [(Resource<'static>, &str); 17] = [
    (PODS, "Pod"),
    (DEPLOYMENTS, "Deployment"),
    (REPLICA_SETS, "ReplicaSet"),
    (REPLICATION_CONTROLLERS, "ReplicationController"),
    (STATEFUL_SETS, "StatefulSet"),
    (DAEMON_SETS, "DaemonSet"),
    (CRON_JOBS, "CronJob"),
    (JOBS, "Job"),
    (SERVICES, "Service"),
    (INGRESSES, "Ingress"),
    (gateway::GATEWAYS, "Gateway"),
    (gateway::HTTP_ROUTES, "HTTPRoute"),
    (gateway::GRPC_ROUTES, "GRPCRoute"),
    (gateway::TLS_ROUTES, "TLSRoute"),
    (CLAIMS, "PersistentVolumeClaim"),
    (AUTOSCALERS, "HorizontalPodAutoscaler"),
    (NODES, "Node"),
];

/// Returns the API group of a plural resource name, or `None` if `hactl why` does not take that resource.
pub fn group_of(resource: &str) -> Option<&'static str> {
    KINDS.iter().find(|(known, _)| known.name == resource).map(|(known, _)| known.group)
}

/// Returns the plural resource name of a subject, or `None` if `hactl why` does not take its kind.
pub fn resource_of(subject: &Subject) -> Option<&'static str> {
    KINDS.iter().find(|(_, kind)| *kind == subject.kind).map(|(resource, _)| resource.name)
}

/// Returns whether the objects of a plural resource name are pods or create pods.
pub fn runs_pods(resource: &str) -> bool {
    resource == "pods" || super::WORKLOAD_RESOURCES.iter().any(|workloads| workloads.name == resource)
}

/// Returns an object as the subject of a problem. The resource stands in for a kind that is not diagnosed.
pub fn subject_of(key: &Key) -> Subject {
    let found = KINDS.iter().find(|(known, _)| known.name == key.resource);
    Subject::object(found.map_or(key.resource.as_str(), |(_, kind)| *kind), &key.namespace, &key.name)
}

/// Returns the arguments that select an object in kubectl and hactl, such as `deployment/web -n shop`.
pub(super) fn arguments(key: &Key) -> String {
    format!("{}/{} -n {}", word(&subject_of(key).kind.to_lowercase()), word(&key.name), word(&key.namespace))
}

/// Returns whether a shell reads `text` as one literal word that is not an option.
pub(super) fn is_plain(text: &str) -> bool {
    !text.starts_with('-') && text.chars().all(|one| one.is_ascii_alphanumeric() || "-._/".contains(one))
}

/// Returns `name` for use in a command, or a placeholder. Not every reference to an object is validated, and an
/// administrator must be able to paste the remedy for a tenant's object.
pub(super) fn word(name: &str) -> &str {
    if is_plain(name) { name } else { "NAME" }
}

/// Returns the command that edits an object, in backticks.
pub(super) fn edit(key: &Key) -> String {
    format!("`kubectl edit {}`", arguments(key))
}

/// Returns the command that merges the JSON `fields`, given without braces, into an object's spec, in backticks.
pub(super) fn patch_spec(key: &Key, fields: &str) -> String {
    format!(r#"`kubectl patch {} --type=merge -p '{{"spec":{{{fields}}}}}'`"#, arguments(key))
}

/// Returns the remedy for a failure that only the Events and conditions of an object can explain.
pub(super) fn read_events(key: &Key) -> String {
    format!("Read the conditions and Events in `kubectl describe {}`", arguments(key))
}
