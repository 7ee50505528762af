//! systemd's file descriptor store (`sd_notify(3)`, `sd_listen_fds(3)`), which keeps the listening sockets open while
//! both processes of the unit are dead.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{FromRawFd as _, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::notify::{Notifier, SOCKET_VARIABLE};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use objects::ip::IpFamily;

use super::listeners::{DataplaneListeners, stored_names};

/// `SD_LISTEN_FDS_START`.
const FIRST_DESCRIPTOR: RawFd = 3;
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes the sockets that systemd passed to this process. Call it before other programs are started, which would
/// inherit them.
pub fn take_stored_listeners() -> Option<DataplaneListeners> {
    static TAKEN: AtomicBool = AtomicBool::new(false);
    let variable = |name| std::env::var(name).ok();
    if variable("LISTEN_PID")?.parse() != Ok(std::process::id()) || TAKEN.swap(true, Ordering::Relaxed) {
        return None;
    }
    let count = variable("LISTEN_FDS")?.parse().ok()?;
    let names = variable("LISTEN_FDNAMES")?;
    let mut passed = BTreeMap::new();
    for (name, descriptor) in names.split(':').zip(FIRST_DESCRIPTOR..).take(count) {
        // SAFETY: systemd opened this descriptor for this very process, and `TAKEN` lets only one call own it.
        let descriptor = unsafe { OwnedFd::from_raw_fd(descriptor) };
        if fcntl(&descriptor, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).is_ok() {
            passed.insert(name.to_owned(), descriptor);
        }
    }
    let mut descriptors = Vec::new();
    for family in IpFamily::ALL {
        descriptors.extend(stored_names(family).iter().map_while(|name| passed.remove(name)));
    }
    DataplaneListeners::from_descriptors(descriptors)
        .inspect_err(|error| tracing::warn!(%error, "ignoring the sockets from systemd's file descriptor store"))
        .ok()
}

/// Logs a warning when this process is a systemd service without a store, as under a hand-written unit file.
pub fn warn_if_store_is_missing() {
    // The variable alone is also inherited by whatever a service starts.
    let is_service = std::env::var_os("INVOCATION_ID").is_some() && std::os::unix::process::parent_id() == 1;
    if is_service && std::env::var_os(SOCKET_VARIABLE).is_none() {
        tracing::warn!(
            "systemd cannot keep the DNS, API and Ingress sockets open when all of hactl's processes are killed; run \
             `systemctl edit hactl`, add FileDescriptorStoreMax=16 and NotifyAccess=main to [Service], and restart hactl"
        );
    }
}

/// Replaces the sockets in the store. Does nothing when systemd did not start this process. Blocks.
pub fn store_listeners(listeners: &DataplaneListeners) -> io::Result<()> {
    let Some(address) = std::env::var_os(SOCKET_VARIABLE) else { return Ok(()) };
    let notifier = Notifier::new(&address, SEND_TIMEOUT)?;
    for (name, descriptor) in IpFamily::ALL.into_iter().flat_map(stored_names).zip(listeners.descriptors()) {
        notifier.send(&format!("FDSTOREREMOVE=1\nFDNAME={name}"), &[])?;
        notifier.send(&format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}"), &[descriptor])?;
    }
    Ok(())
}
