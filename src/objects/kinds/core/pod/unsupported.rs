//! The list of pod fields that the kubelet does not support yet. A pod or template that sets one is rejected (HTTP
//! 422), so that nothing is silently ignored. The list only shrinks, and a test checks it against the fields of the
//! API.
//!
//! A spec that excludes Linux nodes may set them, because it runs nowhere. If it reaches a node anyway, the kubelet
//! rejects it.

use serde_json::Value;

use super::scheduling::NODE_TERMS;
use super::spec::os::is_windows;
use crate::{FieldErrors, FieldRef, meta};

/// The condition under which an unsupported pod field is rejected.
enum RejectCondition {
    /// The field has a non-zero value.
    Set,
    /// The field is present, even if it is empty.
    Present,
    /// The field has a value other than these.
    Not(&'static [&'static str]),
    /// The field is a map that has a key with this prefix.
    Keys(&'static str),
}

use RejectCondition::{Keys, Not, Present, Set};

/// An unsupported pod field: its path in the spec (`[]` means every list item), when it is rejected, and the error
/// message.
type UnsupportedPodField = (&'static str, RejectCondition, &'static str);

/// The node labels that name the operating system.
const OS_LABELS: [&str; 2] = ["kubernetes.io/os", "beta.kubernetes.io/os"];

const OTHER_VOLUME: &str = "no node has a driver for it; use a persistentVolumeClaim or a CSI driver";
const NO_HUGE_PAGES: &str = "huge pages are not supported";
const NO_CLAIMS: &str = "dynamic resource allocation is not supported";

static UNSUPPORTED_FIELDS: &[UnsupportedPodField] = &[
    ("hostUsers", Not(&["true"]), "Docker has user namespaces only per daemon (userns-remap)"),
    ("resourceClaims", Set, NO_CLAIMS),
    ("resources.limits", Keys("hugepages-"), NO_HUGE_PAGES),
    ("resources.requests", Keys("hugepages-"), NO_HUGE_PAGES),
    ("schedulingGroup", Set, "scheduling groups are not supported"),
    // Containers.
    ("containers[].env[].valueFrom.fileKeyRef", Present, "variables from files are not supported yet"),
    ("containers[].resources.claims", Set, NO_CLAIMS),
    ("containers[].resources.limits", Keys("hugepages-"), NO_HUGE_PAGES),
    ("containers[].resources.requests", Keys("hugepages-"), NO_HUGE_PAGES),
    (
        "containers[].restartPolicyRules[].action",
        Not(&["Restart"]),
        "restarting all containers of a pod is not supported yet",
    ),
    // Volumes.
    ("volumes[].awsElasticBlockStore", Present, OTHER_VOLUME),
    ("volumes[].azureDisk", Present, OTHER_VOLUME),
    ("volumes[].azureFile", Present, OTHER_VOLUME),
    ("volumes[].cephfs", Present, OTHER_VOLUME),
    ("volumes[].cinder", Present, OTHER_VOLUME),
    (
        "volumes[].emptyDir.medium",
        Not(&["Memory"]),
        "media other than the node's disk and Memory are not supported yet",
    ),
    ("volumes[].fc", Present, OTHER_VOLUME),
    ("volumes[].flexVolume", Present, OTHER_VOLUME),
    ("volumes[].flocker", Present, OTHER_VOLUME),
    ("volumes[].gcePersistentDisk", Present, OTHER_VOLUME),
    ("volumes[].gitRepo", Present, OTHER_VOLUME),
    ("volumes[].glusterfs", Present, OTHER_VOLUME),
    ("volumes[].iscsi", Present, OTHER_VOLUME),
    ("volumes[].photonPersistentDisk", Present, OTHER_VOLUME),
    ("volumes[].portworxVolume", Present, OTHER_VOLUME),
    ("volumes[].projected.sources[].clusterTrustBundle", Present, "trust bundles are not supported yet"),
    ("volumes[].projected.sources[].podCertificate", Present, "pod certificates are not supported yet"),
    ("volumes[].quobyte", Present, OTHER_VOLUME),
    ("volumes[].rbd", Present, OTHER_VOLUME),
    ("volumes[].scaleIO", Present, OTHER_VOLUME),
    ("volumes[].storageos", Present, OTHER_VOLUME),
    ("volumes[].vsphereVolume", Present, OTHER_VOLUME),
];

/// Rejects the unsupported fields of a pod spec, unless it excludes Linux nodes.
pub(super) fn validate(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !excludes_linux(spec.value) {
        forbid_fields(spec, errors);
    }
}

/// Returns an error for each unsupported field that validation accepts only because the pod spec excludes Linux nodes.
pub fn exempted_pod_fields(spec: &Value) -> FieldErrors {
    let mut errors = FieldErrors::default();
    if excludes_linux(spec) {
        forbid_fields(&FieldRef::new("spec", spec), &mut errors);
    }
    errors
}

/// Returns whether the `os`, node selector or required node affinity of a pod spec rules out every Linux node.
fn excludes_linux(spec: &Value) -> bool {
    let mut selected = OS_LABELS.iter().filter_map(|label| meta::at(spec, &["nodeSelector", label]));
    if is_windows(spec) || selected.any(|os| os != "linux") {
        return true;
    }
    let terms = meta::list(spec, &NODE_TERMS);
    let excludes = |term| meta::list(term, &["matchExpressions"]).iter().any(requires_other_os);
    !terms.is_empty() && terms.iter().all(excludes)
}

fn requires_other_os(requirement: &Value) -> bool {
    let lists_linux = meta::list(requirement, &["values"]).iter().any(|os| os == "linux");
    let operator = if lists_linux { "NotIn" } else { "In" };
    OS_LABELS.contains(&meta::text(requirement, &["key"])) && meta::text(requirement, &["operator"]) == operator
}

/// Adds an error for each unsupported field. Container entries also apply to init and ephemeral containers.
fn forbid_fields(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    for (path, when, reason) in UNSUPPORTED_FIELDS {
        let mut reject = |at: &FieldRef<'_>| {
            if applies(when, at) {
                errors.push(at.forbidden(*reason));
            }
        };
        let Some(in_container) = path.strip_prefix("containers[].") else {
            visit(spec, path, &mut reject);
            continue;
        };
        for list in ["containers", "initContainers", "ephemeralContainers"] {
            spec.field(list).items().for_each(|container| visit(&container, in_container, &mut reject));
        }
    }
}

/// Calls `f` for each field that the path matches.
fn visit(at: &FieldRef<'_>, path: &str, f: &mut dyn FnMut(&FieldRef<'_>)) {
    let Some((first, rest)) = path.split_once('.') else { return f(&at.field(path)) };
    if let Some(list) = first.strip_suffix("[]") {
        return at.field(list).items().for_each(|item| visit(&item, rest, f));
    }
    let next = at.field(first);
    if next.is_set() {
        visit(&next, rest, f);
    }
}

fn applies(when: &RejectCondition, at: &FieldRef<'_>) -> bool {
    match when {
        Set => !is_unset(at.value),
        Present => at.is_set(),
        Not(values) => match at.value {
            Value::Null => false,
            Value::String(text) => !text.is_empty() && !values.contains(&text.as_str()),
            other => !values.contains(&other.to_string().as_str()),
        },
        Keys(prefix) => at.entries().any(|(key, _)| key.starts_with(prefix)),
    }
}

/// Returns whether a value counts as unset. Inside an object, 0 and false count as set (`runAsUser: 0`), because they
/// may be pointers in Go.
fn is_unset(value: &Value) -> bool {
    fn has_no_content(value: &Value) -> bool {
        match value {
            Value::Object(map) => map.values().all(has_no_content),
            Value::Bool(_) | Value::Number(_) => false,
            other => meta::is_empty(other),
        }
    }
    if value.is_object() { has_no_content(value) } else { meta::is_empty(value) }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{
        Container, EnvVarSource, PodSecurityContext, PodSpec, Probe, SecurityContext, Volume, VolumeMount,
        VolumeProjection,
    };
    use serde::de::{self, Deserialize, Visitor};
    use serde_json::json;

    use super::*;

    /// A deserializer that only records the field names that a struct requests.
    struct FieldNameCollector<'a>(&'a mut Vec<&'static str>);

    impl<'de> de::Deserializer<'de> for FieldNameCollector<'_> {
        type Error = de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(de::Error::custom("only structs"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            _: V,
        ) -> Result<V::Value, Self::Error> {
            self.0.extend_from_slice(fields);
            Err(de::Error::custom("seen"))
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    fn fields_of<T: for<'de> Deserialize<'de>>() -> Vec<&'static str> {
        let mut names = Vec::new();
        let _ = T::deserialize(FieldNameCollector(&mut names));
        assert!(!names.is_empty());
        names
    }

    /// Pod fields that the kubelet or scheduler implements, or that need no implementation, keyed by path prefix.
    const SUPPORTED_FIELDS: &[(&str, &[&str])] = &[
        (
            "",
            &[
                "activeDeadlineSeconds",
                "automountServiceAccountToken",
                "containers",
                "dnsConfig",
                "dnsPolicy",
                "enableServiceLinks",
                "affinity",
                "schedulerName",
                "schedulingGates",
                "topologySpreadConstraints",
                "ephemeralContainers",
                "hostAliases",
                "hostIPC",
                "hostNetwork",
                "hostPID",
                "hostname",
                "hostnameOverride",
                "imagePullSecrets",
                "initContainers",
                "nodeName",
                "nodeSelector",
                "os",
                "overhead",
                "preemptionPolicy",
                "priority",
                "priorityClassName",
                "readinessGates",
                "resources",
                "restartPolicy",
                "runtimeClassName",
                "securityContext",
                "serviceAccount",
                "serviceAccountName",
                "setHostnameAsFQDN",
                "shareProcessNamespace",
                "subdomain",
                "terminationGracePeriodSeconds",
                "tolerations",
                "volumes",
            ],
        ),
        (
            "containers[].",
            &[
                "args",
                "command",
                "env",
                "envFrom",
                "image",
                "imagePullPolicy",
                "lifecycle",
                "livenessProbe",
                "name",
                "ports",
                "readinessProbe",
                "resizePolicy",
                "resources",
                "restartPolicy",
                "restartPolicyRules",
                "securityContext",
                "startupProbe",
                "stdin",
                "stdinOnce",
                "terminationMessagePath",
                "terminationMessagePolicy",
                "tty",
                "volumeDevices",
                "volumeMounts",
                "workingDir",
            ],
        ),
        (
            "containers[].securityContext.",
            &[
                "allowPrivilegeEscalation",
                "appArmorProfile",
                "capabilities",
                "privileged",
                "procMount",
                "readOnlyRootFilesystem",
                "runAsGroup",
                "runAsNonRoot",
                "runAsUser",
                "seLinuxOptions",
                "seccompProfile",
                "windowsOptions",
            ],
        ),
        (
            "securityContext.",
            &[
                "appArmorProfile",
                "fsGroup",
                "fsGroupChangePolicy",
                "runAsGroup",
                "runAsNonRoot",
                "runAsUser",
                "seLinuxChangePolicy",
                "seLinuxOptions",
                "seccompProfile",
                "supplementalGroups",
                "supplementalGroupsPolicy",
                "sysctls",
                "windowsOptions",
            ],
        ),
        (
            "containers[].volumeMounts[].",
            &["mountPath", "mountPropagation", "name", "readOnly", "recursiveReadOnly", "subPath", "subPathExpr"],
        ),
        ("containers[].env[].valueFrom.", &["configMapKeyRef", "fieldRef", "resourceFieldRef", "secretKeyRef"]),
        (
            "containers[].livenessProbe.",
            &[
                "exec",
                "failureThreshold",
                "grpc",
                "httpGet",
                "initialDelaySeconds",
                "periodSeconds",
                "successThreshold",
                "tcpSocket",
                "terminationGracePeriodSeconds",
                "timeoutSeconds",
            ],
        ),
        (
            "volumes[].",
            &[
                "configMap",
                "csi",
                "downwardAPI",
                "emptyDir",
                "ephemeral",
                "nfs",
                "hostPath",
                "image",
                "name",
                "persistentVolumeClaim",
                "projected",
                "secret",
            ],
        ),
        ("volumes[].projected.sources[].", &["configMap", "downwardAPI", "secret", "serviceAccountToken"]),
    ];

    #[test]
    fn every_field_is_either_supported_or_rejected() {
        let structs: [(&str, Vec<&str>); 9] = [
            ("", fields_of::<PodSpec>()),
            ("containers[].", fields_of::<Container>()),
            ("containers[].securityContext.", fields_of::<SecurityContext>()),
            ("securityContext.", fields_of::<PodSecurityContext>()),
            ("containers[].volumeMounts[].", fields_of::<VolumeMount>()),
            ("containers[].env[].valueFrom.", fields_of::<EnvVarSource>()),
            ("containers[].livenessProbe.", fields_of::<Probe>()),
            ("volumes[].", fields_of::<Volume>()),
            ("volumes[].projected.sources[].", fields_of::<VolumeProjection>()),
        ];
        for (prefix, fields) in structs {
            let supported = SUPPORTED_FIELDS.iter().find(|(p, _)| *p == prefix).map_or(&[][..], |(_, fields)| *fields);
            for field in fields {
                let path = format!("{prefix}{field}");
                let below = format!("{path}.");
                let rejected = UNSUPPORTED_FIELDS.iter().any(|(row, _, _)| *row == path)
                    || (!supported.contains(&field)
                        && UNSUPPORTED_FIELDS.iter().any(|(row, _, _)| row.starts_with(&below)));
                assert!(rejected != supported.contains(&field), "{path} must be supported or rejected, not both");
            }
        }
    }

    #[test]
    fn unsupported_fields_are_rejected() {
        let container = |extra: Value| {
            let mut container = json!({"name": "c", "image": "i"});
            container.as_object_mut().expect("object").extend(extra.as_object().expect("object").clone());
            json!({"containers": [container]})
        };
        let requiring_os = |alternatives: &[(&str, &str)]| {
            let terms = alternatives.iter().map(|(operator, os)| {
                json!({"matchExpressions": [{"key": "kubernetes.io/os", "operator": operator, "values": [os]}]})
            });
            let mut spec = json!({"hostUsers": false});
            meta::set(&mut spec, &NODE_TERMS, terms.collect());
            spec
        };
        for (spec, expected) in [
            (
                json!({"initContainers": [{"resources": {"claims": [{"name": "a"}]}}]}),
                Some("spec.initContainers[0].resources.claims"),
            ),
            (json!({"initContainers": [], "hostNetwork": false, "affinity": {}, "securityContext": {}}), None),
            (json!({"hostNetwork": true, "hostPID": true, "hostIPC": true}), None),
            (
                json!({"ephemeralContainers": [{"resources": {"claims": [{"name": "a"}]}}]}),
                Some("spec.ephemeralContainers[0].resources.claims"),
            ),
            (json!({"hostUsers": true}), None),
            (json!({"hostUsers": false}), Some("spec.hostUsers")),
            (json!({"dnsPolicy": "Default", "priority": 5, "preemptionPolicy": "Never"}), None),
            (json!({"securityContext": {"runAsUser": 0, "windowsOptions": {"runAsUserName": "a"}}}), None),
            (json!({"os": {"name": "windows"}, "volumes": [{"flexVolume": {}}]}), None),
            (json!({"hostUsers": false, "nodeSelector": {"kubernetes.io/os": "windows"}}), None),
            (json!({"hostUsers": false, "nodeSelector": {"kubernetes.io/os": "linux"}}), Some("spec.hostUsers")),
            (requiring_os(&[("In", "windows"), ("NotIn", "linux")]), None),
            (requiring_os(&[("In", "windows"), ("In", "linux")]), Some("spec.hostUsers")),
            (requiring_os(&[("NotIn", "windows")]), Some("spec.hostUsers")),
            (
                json!({"volumes": [{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}),
                None,
            ),
            (
                json!({"volumes": [{"name": "v", "projected": {"sources": [{"podCertificate": {}}]}}]}),
                Some("spec.volumes[0].projected.sources[0].podCertificate"),
            ),
            (container(json!({"lifecycle": {}})), None),
            (container(json!({"securityContext": {"runAsUser": 0, "capabilities": {"drop": ["ALL"]}}})), None),
            (
                container(json!({"restartPolicyRules": [{"action": "Restart"}, {"action": "RestartAllContainers"}]})),
                Some("spec.containers[0].restartPolicyRules[1].action"),
            ),
            (
                container(json!({"resources": {"limits": {"hugepages-2Mi": "2Mi"}}})),
                Some("spec.containers[0].resources.limits"),
            ),
            (container(json!({"resources": {"limits": {"cpu": "1"}}})), None),
            (container(json!({"volumeDevices": [{"name": "a"}]})), None),
        ] {
            let mut errors = FieldErrors::default();
            validate(&FieldRef::new("spec", &spec), &mut errors);
            let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
            assert_eq!(fields, expected.into_iter().collect::<Vec<_>>(), "{spec}");
        }
    }
}
