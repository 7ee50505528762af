//! Finds Docker's cgroup driver, and checks that Docker and the kubelet see the same cgroups.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bollard::models::SystemInfoCgroupDriverEnum;
use tokio::net::UnixStream;

use super::DockerRuntime;
use crate::runtime::{CgroupDriver, Error, Result};
use crate::util::{blocking, cgroupfs};

impl DockerRuntime {
    /// Implements [`crate::runtime::RuntimeService::cgroup_driver`]. Docker is asked once after each of its starts.
    pub(super) async fn find_cgroup_driver(&self) -> Result<CgroupDriver> {
        let known = *self.known_cgroup_driver.lock();
        if let Some(driver) = known {
            return Ok(driver);
        }

        let socket = UnixStream::connect(self.host.trim_start_matches("unix://")).await;
        let daemon = socket.and_then(|socket| socket.peer_cred()).map_err(|error| self.unavailable(&error))?;
        let pid = daemon.pid().unwrap_or(0);
        let is_shared = blocking::call(move || shares_cgroups(pid)).await;
        if !is_shared.map_err(|panic| Error::Rejected(panic.to_string()))? {
            return Err(Error::Rejected(format!("hactl and Docker do not see the same {}", cgroupfs::ROOT)));
        }

        let info = self.client().await?.info().await.map_err(|error| self.error(error))?;
        let driver = match info.cgroup_driver {
            Some(SystemInfoCgroupDriverEnum::CGROUPFS) => CgroupDriver::Cgroupfs,
            Some(SystemInfoCgroupDriverEnum::SYSTEMD) => CgroupDriver::Systemd,
            _ => return Err(Error::Rejected("Docker has no cgroup driver".to_owned())),
        };
        *self.known_cgroup_driver.lock() = Some(driver);
        Ok(driver)
    }
}

/// Returns whether a process has the same cgroup at the top of the hierarchy as this one. In a container, that is the
/// container's own cgroup, and Docker would not put pods into those that are created below it. Blocks.
fn shares_cgroups(pid: i32) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let own = cgroupfs::hierarchy("cpu");
    let other = format!("/proc/{pid}/root{}", own.display());
    identity(&own).is_some_and(|own| Some(own) == identity(Path::new(&other)))
}
