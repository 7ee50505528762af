//! Longhorn. The sources that are named here are those of longhorn-manager 1.12.

use std::time::Duration;

use serde_json::Value;
use state::{Key, Record, Resource, State};

use super::LastingPod;
use crate::object::{json, record};
use crate::storage;
use crate::storage::csi::CsiVolume;

/// The name of Longhorn's CSI driver.
pub const DRIVER: &str = "driver.longhorn.io";
/// The controllers of the pods in which the engines of a node's volumes run.
pub const INSTANCE_MANAGERS: Resource<'static> = Resource::new("longhorn.io", "instancemanagers");
/// The records of processes and data that belong to no volume any more. Deleting one removes what it names.
pub const ORPHANS: Resource<'static> = Resource::new("longhorn.io", "orphans");
/// Longhorn's own records of its volumes.
pub const VOLUMES: Resource<'static> = Resource::new("longhorn.io", "volumes");
/// Longhorn's settings, one in each object.
pub const SETTINGS: Resource<'static> = Resource::new("longhorn.io", "settings");
/// The default and the minimum of the setting `engine-replica-timeout`.
const MIN_REPLICA_TIMEOUT: Duration = Duration::from_secs(8);

/// Longhorn keeps the PodDisruptionBudget of a node's instance manager for as long as an engine runs there. Describes
/// an engine that a drain cannot end, and how a user can. Source: `canDeleteInstanceManagerPDB`.
pub fn explain_budget(state: &State, owner: &Key, lasting: &[LastingPod<'_>]) -> Option<String> {
    if Resource::of(owner) != INSTANCE_MANAGERS {
        return None;
    }
    if let Some(orphan) = orphaned_engine(state, owner) {
        let command = format!("kubectl delete orphans.longhorn.io {} -n {}", orphan.name, orphan.namespace);
        return Some(format!("Longhorn keeps it for an orphaned engine; stop that with `{command}`"));
    }
    let holder = lasting.iter().find(|pod| needs_local_engine(state, pod.key, pod.current))?;
    Some(format!("Longhorn keeps it for the volume of {}", holder.description))
}

/// Returns an Orphan for an engine that a failover has left in this instance manager. Unreadable ones are skipped.
fn orphaned_engine<'a>(state: &'a State, manager: &Key) -> Option<&'a Key> {
    let is_engine = |orphan: &Record| {
        let Some(orphan) = record::parse_or_skip(orphan) else { return false };
        json::text(&orphan, "spec.orphanType") == "engine-instance"
            && json::text(&orphan, "spec.parameters.InstanceManager") == manager.name
    };
    let mut orphans = state.list(ORPHANS, Some(manager.namespace.as_str()));
    let (key, _) = orphans.find(|(_, orphan)| orphan.header.deletion_ms == 0 && is_engine(orphan))?;
    Some(key)
}

/// Returns whether one of a pod's volumes has its engine on the pod's node. That of a shared volume may run anywhere.
fn needs_local_engine(state: &State, key: &Key, pod: &Record) -> bool {
    let volumes = storage::claims_of(&key.namespace, pod).filter_map(|claim| storage::volume_of(state.get(&claim)?));
    volumes.filter_map(|volume| state.get(&volume)).any(|volume| {
        let Ok(Some(volume)) = CsiVolume::from_record(volume) else { return false };
        volume.driver == DRIVER && !volume.allows_multi_attach
    })
}

/// Describes a volume that lacks a replica. One whose replica fits on no node is left out, because it stays degraded.
pub fn rebuilding(state: &State) -> Option<String> {
    let is_rebuilding = |volume: &Record| {
        let Some(volume) = record::parse_or_skip(volume) else { return false };
        json::text(&volume, "status.robustness") == "degraded"
            && json::condition_status(&volume, "Scheduled") != "False"
    };
    let mut volumes = state.list(VOLUMES, None).filter(|(_, volume)| record::mentions(volume, "degraded"));
    let (key, _) = volumes.find(|(_, volume)| is_rebuilding(volume))?;
    Some(format!("Longhorn is still rebuilding the volume {}", key.name))
}

/// Returns the time after which an engine gives up the replicas that it cannot reach, and writes to the others alone.
pub fn replica_timeout(state: &State) -> Duration {
    let settings = state.list(SETTINGS, None).filter(|(key, _)| key.name == "engine-replica-timeout");
    let seconds = settings.map(|(_, setting)| shortest_seconds(setting).unwrap_or(0)).min();
    Duration::from_secs(seconds.unwrap_or(0)).max(MIN_REPLICA_TIMEOUT)
}

/// A setting's value is a number, or JSON with a number for each data engine, such as `{"v1":"8","v2":"8"}`.
fn shortest_seconds(setting: &Record) -> Option<u64> {
    let setting = record::parse_or_skip(setting)?;
    match serde_json::from_str(json::text(&setting, "value")).ok()? {
        Value::Object(engines) => engines.values().map(|value| value.as_str()?.parse().ok()).min()?,
        value => value.as_u64(),
    }
}

/// Warns of a Deployment that runs Longhorn's deployer without the kubelet's directory. The deployer would read that
/// from the command line of a process named `kubelet` or `k3s`, and fail without one. Source: `app/get_proc_arg.go`.
pub fn deployer_warning(deployment: &Value) -> Option<String> {
    let index = json::items(deployment, "spec.template.spec.containers").iter().position(lacks_root_dir)?;
    Some(format!(
        "spec.template.spec.containers[{index}].env: Longhorn finds no process named kubelet and will not deploy its \
         CSI driver; set KUBELET_ROOT_DIR, or the chart's csi.kubeletRootDir, to the nodes' root-dir (by default \
         /var/lib/kubelet)"
    ))
}

fn lacks_root_dir(container: &Value) -> bool {
    let words = json::items(container, "command").iter().chain(json::items(container, "args"));
    let words = Vec::from_iter(words.filter_map(Value::as_str));
    if !words.contains(&"longhorn-manager") || !words.contains(&"deploy-driver") {
        return false;
    }

    let has_flag = words.iter().any(|word| word.starts_with("--kubelet-root-dir"));
    let has_variable = json::items(container, "env").iter().any(|variable| variable["name"] == "KUBELET_ROOT_DIR");
    !has_flag && !has_variable && json::items(container, "envFrom").is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{deployment, with};

    #[test]
    fn a_deployer_without_the_root_directory_is_warned_of() {
        for (field, value, is_warned) in [
            ("env", json!([{"name": "NODE_NAME", "value": "a"}]), true),
            ("env", json!([{"name": "KUBELET_ROOT_DIR", "value": "/var/lib/kubelet"}]), false),
            ("envFrom", json!([{"configMapRef": {"name": "settings"}}]), false),
            ("args", json!(["--kubelet-root-dir=/var/lib/kubelet"]), false),
            ("command", json!(["longhorn-manager", "-d", "daemon"]), false),
        ] {
            let deployer = json!({"name": "c", "image": "i", "command": ["longhorn-manager", "-d", "deploy-driver"]});
            let containers = json!([with(deployer, field, value)]);
            let object = with(deployment("deployer", 1), "spec.template.spec.containers", containers);
            assert_eq!(deployer_warning(&object).is_some(), is_warned, "{field}");
        }
    }
}
