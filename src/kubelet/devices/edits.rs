//! Validates a plugin's response to `Allocate`, and applies it to a container's configuration. Does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use prost::Message;
use rpc::device_plugin::ContainerAllocateResponse;
use serde::{Deserialize, Serialize};

use super::error::DeviceError;
use crate::runtime::{ContainerConfig, ContainerDevice, ContainerMount};

const MAX_RESPONSE_BYTES: usize = 128 << 10;
/// The prefix of the annotations in which older plugins list CDI names.
const CDI_ANNOTATION: &str = "cdi.k8s.io/";

/// What a plugin adds to a container. It is part of the device checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerEdits {
    /// The names and values of environment variables.
    pub env: BTreeMap<String, String>,
    mounts: Vec<ContainerMount>,
    devices: Vec<ContainerDevice>,
    cdi_devices: BTreeSet<String>,
}

fn require(is_met: bool, rule: &'static str) -> Result<(), DeviceError> {
    if is_met { Ok(()) } else { Err(DeviceError::Invalid(rule)) }
}

fn is_absolute(path: &str) -> bool {
    path.starts_with('/') && !path.contains('\0')
}

impl ContainerEdits {
    /// Converts a plugin's response.
    ///
    /// # Errors
    /// Fails if the response is too large or has a malformed field.
    pub fn parse(response: ContainerAllocateResponse) -> Result<Self, DeviceError> {
        require(response.encoded_len() <= MAX_RESPONSE_BYTES, "container_responses: must have at most 128 KiB")?;
        let mut edits = Self::default();

        for (name, value) in response.envs {
            require(!name.is_empty() && !name.contains(['=', '\0']), "envs: invalid name")?;
            require(!value.contains('\0'), "envs: invalid value")?;
            edits.env.insert(name, value);
        }

        for mount in response.mounts {
            let source = mount.host_path;
            let target = mount.container_path;
            require(is_absolute(&source) && is_absolute(&target), "mounts: paths must be absolute")?;
            edits.mounts.push(ContainerMount { source, target, read_only: mount.read_only, propagation: None });
        }

        for device in response.devices {
            let source = device.host_path;
            let target = device.container_path;
            let permissions = device.permissions;
            let is_valid = !permissions.is_empty() && permissions.chars().all(|letter| "rwm".contains(letter));
            require(is_valid, "devices: permissions must consist of r, w and m")?;
            require(is_absolute(&source) && is_absolute(&target), "devices: paths must be absolute")?;
            edits.devices.push(ContainerDevice { source, target, permissions });
        }

        edits.cdi_devices.extend(response.cdi_devices.into_iter().map(|device| device.name));
        for (_, names) in response.annotations.iter().filter(|(key, _)| key.starts_with(CDI_ANNOTATION)) {
            edits.cdi_devices.extend(names.split(',').map(str::to_owned));
        }
        for name in &edits.cdi_devices {
            let is_qualified = name.split_once('=').is_some_and(|(kind, id)| kind.contains('/') && !id.is_empty());
            require(is_qualified, "cdi_devices: names must have the form vendor/class=name")?;
        }
        Ok(edits)
    }

    /// Adds the mounts and devices to a container. The paths that it already has take precedence.
    pub fn apply(self, config: &mut ContainerConfig) {
        // Some plugins describe each device in both ways, for runtimes without CDI.
        config.requires_cdi |= !self.cdi_devices.is_empty() && self.devices.is_empty();
        config.cdi_devices.extend(self.cdi_devices);

        for mount in self.mounts {
            if config.mounts.iter().all(|other| Path::new(&other.target) != Path::new(&mount.target)) {
                config.mounts.push(mount);
            }
        }
        for device in self.devices {
            if config.devices.iter().all(|other| other.target != device.target) {
                config.devices.push(device);
            }
        }
    }
}
