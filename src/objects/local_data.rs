//! The one definition of *local data*: what a pod has on its node, and a pod on another node would not have.
//!
//! | Volume | Is local data |
//! |---|---|
//! | a claim that only one node can access | always |
//! | an `emptyDir`, an ephemeral claim or a `hostPath` | unless it is scratch space |
//! | any other | never |
//!
//! A volume is *scratch space* if containers write to it only in temporary folders, or if the pod says so with the
//! annotations of the cluster autoscaler (`cluster-autoscaler/utils/drain`). Unlike there, an `emptyDir` in memory can
//! be data, because it outlasts a network fault.
//!
//! **Invariant:** failover, shutdown, drain, `hactl what-if` and `hactl why` all ask [`list`].

use std::fmt;
use std::path::{Component, Path};

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, PersistentVolume, Pod, PodSpec, Volume};

/// Pod annotation. `true` makes all its volumes scratch space. `false` says that it keeps data, wherever that is.
pub const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
/// Pod annotation with the names of the volumes that are scratch space, separated by commas.
pub const SAFE_TO_EVICT_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
/// The folders whose contents a program must be able to do without, according to the Filesystem Hierarchy Standard 3.0
/// (sections 3.15, 3.18, 5.5, 5.9, 5.13 and 5.15), and POSIX shared memory.
const TEMPORARY_FOLDERS: [&str; 7] = ["/tmp", "/run", "/var/tmp", "/var/cache", "/var/lock", "/var/run", "/dev/shm"];
const HOSTNAME: &str = "kubernetes.io/hostname";

/// Where a pod keeps local data. It prints as a clause about the pod, such as `it keeps data in the volume "db"`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalData {
    /// The claim with this name, which only one node can access. The pod can run nowhere else.
    Claim(String),
    /// The `hostPath` volume with this name. The data outlasts the pod.
    HostPath(String),
    /// The `emptyDir` or ephemeral claim with this volume name. The data is deleted with the pod.
    Volume(String),
    /// The `emptyDir` in memory with this name. The data is deleted with the pod, and by a reboot.
    Memory(String),
    /// No volume is known to have data, but [`SAFE_TO_EVICT`] is `false`.
    Declared,
}

impl LocalData {
    /// Returns whether the data is deleted with the pod, so that its owner's word is enough to give it up.
    pub fn ends_with_pod(&self) -> bool {
        matches!(self, Self::Volume(_) | Self::Memory(_))
    }

    /// Returns the annotation, as `key: "value"`, that declares this to be scratch space, or `None` if none can.
    pub fn opt_out(&self) -> Option<String> {
        match self {
            Self::Claim(_) => None,
            Self::HostPath(_) | Self::Volume(_) | Self::Memory(_) | Self::Declared => {
                Some(format!("{SAFE_TO_EVICT}: \"true\""))
            }
        }
    }

    /// Returns whether a pod that stays on its node still has the data after a reboot.
    pub fn outlasts_reboot(&self) -> bool {
        !matches!(self, Self::Memory(_))
    }
}

impl fmt::Display for LocalData {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim(name) => write!(out, "its claim {name:?} is on its node"),
            Self::HostPath(name) => write!(out, "it writes to the hostPath volume {name:?}"),
            Self::Volume(name) | Self::Memory(name) => write!(out, "it keeps data in the volume {name:?}"),
            Self::Declared => write!(out, "it is annotated as not safe to evict"),
        }
    }
}

/// Returns a pod's local data in the order of the variants of [`LocalData`], so the most lasting comes first.
///
/// `is_local_claim` gets the name of a claim in the pod's namespace, and says whether its volume [`is_on_node`].
pub fn list(pod: &Pod, is_local_claim: impl Fn(&str) -> bool) -> Vec<LocalData> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let annotation = |key: &str| pod.metadata.annotations.as_ref()?.get(key).map(String::as_str);
    let is_scratch = |volume: &Volume| {
        let mut declared = annotation(SAFE_TO_EVICT_VOLUMES).unwrap_or_default().split(',');
        annotation(SAFE_TO_EVICT) == Some("true")
            || declared.any(|name| name.trim() == volume.name)
            || !is_written(spec, volume)
    };

    let mut found = Vec::new();
    for volume in spec.volumes.iter().flatten() {
        if let Some(claim) = &volume.persistent_volume_claim {
            if is_local_claim(&claim.claim_name) {
                found.push(LocalData::Claim(claim.claim_name.clone()));
            }
        } else if !is_scratch(volume) {
            found.extend(data_in(volume));
        }
    }
    if annotation(SAFE_TO_EVICT) == Some("false") {
        found.push(LocalData::Declared);
    }
    found.sort();
    found
}

/// Returns what a volume holds if it is neither a claim nor scratch space.
fn data_in(volume: &Volume) -> Option<LocalData> {
    let name = volume.name.clone();
    if volume.host_path.is_some() {
        Some(LocalData::HostPath(name))
    } else if volume.empty_dir.as_ref().is_some_and(|source| source.medium.as_deref() == Some("Memory")) {
        Some(LocalData::Memory(name))
    } else if volume.empty_dir.is_some() || volume.ephemeral.is_some() {
        Some(LocalData::Volume(name))
    } else {
        None
    }
}

/// Returns whether a volume's node affinity selects only the node with this name and this `kubernetes.io/hostname`.
pub fn is_on_node(volume: &PersistentVolume, name: &str, hostname: &str) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let Some(selector) = affinity.and_then(|affinity| affinity.required.as_ref()) else { return false };
    selects_only_node(selector, name, hostname)
}

/// Returns whether each term of a selector requires the node with this name and this `kubernetes.io/hostname`.
pub fn selects_only_node(selector: &NodeSelector, name: &str, hostname: &str) -> bool {
    let requires = |requirements: &Option<Vec<NodeSelectorRequirement>>, key: &str, value: &str| {
        let mut requirements = requirements.iter().flatten();
        requirements
            .any(|one| one.key == key && one.operator == "In" && one.values.as_deref().unwrap_or_default() == [value])
    };
    let terms = &selector.node_selector_terms;
    !terms.is_empty()
        && terms.iter().all(|term| {
            requires(&term.match_fields, "metadata.name", name) || requires(&term.match_expressions, HOSTNAME, hostname)
        })
}

/// Returns whether a container can write to the volume outside the temporary folders.
fn is_written(spec: &PodSpec, volume: &Volume) -> bool {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true) && !is_temporary(&mount.mount_path))
}

fn is_temporary(path: &str) -> bool {
    // The runtime resolves a relative path from the root.
    let path = Path::new("/").join(path);
    let leaves_folder = path.components().any(|component| component == Component::ParentDir);
    !leaves_folder && TEMPORARY_FOLDERS.iter().any(|folder| path.starts_with(folder))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the local data of a pod that has this mount of the volume `v`. Only the claim `local` is on its node.
    fn check(mut volume: Value, mut mount: Value, annotations: &Value) -> Option<LocalData> {
        volume["name"] = "v".into();
        mount["name"] = "v".into();
        let spec = json!({"volumes": [volume], "containers": [{"name": "c", "volumeMounts": [mount]}]});
        let pod = json!({"metadata": {"annotations": annotations}, "spec": spec});
        list(&serde_json::from_value(pod).expect("a pod"), |claim| claim == "local").pop()
    }

    #[test]
    fn temporary_folders_and_read_only_mounts_hold_no_data() {
        for (path, is_read_only, has_data) in [
            ("/data", false, true),
            ("/data", true, false),
            ("/tmp", false, false),
            ("tmp/", false, false),
            ("/var/cache/nginx", false, false),
            ("/var/run/postgresql", false, false),
            ("/dev/shm", false, false),
            ("/tmpdata", false, true),
            ("/tmp/../data", false, true),
            ("/var", false, true),
            ("/app/tmp", false, true),
        ] {
            let mount = json!({"mountPath": path, "readOnly": is_read_only});
            for volume in [json!({"emptyDir": {"medium": "Memory"}}), json!({"hostPath": {"path": "/srv"}})] {
                assert_eq!(check(volume, mount.clone(), &json!({})).is_some(), has_data, "{mount}");
            }
        }
    }

    #[test]
    fn the_source_and_the_annotations_decide() {
        let claim = |name: &str| json!({"persistentVolumeClaim": {"claimName": name}});
        let empty_dir = || json!({"emptyDir": {}});
        let own = || Some(LocalData::Volume("v".into()));
        for (volume, annotations, expected) in [
            (empty_dir(), json!({}), own()),
            (json!({"ephemeral": {}}), json!({}), own()),
            (json!({"emptyDir": {"medium": "Memory"}}), json!({}), Some(LocalData::Memory("v".into()))),
            (json!({"hostPath": {"path": "/srv"}}), json!({}), Some(LocalData::HostPath("v".into()))),
            (json!({"configMap": {"name": "c"}}), json!({}), None),
            (claim("shared"), json!({}), None),
            (claim("local"), json!({SAFE_TO_EVICT: "true"}), Some(LocalData::Claim("local".into()))),
            (empty_dir(), json!({SAFE_TO_EVICT: "true"}), None),
            (empty_dir(), json!({SAFE_TO_EVICT_VOLUMES: "u, v"}), None),
            (empty_dir(), json!({SAFE_TO_EVICT_VOLUMES: "vv"}), own()),
            (claim("shared"), json!({SAFE_TO_EVICT: "false"}), Some(LocalData::Declared)),
        ] {
            let found = check(volume.clone(), json!({"mountPath": "/data"}), &annotations);
            assert_eq!(found, expected, "{volume} {annotations}");
        }
    }

    #[test]
    fn one_mount_outside_the_temporary_folders_is_enough() {
        let container = |path: &str| json!([{"name": "c", "volumeMounts": [{"name": "v", "mountPath": path}]}]);
        let volumes = json!([{"name": "v", "emptyDir": {}}]);
        let spec = json!({"volumes": volumes, "containers": container("/tmp"), "initContainers": container("/data")});
        let pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
        assert_eq!(list(&pod, |_| false), [LocalData::Volume("v".into())]);
    }
}
