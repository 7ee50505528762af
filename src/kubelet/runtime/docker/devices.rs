//! Translates a container's devices for Docker, which resolves CDI names only since version 25, and only if its `cdi`
//! feature is on. Does no IO.

use bollard::models::{DeviceMapping, DeviceRequest, SystemInfo};

use crate::runtime::{ContainerConfig, Error, Result};

/// Drops the container's CDI names if Docker cannot resolve them.
///
/// # Errors
/// Fails if the container would then lack a device.
pub fn check_cdi(spec: &mut ContainerConfig, info: &SystemInfo) -> Result<()> {
    if info.cdi_spec_dirs.as_ref().is_some_and(|dirs| !dirs.is_empty()) {
        return Ok(());
    }
    if spec.requires_cdi {
        return Err(Error::Rejected(format!(
            "the CDI devices {} need Docker 25 or later with the feature \"cdi\"; see docs/guides/devices.md",
            spec.cdi_devices.join(", ")
        )));
    }
    spec.cdi_devices.clear();
    Ok(())
}

/// Returns the container's `HostConfig.Devices`.
pub fn mappings(spec: &ContainerConfig) -> Option<Vec<DeviceMapping>> {
    let mappings = spec.devices.iter().map(|device| DeviceMapping {
        path_on_host: Some(device.source.clone()),
        path_in_container: Some(device.target.clone()),
        cgroup_permissions: Some(device.permissions.clone()),
    });
    (!spec.devices.is_empty()).then(|| mappings.collect())
}

/// Returns the container's `HostConfig.DeviceRequests`.
pub fn requests(spec: &ContainerConfig) -> Option<Vec<DeviceRequest>> {
    if spec.cdi_devices.is_empty() {
        return None;
    }
    let device_ids = Some(spec.cdi_devices.clone());
    Some(vec![DeviceRequest { driver: Some("cdi".to_owned()), device_ids, ..Default::default() }])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cdi_names_are_passed_only_to_a_docker_that_resolves_them() {
        let mut spec =
            ContainerConfig { cdi_devices: vec!["a.io/gpu=0".into()], requires_cdi: true, ..Default::default() };
        let with_cdi = SystemInfo { cdi_spec_dirs: Some(vec!["/etc/cdi".into()]), ..Default::default() };
        check_cdi(&mut spec, &with_cdi).expect("supported");
        assert_eq!(json!(requests(&spec)), json!([{"Driver": "cdi", "DeviceIDs": ["a.io/gpu=0"]}]));

        assert!(check_cdi(&mut spec, &SystemInfo::default()).is_err());
        spec.requires_cdi = false;
        check_cdi(&mut spec, &SystemInfo::default()).expect("the device files suffice");
        assert!(requests(&spec).is_none());
    }
}
