//! Allowed values of enum fields, as published in OpenAPI and shown by `kubectl explain`.
//!
//! The table lists only the fields that Kubernetes publishes as enums. Other values are rejected by validation, not
//! here.

const PROTOCOL: &[&str] = &["SCTP", "TCP", "UDP"];
const PULL_POLICY: &[&str] = &["Always", "IfNotPresent", "Never"];
const TERMINATION_MESSAGE_POLICY: &[&str] = &["FallbackToLogsOnError", "File"];
const VOLUME_MODE: &[&str] = &["Block", "Filesystem"];
const TAINT_EFFECT: &[&str] = &["NoExecute", "NoSchedule", "PreferNoSchedule"];
const UPDATE_STRATEGY: &[&str] = &["OnDelete", "RollingUpdate"];
const QUOTA_SCOPE: &[&str] = &[
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
const NODE_INCLUSION_POLICY: &[&str] = &["Honor", "Ignore"];

/// An enum field in OpenAPI: the type name without `io.k8s.api.`, the field name, and the allowed values.
type EnumField = (&'static str, &'static str, &'static [&'static str]);

const ENUM_FIELDS: &[EnumField] = &[
    ("admissionregistration.v1.Mutation", "patchType", &["ApplyConfiguration", "JSONPatch"]),
    ("apps.v1.DaemonSetUpdateStrategy", "type", UPDATE_STRATEGY),
    ("apps.v1.DeploymentStrategy", "type", &["Recreate", "RollingUpdate"]),
    ("apps.v1.StatefulSetSpec", "podManagementPolicy", &["OrderedReady", "Parallel"]),
    ("apps.v1.StatefulSetUpdateStrategy", "type", UPDATE_STRATEGY),
    ("batch.v1.CronJobSpec", "concurrencyPolicy", &["Allow", "Forbid", "Replace"]),
    ("batch.v1.JobSpec", "completionMode", &["Indexed", "NonIndexed"]),
    ("batch.v1.JobSpec", "podReplacementPolicy", &["Failed", "TerminatingOrFailed"]),
    ("batch.v1.PodFailurePolicyOnExitCodesRequirement", "operator", &["In", "NotIn"]),
    ("batch.v1.PodFailurePolicyRule", "action", &["Count", "FailIndex", "FailJob", "Ignore"]),
    ("core.v1.AzureDiskVolumeSource", "cachingMode", &["None", "ReadOnly", "ReadWrite"]),
    ("core.v1.AzureDiskVolumeSource", "kind", &["Dedicated", "Managed", "Shared"]),
    ("core.v1.Container", "imagePullPolicy", PULL_POLICY),
    ("core.v1.Container", "terminationMessagePolicy", TERMINATION_MESSAGE_POLICY),
    ("core.v1.ContainerPort", "protocol", PROTOCOL),
    ("core.v1.EndpointPort", "protocol", PROTOCOL),
    ("core.v1.EphemeralContainer", "imagePullPolicy", PULL_POLICY),
    ("core.v1.EphemeralContainer", "terminationMessagePolicy", TERMINATION_MESSAGE_POLICY),
    ("core.v1.HTTPGetAction", "scheme", &["HTTP", "HTTPS"]),
    (
        "core.v1.HostPathVolumeSource",
        "type",
        &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"],
    ),
    ("core.v1.NamespaceStatus", "phase", &["Active", "Terminating"]),
    ("core.v1.NodeSelectorRequirement", "operator", &["DoesNotExist", "Exists", "Gt", "In", "Lt", "NotIn"]),
    ("core.v1.PersistentVolumeClaimSpec", "volumeMode", VOLUME_MODE),
    ("core.v1.PersistentVolumeClaimStatus", "phase", &["Bound", "Lost", "Pending"]),
    ("core.v1.PersistentVolumeSpec", "persistentVolumeReclaimPolicy", &["Delete", "Recycle", "Retain"]),
    ("core.v1.PersistentVolumeSpec", "volumeMode", VOLUME_MODE),
    ("core.v1.PersistentVolumeStatus", "phase", &["Available", "Bound", "Failed", "Pending", "Released"]),
    ("core.v1.PodSecurityContext", "fsGroupChangePolicy", &["Always", "OnRootMismatch"]),
    ("core.v1.PodSpec", "dnsPolicy", &["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"]),
    ("core.v1.PodSpec", "preemptionPolicy", &["Never", "PreemptLowerPriority"]),
    ("core.v1.PodSpec", "restartPolicy", &["Always", "Never", "OnFailure"]),
    ("core.v1.PodStatus", "phase", &["Failed", "Pending", "Running", "Succeeded", "Unknown"]),
    ("core.v1.PodStatus", "qosClass", &["BestEffort", "Burstable", "Guaranteed"]),
    ("core.v1.ScopedResourceSelectorRequirement", "operator", &["DoesNotExist", "Exists", "In", "NotIn"]),
    ("core.v1.ScopedResourceSelectorRequirement", "scopeName", QUOTA_SCOPE),
    ("core.v1.SeccompProfile", "type", &["Localhost", "RuntimeDefault", "Unconfined"]),
    ("core.v1.SecurityContext", "procMount", &["Default", "Unmasked"]),
    ("core.v1.ServicePort", "protocol", PROTOCOL),
    ("core.v1.ServiceSpec", "externalTrafficPolicy", &["Cluster", "Local"]),
    ("core.v1.ServiceSpec", "internalTrafficPolicy", &["Cluster", "Local"]),
    ("core.v1.ServiceSpec", "ipFamilyPolicy", &["PreferDualStack", "RequireDualStack", "SingleStack"]),
    ("core.v1.ServiceSpec", "sessionAffinity", &["ClientIP", "None"]),
    ("core.v1.ServiceSpec", "type", &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]),
    ("core.v1.Taint", "effect", TAINT_EFFECT),
    ("core.v1.Toleration", "effect", TAINT_EFFECT),
    ("core.v1.TopologySpreadConstraint", "nodeAffinityPolicy", NODE_INCLUSION_POLICY),
    ("core.v1.TopologySpreadConstraint", "nodeTaintsPolicy", NODE_INCLUSION_POLICY),
    ("core.v1.TopologySpreadConstraint", "whenUnsatisfiable", &["DoNotSchedule", "ScheduleAnyway"]),
    ("discovery.v1.EndpointSlice", "addressType", &["FQDN", "IPv4", "IPv6"]),
    ("networking.v1.HTTPIngressPath", "pathType", &["Exact", "ImplementationSpecific", "Prefix"]),
    ("networking.v1.NetworkPolicyPort", "protocol", PROTOCOL),
    ("policy.v1.PodDisruptionBudgetSpec", "unhealthyPodEvictionPolicy", &["AlwaysAllow", "IfHealthyBudget"]),
    ("scheduling.v1.PriorityClass", "preemptionPolicy", &["Never", "PreemptLowerPriority"]),
    ("storage.v1.StorageClass", "reclaimPolicy", &["Delete", "Recycle", "Retain"]),
    ("storage.v1.StorageClass", "volumeBindingMode", &["Immediate", "WaitForFirstConsumer"]),
];

/// Returns the enum fields of an OpenAPI type (such as `io.k8s.api.core.v1.PodSpec`) with their allowed values.
pub fn enum_fields(name: &str) -> impl Iterator<Item = (&'static str, &'static [&'static str])> {
    let name = name.strip_prefix("io.k8s.api.").unwrap_or("").to_owned();
    ENUM_FIELDS.iter().filter(move |(of, _, _)| *of == name).map(|(_, member, values)| (*member, *values))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schemas::{OpenApiType, schemas};
    use crate::{ServedKindSet, meta};

    #[test]
    fn every_enum_field_is_published() {
        let schemas = schemas(ServedKindSet::builtin().all().map(OpenApiType::Kind));
        for (name, member, values) in ENUM_FIELDS {
            let published = meta::list(&schemas[&format!("io.k8s.api.{name}")], &["properties", member, "enum"]);
            assert!(published == *values && values.is_sorted(), "{name}.{member}: {published:?}");
        }
    }
}
