//! Sets the sysctls that the pod network needs.
//!
//! IPv6 has two switches. `all/forwarding` makes the kernel forward packets. An interface's own `forwarding` only makes
//! it behave as a router, which ignores router advertisements. Writing the first overwrites all of the second, and
//! deletes the default routes that were learned. Leaving `accept_ra` at 2 would not be enough, because network
//! managers reset it, so the interfaces are turned back into those of a host.
//!
//! **Invariant:** interfaces that are not the cluster's, including future ones, keep their IPv6 settings.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::command::Command;
use base::task::blocking;
use objects::ip::IpFamily;

use super::links::tunnel_name;
use crate::Error;
use crate::network::NodeNetworkConfig;

const MODPROBE_TIMEOUT: Duration = Duration::from_secs(60);
const IPV6_INTERFACES: &str = "/proc/sys/net/ipv6/conf";
const IPV6_FORWARDING: &str = "/proc/sys/net/ipv6/conf/all/forwarding";
/// The value of [`IPV6_FORWARDING`] if hactl has enabled it. The kernel treats it like 1, which other programs write.
const FOR_PODS_ONLY: &str = "2";
/// How long a node waits for another node of its machine to enable forwarding.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Checks that new interfaces can have addresses of the family.
///
/// # Errors
/// Fails if IPv6 is missing or disabled. That is the operator's choice, which hactl does not override.
pub async fn check_enabled(family: IpFamily) -> Result<(), Error> {
    if family == IpFamily::V6 && !blocking(|| has_value(format!("{IPV6_INTERFACES}/default/disable_ipv6"), "0")).await {
        return Err(Error::Ipv6Disabled);
    }
    Ok(())
}

/// Sets what the rules of a family need: bridged packets pass through netfilter, and IPv4 is forwarded.
///
/// # Errors
/// Fails if a sysctl cannot be set.
pub async fn prepare(family: IpFamily) -> Result<(), Error> {
    let bridged = match family {
        IpFamily::V4 => "/proc/sys/net/bridge/bridge-nf-call-iptables",
        IpFamily::V6 => "/proc/sys/net/bridge/bridge-nf-call-ip6tables",
    };
    // A lookup in `/proc/sys` does not block.
    if !Path::new(bridged).exists() {
        // A failure shows up when the sysctl is written below.
        let _ = Command::new("modprobe", MODPROBE_TIMEOUT).arg("br_netfilter").output().await;
    }

    blocking(move || {
        if family == IpFamily::V4 {
            enable("/proc/sys/net/ipv4/ip_forward", "run as root")?;
        }
        enable(bridged, "as root: modprobe br_netfilter")
    })
    .await
}

/// Enables forwarding for the cluster's interfaces that exist. The family's rules must be in place.
///
/// # Errors
/// Fails if a sysctl cannot be set.
pub async fn enable_forwarding(network: &NodeNetworkConfig) -> Result<(), Error> {
    let family = network.family();
    let mut interfaces = Vec::from(IpFamily::ALL.map(|underlay| tunnel_name(&network.prefix, underlay)));
    interfaces.push(network.bridge.clone());

    blocking(move || {
        if family == IpFamily::V6 && has_value(IPV6_FORWARDING, "0") {
            forward_as_host()?;
        }
        interfaces.iter().try_for_each(|interface| configure_interface(family, interface))
    })
    .await
}

/// Configures an interface of the cluster, if it exists. Blocks.
fn configure_interface(family: IpFamily, interface: &str) -> Result<(), Error> {
    if family == IpFamily::V4 {
        // It inherits `default/forwarding`, whatever `ip_forward` is.
        return set_if_present(format!("/proc/sys/net/ipv4/conf/{interface}/forwarding"), "1");
    }
    // As a router, the bridge would take the tunnel's address as its Subnet-Router anycast address.
    for name in ["accept_ra", "accept_redirects", "forwarding"] {
        set_if_present(format!("{IPV6_INTERFACES}/{interface}/{name}"), "0")?;
    }
    Ok(())
}

/// Returns whether the operator or another program has enabled IPv6 forwarding.
pub async fn is_ipv6_router() -> bool {
    blocking(|| has_value(IPV6_FORWARDING, "1")).await
}

/// Disables IPv6 forwarding if hactl has enabled it.
///
/// # Errors
/// Fails if the sysctl cannot be set.
pub async fn release_forwarding() -> Result<(), Error> {
    blocking(|| if has_value(IPV6_FORWARDING, FOR_PODS_ONLY) { set_if_present(IPV6_FORWARDING, "0") } else { Ok(()) })
        .await
}

/// Enables IPv6 forwarding, and undoes its effect on the interfaces. Blocks.
fn forward_as_host() -> Result<(), Error> {
    // Any user can hold this lock, so the wait has a limit.
    let lock = File::open(IPV6_FORWARDING).map_err(Error::context(IPV6_FORWARDING))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while lock.try_lock().is_err() && Instant::now() < deadline {
        std::thread::sleep(LOCK_RETRY_INTERVAL);
    }
    if !has_value(IPV6_FORWARDING, "0") {
        return Ok(());
    }

    let hosts = host_interfaces().map_err(Error::context(IPV6_INTERFACES))?;
    let mut listening = Vec::from_iter(hosts.iter().map(|interface| interface.join("accept_ra")));
    listening.retain(|path| has_value(path, "1"));

    // The kernel spares the default routes of interfaces on which `accept_ra` is 2.
    listening.iter().try_for_each(|path| set_if_present(path, "2"))?;
    set_if_present(IPV6_FORWARDING, FOR_PODS_ONLY)?;
    hosts.iter().try_for_each(|interface| set_if_present(interface.join("forwarding"), "0"))?;
    listening.iter().try_for_each(|path| set_if_present(path, "1"))
}

/// Returns the sysctl directories of the interfaces that do not behave as routers, including `default`.
fn host_interfaces() -> io::Result<Vec<PathBuf>> {
    let mut interfaces = Vec::new();
    for entry in fs::read_dir(IPV6_INTERFACES)? {
        let path = entry?.path();
        if !path.ends_with("all") && has_value(path.join("forwarding"), "0") {
            interfaces.push(path);
        }
    }
    Ok(interfaces)
}

fn has_value(path: impl AsRef<Path>, value: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|current| current.trim() == value)
}

/// Writes only a different value, because `/proc/sys` may be read-only.
fn set(path: &Path, value: &str) -> io::Result<()> {
    if fs::read_to_string(path)?.trim() == value { Ok(()) } else { base::fs::write_kernel(path, value) }
}

fn enable(path: &str, advice: &str) -> Result<(), Error> {
    set(Path::new(path), "1").map_err(Error::context(format!("{path} must be 1 ({advice})")))
}

fn set_if_present(path: impl AsRef<Path>, value: &str) -> Result<(), Error> {
    let path = path.as_ref();
    match set(path, value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(Error::context(format!("{} must be {value}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv6Addr, SocketAddrV6};

    use socket2::{Domain, Protocol, Socket, Type};

    use super::*;
    use crate::bench::{isolated, shell, test_network};

    fn has_default_route(index: u32) -> bool {
        shell(&format!("ip -6 route show default dev eth{index} | grep 'proto ra'")).is_ok()
    }

    /// Adds the interface `eth{index}`, and advertises a router to it until it has a default route.
    fn connect_router(index: u32) {
        let setup = format!(
            "ip link add router{index} index {index} type veth peer name eth{index}
             ip link set router{index} up; ip link set eth{index} up
             ip address add fe80::{index}/64 dev router{index} nodad"
        );
        shell(&setup).expect("a link");
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).expect("a socket");
        socket.set_multicast_hops_v6(255).expect("a hop limit");
        let all_nodes = SocketAddrV6::new(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1), 0, 0, index);

        let deadline = Instant::now() + Duration::from_secs(60);
        while !has_default_route(index) {
            let sent = socket.send_to(&[134, 0, 0, 0, 64, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0], &all_nodes.into());
            assert!(Instant::now() < deadline, "eth{index} ignores router advertisements: {sent:?}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn forwarding_keeps_learned_routes_and_router_advertisements() {
        let ran = isolated(async || {
            connect_router(100);
            enable_forwarding(&test_network(IpFamily::V6)).await?;
            assert!(has_value(IPV6_FORWARDING, FOR_PODS_ONLY));
            assert!(has_default_route(100));
            assert!(has_value(format!("{IPV6_INTERFACES}/eth100/accept_ra"), "1"));
            assert!(has_value(format!("{IPV6_INTERFACES}/eth100/forwarding"), "0"));
            connect_router(200);

            release_forwarding().await?;
            assert!(has_value(IPV6_FORWARDING, "0"));
            assert!(has_default_route(100));
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_router_stays_a_router() {
        let ran = isolated(async || {
            set_if_present(IPV6_FORWARDING, "1")?;
            enable_forwarding(&test_network(IpFamily::V6)).await?;
            release_forwarding().await?;
            assert!(is_ipv6_router().await);
            assert!(has_value(format!("{IPV6_INTERFACES}/default/forwarding"), "1"));
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
