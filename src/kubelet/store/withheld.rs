//! Handles pods whose ConfigMaps and Secrets exceed their budget, so that the masters withhold some of them.
//!
//! Such a pod does not start. If it runs already, it keeps running. A withheld object must not pass for an absent
//! `optional` one, which would empty a volume or drop a variable, so every reference of such a pod counts as required.

use k8s_openapi::api::core::v1 as core;

/// Makes the pod's volume sources required. A volume whose required source is missing keeps its files.
pub fn require_volume_sources(pod: &mut core::Pod) {
    for volume in pod.spec.iter_mut().flat_map(|spec| spec.volumes.iter_mut().flatten()) {
        volume.config_map.iter_mut().for_each(|source| source.optional = None);
        volume.secret.iter_mut().for_each(|source| source.optional = None);
        for projection in volume.projected.iter_mut().flat_map(|projected| projected.sources.iter_mut().flatten()) {
            projection.config_map.iter_mut().for_each(|source| source.optional = None);
            projection.secret.iter_mut().for_each(|source| source.optional = None);
        }
    }
}

/// Makes the sources of the container's variables required.
pub fn require_env_sources(container: &mut core::Container) {
    for from in container.env_from.iter_mut().flatten() {
        from.config_map_ref.iter_mut().for_each(|source| source.optional = None);
        from.secret_ref.iter_mut().for_each(|source| source.optional = None);
    }
    for from in container.env.iter_mut().flatten().filter_map(|variable| variable.value_from.as_mut()) {
        from.config_map_key_ref.iter_mut().for_each(|source| source.optional = None);
        from.secret_key_ref.iter_mut().for_each(|source| source.optional = None);
    }
}
