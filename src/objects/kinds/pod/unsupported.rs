//! The one list of pod fields that the kubelet does not honour yet. A pod or template that sets one is refused (422),
//! so that nothing is silently ignored. The list only shrinks; a test holds it against the fields the API has.

use serde_json::Value;

use crate::{At, Errors, meta};

/// When a field counts as set.
enum When {
    /// It says anything but the zero value.
    Set,
    /// It is there, even if empty.
    Present,
    /// It says something else than these.
    Not(&'static [&'static str]),
    /// It is a map with a key that begins so.
    Keys(&'static str),
}

use When::{Keys, Not, Present, Set};

/// Path below the pod's spec (`[]` for every item), when it is refused, why.
type Row = (&'static str, When, &'static str);

const OTHER_VOLUME: &str =
    "no node has a driver for it; use a persistentVolumeClaim on a local directory or a Docker volume driver";
const NO_HUGE_PAGES: &str = "Docker cannot limit huge pages";
const NO_CLAIMS: &str = "dynamic resource allocation is not supported";

static ROWS: &[Row] = &[
    ("hostUsers", Not(&["true"]), "Docker has user namespaces for a whole engine only (userns-remap)"),
    ("os.name", Not(&["linux"]), "nodes run Linux"),
    ("resourceClaims", Set, NO_CLAIMS),
    ("resources", Set, "Docker limits single containers only; set them on its containers"),
    ("schedulingGroup", Set, "scheduling groups are not supported"),
    ("securityContext.windowsOptions", Set, "nodes run Linux"),
    // Containers.
    ("containers[].env[].valueFrom.fileKeyRef", Present, "variables from files are not supported yet"),
    ("containers[].resources.claims", Set, NO_CLAIMS),
    ("containers[].resources.limits", Keys("hugepages-"), NO_HUGE_PAGES),
    ("containers[].resources.requests", Keys("hugepages-"), NO_HUGE_PAGES),
    (
        "containers[].restartPolicyRules[].action",
        Not(&["Restart"]),
        "all containers of a pod are not restarted at once yet",
    ),
    ("containers[].securityContext.windowsOptions", Set, "nodes run Linux"),
    ("containers[].volumeDevices", Set, "block devices are not supported yet"),
    // Volumes.
    ("volumes[].awsElasticBlockStore", Present, OTHER_VOLUME),
    ("volumes[].azureDisk", Present, OTHER_VOLUME),
    ("volumes[].azureFile", Present, OTHER_VOLUME),
    ("volumes[].cephfs", Present, OTHER_VOLUME),
    ("volumes[].cinder", Present, OTHER_VOLUME),
    ("volumes[].csi", Present, OTHER_VOLUME),
    ("volumes[].ephemeral", Present, "no claim is made for a pod yet; use an emptyDir or a persistentVolumeClaim"),
    ("volumes[].fc", Present, OTHER_VOLUME),
    ("volumes[].flexVolume", Present, OTHER_VOLUME),
    ("volumes[].flocker", Present, OTHER_VOLUME),
    ("volumes[].gcePersistentDisk", Present, OTHER_VOLUME),
    ("volumes[].gitRepo", Present, OTHER_VOLUME),
    ("volumes[].glusterfs", Present, OTHER_VOLUME),
    ("volumes[].iscsi", Present, OTHER_VOLUME),
    ("volumes[].nfs", Present, OTHER_VOLUME),
    ("volumes[].photonPersistentDisk", Present, OTHER_VOLUME),
    ("volumes[].portworxVolume", Present, OTHER_VOLUME),
    ("volumes[].projected.sources[].clusterTrustBundle", Present, "trust bundles are not there yet"),
    ("volumes[].projected.sources[].podCertificate", Present, "pods get no certificates yet"),
    ("volumes[].quobyte", Present, OTHER_VOLUME),
    ("volumes[].rbd", Present, OTHER_VOLUME),
    ("volumes[].scaleIO", Present, OTHER_VOLUME),
    ("volumes[].storageos", Present, OTHER_VOLUME),
    ("volumes[].vsphereVolume", Present, OTHER_VOLUME),
];

/// Refuses what the list names; of init and ephemeral containers what it names of containers.
pub(super) fn validate(spec: &At<'_>, errors: &mut Errors) {
    for (path, when, reason) in ROWS {
        let mut segments: Vec<&str> = path.split('.').collect();
        let mut refuse = |segments: &[&str]| {
            visit(spec, segments, &mut |at| {
                if applies(when, at) {
                    errors.push(at.forbidden(*reason));
                }
            });
        };
        refuse(&segments);
        if segments[0] == "containers[]" {
            for list in ["initContainers[]", "ephemeralContainers[]"] {
                segments[0] = list;
                refuse(&segments);
            }
        }
    }
}

/// Calls `f` with each place the path leads to.
fn visit(at: &At<'_>, path: &[&str], f: &mut dyn FnMut(&At<'_>)) {
    let Some((first, rest)) = path.split_first() else { return };
    if let Some(list) = first.strip_suffix("[]") {
        for item in at.field(list).items() {
            visit(&item, rest, f);
        }
        return;
    }
    let next = at.field(first);
    if rest.is_empty() {
        f(&next);
    } else if next.is_set() {
        visit(&next, rest, f);
    }
}

fn applies(when: &When, at: &At<'_>) -> bool {
    match when {
        Set => !says_nothing(at.value),
        Present => at.is_set(),
        Not(values) => match at.value {
            Value::Null => false,
            Value::String(text) => !text.is_empty() && !values.contains(&text.as_str()),
            other => !values.contains(&other.to_string().as_str()),
        },
        Keys(prefix) => at.entries().any(|(key, _)| key.starts_with(prefix)),
    }
}

/// The zero value: but inside a map 0 and false say something (`runAsUser: 0`), as there they may stand for pointers.
fn says_nothing(value: &Value) -> bool {
    fn hollow(value: &Value) -> bool {
        match value {
            Value::Object(map) => map.values().all(hollow),
            Value::Bool(_) | Value::Number(_) => false,
            other => meta::is_empty(other),
        }
    }
    if value.is_object() { hollow(value) } else { meta::is_empty(value) }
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

    /// A deserializer that only looks at which fields a struct asks for.
    struct Names<'a>(&'a mut Vec<&'static str>);

    impl<'de> de::Deserializer<'de> for Names<'_> {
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
        let _ = T::deserialize(Names(&mut names));
        assert!(!names.is_empty());
        names
    }

    /// What the kubelet, the scheduler or nobody needs to honour: `enableServiceLinks`, say, adds variables only when
    /// there are Services to add.
    const HONOURED: &[(&str, &[&str])] = &[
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
                "downwardAPI",
                "emptyDir",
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
    fn every_field_is_honoured_or_refused() {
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
            let honoured = HONOURED.iter().find(|(p, _)| *p == prefix).map_or(&[][..], |(_, fields)| *fields);
            for field in fields {
                let path = format!("{prefix}{field}");
                let below = format!("{path}.");
                let refused = ROWS.iter().any(|(row, _, _)| *row == path)
                    || (!honoured.contains(&field) && ROWS.iter().any(|(row, _, _)| row.starts_with(&below)));
                assert!(refused != honoured.contains(&field), "{path} must be honoured or refused, not both");
            }
        }
    }

    #[test]
    fn what_is_refused() {
        let container = |extra: Value| {
            let mut container = json!({"name": "c", "image": "i"});
            container.as_object_mut().expect("object").extend(extra.as_object().expect("object").clone());
            json!({"containers": [container]})
        };
        for (spec, expected) in [
            (
                json!({"initContainers": [{"volumeDevices": [{"name": "a"}]}]}),
                Some("spec.initContainers[0].volumeDevices"),
            ),
            (json!({"initContainers": [], "hostNetwork": false, "affinity": {}, "securityContext": {}}), None),
            (json!({"hostNetwork": true, "hostPID": true, "hostIPC": true}), None),
            (
                json!({"ephemeralContainers": [{"volumeDevices": [{"name": "a"}]}]}),
                Some("spec.ephemeralContainers[0].volumeDevices"),
            ),
            (json!({"hostUsers": true}), None),
            (json!({"hostUsers": false}), Some("spec.hostUsers")),
            (json!({"dnsPolicy": "Default", "priority": 5, "preemptionPolicy": "Never"}), None),
            (json!({"securityContext": {"runAsUser": 0, "windowsOptions": {}}}), None),
            (
                json!({"securityContext": {"windowsOptions": {"hostProcess": true}}}),
                Some("spec.securityContext.windowsOptions"),
            ),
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
            (container(json!({"volumeDevices": [{"name": "a"}]})), Some("spec.containers[0].volumeDevices")),
        ] {
            let mut errors = Errors::default();
            validate(&At::new("spec", &spec), &mut errors);
            let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
            assert_eq!(fields, expected.into_iter().collect::<Vec<_>>(), "{spec}");
        }
    }
}
