//! Pod: a group of containers that share a network address and a lifecycle.

pub mod annotations;
mod cells;
mod defaults;
mod printed;
mod profiles;
mod references;
mod requests;
mod resize;
mod role;
mod scheduling;
mod spec;
mod status;
#[cfg(test)]
mod tests;
mod unsupported;
mod update;
mod warnings;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

pub use self::role::Role;
use crate::kinds::validation::status::report_new;
use crate::kinds::{
    BuiltinKind, HeaderFields, KindCodec, KindStrategy, PROXY_VERBS, SubresourceDiscoveryInfo,
    UPDATE_SUBRESOURCE_VERBS, UpdateTargetSubresource, spec_changed,
};
use crate::quantity::Quantity;
use crate::quota::{self, ObjectQuotaUsage};
use crate::{FieldErrors, FieldRef, meta, names};

pub use cells::PodCells;
pub(crate) use defaults::default_template;
pub use references::{PodReferences, pod_references};
pub use requests::{ResourceQuantities, amounts, pod_amounts};
pub(crate) use resize::reset_all_except_resources as keep_all_but_resources;
pub(crate) use scheduling::{copy_node_affinity, validate_node_selector};
pub(crate) use spec::resources::{validate_container_resource_name, validate_overhead};
pub(crate) use spec::volumes::{validate_csi_driver_name, validate_no_backsteps, validate_shared_volume_source};
pub(crate) use spec::{validate_optional_enum, validate_tolerations};
pub use unsupported::exempted_pod_fields;
pub(crate) use warnings::{deprecated_node_label, name_warning, warnings as template_warnings};

/// The waiting reason of the containers of a pod that its node does not start before another pod has stopped.
pub const WAITING_FOR_PREDECESSOR: &str = "WaitingForPredecessor";
/// API verbs of streaming subresources. WebSocket clients use GET and SPDY clients use POST.
const STREAM_VERBS: &[&str] = &["create", "get"];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Pod",
    plural: "pods",
    singular: "pod",
    short_names: &["po"],
    categories: &["all"],
    status: true,
    subresources: &[
        SubresourceDiscoveryInfo {
            name: "attach",
            verbs: STREAM_VERBS,
            group: "",
            version: "v1",
            kind: "PodAttachOptions",
        },
        SubresourceDiscoveryInfo { name: "binding", verbs: &["create"], group: "", version: "v1", kind: "Binding" },
        SubresourceDiscoveryInfo {
            name: "ephemeralcontainers",
            verbs: UPDATE_SUBRESOURCE_VERBS,
            group: "",
            version: "v1",
            kind: "Pod",
        },
        SubresourceDiscoveryInfo {
            name: "eviction",
            verbs: &["create"],
            group: "policy",
            version: "v1",
            kind: "Eviction",
        },
        SubresourceDiscoveryInfo {
            name: "exec",
            verbs: STREAM_VERBS,
            group: "",
            version: "v1",
            kind: "PodExecOptions",
        },
        SubresourceDiscoveryInfo { name: "log", verbs: &["get"], group: "", version: "v1", kind: "Pod" },
        SubresourceDiscoveryInfo {
            name: "portforward",
            verbs: STREAM_VERBS,
            group: "",
            version: "v1",
            kind: "PodPortForwardOptions",
        },
        SubresourceDiscoveryInfo {
            name: "proxy",
            verbs: PROXY_VERBS,
            group: "",
            version: "v1",
            kind: "PodProxyOptions",
        },
        SubresourceDiscoveryInfo {
            name: "resize",
            verbs: UPDATE_SUBRESOURCE_VERBS,
            group: "",
            version: "v1",
            kind: "Pod",
        },
        SubresourceDiscoveryInfo { name: "why", verbs: &["get"], group: "", version: "v1", kind: "Pod" },
    ],
    selectable_fields: &[
        pod_fields::NODE_NAME,
        pod_fields::RESTART_POLICY,
        pod_fields::SCHEDULER_NAME,
        pod_fields::SERVICE_ACCOUNT_NAME,
        pod_fields::HOST_NETWORK,
        pod_fields::PHASE,
        pod_fields::POD_IP,
        pod_fields::POD_IPS,
        pod_fields::NOMINATED_NODE_NAME,
    ],
    graceful_deletion: true,
    columns: cells::COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Pod>(),
        default: defaults::default_pod,
        validate,
        validate_update,
        create: |object| {
            let qos = qos_class(&object["spec"]);
            meta::set(object, &["status"], json!({"phase": "Pending", "qosClass": qos}));
            scheduling::prepare(object);
            profiles::prepare(object);
            // Admission rejects an empty overhead, but a stored template may have one.
            if meta::controller(object).is_some() {
                defaults::remove_empty_overhead(object);
            }
        },
        update: |new, old, part| {
            if part == UpdateTargetSubresource::Status {
                status::prepare(new, old);
            } else {
                defaults::remove_empty_overhead(new);
            }
        },
        warnings: |new, old| match old {
            Some(_) => Vec::new(),
            None => {
                let of_name = name_warning(new, "the Pod's hostname");
                of_name.into_iter().chain(warnings::warnings(&FieldRef::root(new))).collect()
            }
        },
        generation: Some(spec_changed),
        fields,
        quota_usage: add_quota_usage,
        row: cells::row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let pod_spec = new.field("spec");
    let all = new.fields(&["metadata", "annotations"]);
    match old {
        Some(old) => {
            let has_new_spec = !meta::json_eq(pod_spec.value, old.field("spec").value);
            report_new(new, old, errors, |pod, errors| validate_content(pod, has_new_spec, errors));
            profiles::validate_change(&all, &old.fields(&["metadata", "annotations"]), errors);
        }
        None => {
            validate_content(new, true, errors);
            spec::ephemeral::forbid(&pod_spec, "cannot be set on create", errors);
            let node = pod_spec.field("nodeName");
            if !node.is_empty() && !pod_spec.field("schedulingGates").is_empty() {
                errors.push(node.forbidden("cannot be set until all schedulingGates have been cleared"));
            }
            profiles::validate_agreement(&all, &pod_spec, errors);
        }
    }
    annotations::validate(new, old, errors);
}

fn validate_content(pod: &FieldRef<'_>, includes_spec: bool, errors: &mut FieldErrors) {
    profiles::validate(&pod.fields(&["metadata", "annotations"]), &pod.field("spec"), errors);
    if includes_spec {
        spec::validate(&pod.field("spec"), Some(meta::name(pod.value)), errors);
    }
}

/// Validates a pod template. Upstream: `ValidatePodTemplateSpec`, whose paths leave out `metadata`.
pub(crate) fn validate_template(template: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [labels, all] = ["labels", "annotations"]
        .map(|field| FieldRef::new(template.field(field).path, template.fields(&["metadata", field]).value));
    let pod_spec = template.field("spec");
    names::check_labels(&labels, errors);
    names::check_annotations(&all, errors);
    profiles::validate(&all, &pod_spec, errors);
    spec::validate(&pod_spec, None, errors);
    profiles::validate_agreement(&all, &pod_spec, errors);
    spec::ephemeral::forbid(&pod_spec, "ephemeral containers not allowed in pod template", errors);
}

fn validate_update(new: &FieldRef<'_>, old: &FieldRef<'_>, target: UpdateTargetSubresource, errors: &mut FieldErrors) {
    let pod_spec = new.field("spec");
    let before = old.field("spec");
    match target {
        UpdateTargetSubresource::Status => {
            report_new(new, old, errors, |pod, errors| pod.validate_with(errors, &status::validate));
            status::validate_change(new, old, errors);
        }
        UpdateTargetSubresource::Resize => resize::validate(new, old, errors),
        UpdateTargetSubresource::EphemeralContainers => spec::ephemeral::validate_change(&pod_spec, &before, errors),
        _ => update::validate(&pod_spec, &before, errors),
    }
}

/// Returns the pod's status condition of type `kind`.
fn condition<'a>(pod: &'a Value, kind: &str) -> Option<&'a Value> {
    meta::list(pod, &["status", "conditions"]).iter().find(|condition| meta::text(condition, &["type"]) == kind)
}

/// Keys of the header fields of a pod. They are stored, so they never change.
pub mod pod_fields {
    /// The name of the node that the pod is bound to.
    pub const NODE_NAME: &str = "spec.nodeName";
    /// The pod's restart policy.
    pub const RESTART_POLICY: &str = "spec.restartPolicy";
    /// The name of the pod's scheduler.
    pub const SCHEDULER_NAME: &str = "spec.schedulerName";
    /// The name of the pod's ServiceAccount.
    pub const SERVICE_ACCOUNT_NAME: &str = "spec.serviceAccountName";
    /// `true` if the pod uses the node's network namespace, otherwise `false`.
    pub const HOST_NETWORK: &str = "spec.hostNetwork";
    /// The pod's phase.
    pub const PHASE: &str = "status.phase";
    /// The pod's primary IP address.
    pub const POD_IP: &str = "status.podIP";
    /// The pod's IP addresses, separated by commas.
    pub const POD_IPS: &str = "status.podIPs";
    /// The node on which the pod has preempted other pods.
    pub const NOMINATED_NODE_NAME: &str = "status.nominatedNodeName";
    /// `true` if the pod's Ready condition is true, otherwise `false`.
    pub const READY: &str = "ready";
    /// The time at which a ready pod became ready, in milliseconds since the Unix epoch.
    pub const READY_SINCE: &str = "ready-since";
    /// The sum of the restart counts of the pod's containers; absent if 0.
    pub const RESTARTS: &str = "restarts";
    /// `true` if the pull of an image has failed; absent otherwise.
    pub const PULL_FAILED: &str = "pull-failed";
    /// The number of the pod's scheduling gates; absent if 0.
    pub const SCHEDULING_GATES: &str = "scheduling-gates";
    /// The pod's priority; absent if 0.
    pub const PRIORITY: &str = "priority";
    /// The names of the pod's PersistentVolumeClaims, separated by commas. The store indexes this field.
    pub const VOLUME_CLAIMS: &str = "volume-claims";
    /// The pod's CPU request in millicores; absent if 0.
    pub const CPU_REQUEST: &str = "requests.cpu";
    /// The pod's memory request in bytes; absent if 0.
    pub const MEMORY_REQUEST: &str = "requests.memory";
    /// The pod's other resource requests as `name=amount`, separated by commas.
    pub const OTHER_REQUESTS: &str = "requests.other";
    /// The pod's host ports in the form `TCP/0.0.0.0/80`, separated by commas.
    pub const HOST_PORTS: &str = "host-ports";
    /// The pod's `podAffinity` and `podAntiAffinity` as a JSON array; absent if both are empty.
    pub const POD_AFFINITY: &str = "pod-affinity";
    /// The value of the annotation with which a pod opts in to running at most once.
    pub const AT_MOST_ONCE: &str = "at-most-once";
    /// The duration of the pod's fencing lease in seconds.
    pub const FENCING_LEASE_SECONDS: &str = "grant-seconds";
    /// The value of the annotation with which the leader marks a pod as fenced.
    pub const FENCED: &str = "fenced";
    /// The UID of the static pod that a mirror pod represents.
    pub const MIRROR: &str = "mirror";
    /// The value of the annotation with which a pod opts in to descheduling.
    pub const DESCHEDULE: &str = "deschedule";
    /// The value of the pod's deletion cost annotation.
    pub const DELETION_COST: &str = "deletion-cost";
    /// The reason of the pod condition of this type while it is true. It is empty if the condition has another status,
    /// and absent without the condition.
    pub const REPLACING: &str = "hactl.io/Replacing";
    /// The annotation of this name, which names the pod for which this one was created as a stand-in.
    pub const STAND_IN_FOR: &str = "hactl.io/stand-in-for";
}

fn fields(pod: &Value, fields: &mut HeaderFields) {
    for (field, path) in [
        (pod_fields::NODE_NAME, ["spec", "nodeName"]),
        (pod_fields::RESTART_POLICY, ["spec", "restartPolicy"]),
        (pod_fields::SCHEDULER_NAME, ["spec", "schedulerName"]),
        (pod_fields::SERVICE_ACCOUNT_NAME, ["spec", "serviceAccountName"]),
        (pod_fields::PHASE, ["status", "phase"]),
        (pod_fields::POD_IP, ["status", "podIP"]),
        (pod_fields::NOMINATED_NODE_NAME, ["status", "nominatedNodeName"]),
    ] {
        fields.insert(field.into(), meta::text(pod, &path).into());
    }
    fields.insert(pod_fields::HOST_NETWORK.into(), meta::flag(pod, &["spec", "hostNetwork"]).to_string());
    let ips: Vec<&str> = meta::list(pod, &["status", "podIPs"]).iter().map(|ip| meta::text(ip, &["ip"])).collect();
    fields.insert(pod_fields::POD_IPS.into(), ips.join(","));
    let ready = condition(pod, "Ready").filter(|condition| meta::text(condition, &["status"]) == "True");
    fields.insert(pod_fields::READY.into(), ready.is_some().to_string());
    if let Some(since) = ready.and_then(|condition| meta::time(condition, &["lastTransitionTime"])) {
        fields.insert(pod_fields::READY_SINCE.into(), since.as_millisecond().to_string());
    }
    if let Some(replacing) = condition(pod, pod_fields::REPLACING) {
        let field = Role::field(replacing["status"] == "True", meta::text(replacing, &["reason"]));
        fields.insert(pod_fields::REPLACING.into(), field.into());
    }
    let original = meta::text(pod, &["metadata", "annotations", pod_fields::STAND_IN_FOR]);
    // A longer value is not the name of a pod.
    if (1..=253).contains(&original.len()) {
        fields.insert(pod_fields::STAND_IN_FOR.into(), original.into());
    }
    let gates = meta::list(pod, &["spec", "schedulingGates"]).len();
    if gates > 0 {
        fields.insert(pod_fields::SCHEDULING_GATES.into(), gates.to_string());
    }
    if let Some(priority) = meta::int(pod, &["spec", "priority"]).filter(|priority| *priority != 0) {
        fields.insert(pod_fields::PRIORITY.into(), priority.to_string());
    }
    requests::add_header_fields(pod, fields);
    annotations::add_header_fields(pod, fields);
    scheduling::add_header_fields(pod, fields);
    let statuses =
        ["initContainerStatuses", "containerStatuses"].into_iter().flat_map(|list| meta::list(pod, &["status", list]));
    let mut reasons = statuses.clone().map(|status| meta::text(status, &["state", "waiting", "reason"]));
    if reasons.any(|reason| matches!(reason, "ErrImagePull" | "ImagePullBackOff" | "RegistryUnavailable")) {
        fields.insert(pod_fields::PULL_FAILED.into(), "true".into());
    }
    let restarts = statuses.filter_map(|status| meta::int(status, &["restartCount"])).fold(0, i64::saturating_add);
    if restarts > 0 {
        fields.insert(pod_fields::RESTARTS.into(), restarts.to_string());
    }
    let claims = Vec::from_iter(references::claims(pod));
    if !claims.is_empty() {
        fields.insert(pod_fields::VOLUME_CLAIMS.into(), claims.join(","));
    }
}

/// Adds a pod's quota scope tags and usage. A terminated pod counts only towards `count/pods`.
fn add_quota_usage(pod: &Value, uses: &mut ObjectQuotaUsage) {
    if qos_class(pod.get("spec").unwrap_or(&Value::Null)) == "BestEffort" {
        uses.add_scope_tag("BestEffort");
    }
    if meta::int(pod, &["spec", "activeDeadlineSeconds"]).is_some_and(|seconds| seconds >= 0) {
        uses.add_scope_tag("Terminating");
    }
    if has_affinity_across_namespaces(pod) {
        uses.add_scope_tag("CrossNamespacePodAffinity");
    }
    let class = meta::text(pod, &["spec", "priorityClassName"]);
    if !class.is_empty() {
        uses.add_scope_tag("PriorityClass");
        uses.add_scope_tag(format!("PriorityClass={class}"));
    }
    if matches!(meta::text(pod, &["status", "phase"]), "Succeeded" | "Failed") {
        return;
    }
    uses.is_exempt = (is_lost(pod) || quota::is_released(pod)) && predates_node_failure(pod);

    uses.add("pods", 1);
    for (resource, requested) in requests::requests_with_overhead(pod) {
        uses.add(format!("requests.{resource}"), quota::amount(&resource, &requested));
    }
    let limits = pod_amounts(pod, "limits");
    for resource in ["cpu", "ephemeral-storage", "memory"] {
        if let Some(limit) = limits.get(resource) {
            uses.add(format!("limits.{resource}"), quota::amount(resource, limit));
        }
    }
}

/// Returns whether the pod is being replaced because its node has failed.
fn is_lost(pod: &Value) -> bool {
    condition(pod, pod_fields::REPLACING)
        .is_some_and(|mark| Role::from_condition(mark["status"] == "True", meta::text(mark, &["reason"])) == Role::Lost)
}

/// Returns whether the pod was certainly placed while its node was Ready. A tenant can put any number of pods on a
/// failed node, by `spec.nodeName` or by tolerations, and they would all start at its return.
fn predates_node_failure(pod: &Value) -> bool {
    let admits_failed_node = |toleration: &Value| {
        matches!(meta::text(toleration, &["key"]), "" | "node.kubernetes.io/not-ready")
            && matches!(meta::text(toleration, &["effect"]), "" | "NoSchedule")
    };
    let has_started = pod["status"]["phase"] == "Running" || pod["status"]["startTime"].is_string();
    let is_scheduled = condition(pod, "PodScheduled").is_some_and(|scheduled| scheduled["status"] == "True");
    has_started || (is_scheduled && !meta::list(pod, &["spec", "tolerations"]).iter().any(admits_failed_node))
}

fn has_affinity_across_namespaces(pod: &Value) -> bool {
    let across = |term: &Value| {
        !meta::list(term, &["namespaces"]).is_empty() || meta::at(term, &["namespaceSelector"]).is_some()
    };
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let terms = |when: &str| meta::list(pod, &["spec", "affinity", kind, when]);
        terms("requiredDuringSchedulingIgnoredDuringExecution").iter().any(across)
            || terms("preferredDuringSchedulingIgnoredDuringExecution")
                .iter()
                .any(|term| across(term.get("podAffinityTerm").unwrap_or(&Value::Null)))
    })
}

/// Returns the pod's QoS class: Guaranteed if every container has CPU and memory limits equal to its requests,
/// BestEffort if none has any, otherwise Burstable. Pod-level `resources` take the place of all containers.
fn qos_class(spec: &Value) -> &'static str {
    let owners = if requests::has_pod_level(spec) {
        [std::slice::from_ref(spec), &[]]
    } else {
        [meta::list(spec, &["containers"]), meta::list(spec, &["initContainers"])]
    };
    let mut any = false;
    let mut guaranteed = true;
    for owner in owners.into_iter().flatten() {
        for resource in ["cpu", "memory"] {
            let amount =
                |list| Quantity::parse(meta::text(owner, &["resources", list, resource])).ok().filter(|q| !q.is_zero());
            let limit = amount("limits");
            let request = amount("requests");
            any |= limit.is_some() || request.is_some();
            guaranteed &= limit.is_some() && (request.is_none() || request == limit);
        }
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}
