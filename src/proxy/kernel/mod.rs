//! Reads and changes the kernel's network configuration. The decisions are made in other modules.

pub mod backends;
pub mod conntrack;
pub mod links;
pub mod monitor;
pub mod netfilter;
pub mod nft;
mod wireguard;

use std::time::Duration;

use base::command::Command;
use base::task::blocking;

use crate::Error;

const MODPROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// Enables IP forwarding and makes bridged packets pass through netfilter (`br_netfilter`).
///
/// # Errors
/// Fails if a sysctl cannot be set.
pub async fn prepare() -> Result<(), Error> {
    const BRIDGED: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
    if tokio::fs::metadata(BRIDGED).await.is_err() {
        // A failure shows up when the sysctl is written below.
        let _ = Command::new("modprobe", MODPROBE_TIMEOUT).arg("br_netfilter").output().await;
    }
    for (path, advice) in
        [("/proc/sys/net/ipv4/ip_forward", "run as root"), (BRIDGED, "as root: modprobe br_netfilter")]
    {
        if !tokio::fs::read(path).await.is_ok_and(|value| value.starts_with(b"1")) {
            enable_sysctl(path).await.map_err(Error::context(format!("{path} must be 1 ({advice})")))?;
        }
    }
    Ok(())
}

/// Enables forwarding on an interface of the cluster, which inherits `net.ipv4.conf.default.forwarding` whatever
/// `ip_forward` is. An interface that does not exist is no error.
pub async fn enable_forwarding(interface: &str) -> Result<(), Error> {
    let path = format!("/proc/sys/net/ipv4/conf/{interface}/forwarding");
    if tokio::fs::read(&path).await.is_ok_and(|value| value.starts_with(b"0")) {
        enable_sysctl(&path).await.map_err(Error::context(format!("{path} must be 1")))?;
    }
    Ok(())
}

async fn enable_sysctl(path: &str) -> std::io::Result<()> {
    let path = path.to_owned();
    blocking(move || base::fs::write_kernel(path, "1")).await
}
