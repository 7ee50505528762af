//! Classifies the containers of a pod spec as main, init, sidecar or ephemeral containers. Does no IO.

use k8s_openapi::api::core::v1 as core;

use crate::runtime::ContainerRole;

/// Returns the pod's main containers (`spec.containers`).
pub fn main_containers(pod: &core::Pod) -> &[core::Container] {
    pod.spec.as_ref().map(|spec| spec.containers.as_slice()).unwrap_or_default()
}

/// Returns the pod's init containers in order, including sidecars.
pub fn init_containers(pod: &core::Pod) -> &[core::Container] {
    pod.spec.as_ref().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default()
}

/// Returns whether an init container is a sidecar, which keeps running next to the main containers.
pub fn is_sidecar(init: &core::Container) -> bool {
    init.restart_policy.as_deref() == Some("Always")
}

/// Returns the pod's sidecars: the init containers with `restartPolicy: Always`.
pub fn sidecars(pod: &core::Pod) -> impl Iterator<Item = &core::Container> {
    init_containers(pod).iter().filter(|init| is_sidecar(init))
}

/// Returns the containers that run for the pod's whole lifetime: the sidecars, then the main containers.
pub fn long_running_containers(pod: &core::Pod) -> impl Iterator<Item = &core::Container> {
    sidecars(pod).chain(main_containers(pod))
}

/// Returns the role of the named container in the pod. An unknown name counts as ephemeral.
pub fn role(pod: &core::Pod, name: &str) -> ContainerRole {
    let init = init_containers(pod).iter().enumerate().find(|(_, init)| init.name == name);
    match init {
        Some((index, init)) if is_sidecar(init) => ContainerRole::Sidecar(index),
        Some(_) => ContainerRole::Init,
        None if main_containers(pod).iter().any(|main| main.name == name) => ContainerRole::Main,
        None => ContainerRole::Ephemeral,
    }
}

/// Returns the pod's `terminationGracePeriodSeconds`, or the default of 30.
pub fn grace_seconds(pod: &core::Pod) -> i64 {
    pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(30)
}
