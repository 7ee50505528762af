//! Inspects a process's network namespace, configures IPv6 in it, and opens a TCP connection from inside it, which is
//! the only way to reach a pod's loopback interface.
//!
//! **Invariant:** only a dedicated thread enters the namespace, and it exits once its work is done. Shared threads
//! never change their namespace.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST};
use rtnetlink::packet_route::rule::RuleAction;
use rtnetlink::{Handle, RouteMessageBuilder, RuleMessageBuilder};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::types::SecondaryNetwork;

/// Timeout for connecting to a port of a pod.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a new address to become usable, for which the kernel waits until the link is up.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Priority of the routing rule that the kernel creates for the main table.
const MAIN_RULE_PRIORITY: u32 = 32766;

/// An error from connecting to a port inside a pod's network namespace.
#[derive(Debug)]
pub enum NetnsConnectError {
    /// This process cannot see the network namespace or is not permitted to enter it.
    Enter(io::Error),
    /// The connection to the port failed.
    Connect(io::Error),
}

/// Returns whether the kernel supports IPv6, even if it is turned off for the node's own interfaces.
pub fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6/conf/lo").exists()
}

/// Returns whether the process's network namespace has the address. This blocks.
pub fn has_ipv6_address(pid: i32, address: Ipv6Addr) -> bool {
    let digits = hex::encode(address.octets());
    // A kernel without IPv6 has no such file.
    let addresses = std::fs::read_to_string(format!("/proc/{pid}/net/if_inet6"));
    addresses.is_ok_and(|addresses| addresses.lines().any(|line| line.starts_with(&digits)))
}

/// Connects to a port on the loopback interface of the process's network namespace.
///
/// # Errors
/// Fails if the namespace cannot be entered or the connection fails.
pub async fn connect(pid: i32, port: u16) -> Result<TcpStream, NetnsConnectError> {
    let stream = run_inside(pid, move || connect_to_loopback(port)).await.map_err(NetnsConnectError::Enter)??;
    stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).map_err(NetnsConnectError::Connect)
}

/// Runs `work` on a new thread in the process's network namespace. Fails if the namespace cannot be entered.
async fn run_inside<T: Send + 'static>(pid: i32, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let run = move || -> io::Result<T> {
        setns(File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    };
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("pod-network".to_owned()).spawn(move || drop(sender.send(run())))?;
    result.await.map_err(|_| io::Error::other("the thread ended early"))?
}

fn connect_to_loopback(port: u16) -> Result<std::net::TcpStream, NetnsConnectError> {
    let to = |address: SocketAddr| std::net::TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
    let first = to((Ipv4Addr::LOCALHOST, port).into());
    // Some programs listen only on IPv6. If both attempts fail, the IPv4 error is more useful.
    first.or_else(|error| to((Ipv6Addr::LOCALHOST, port).into()).map_err(|_| error)).map_err(NetnsConnectError::Connect)
}

/// Turns on IPv6 on the pod's interface in the process's network namespace, and adds its address and default route.
///
/// # Errors
/// Fails if the namespace cannot be entered, lacks the primary address, or rejects a step. IPv6 is then off again.
pub async fn add_secondary_address(pid: i32, network: SecondaryNetwork) -> io::Result<()> {
    let configure = move || -> io::Result<()> {
        let interface = interface_with(network.primary)?;
        let result = configure_interface(&interface, network);
        if result.is_err() {
            set_ipv6_option(&interface, "disable_ipv6", true)?;
        }
        result
    };
    run_inside(pid, configure).await?
}

/// Returns the name of the interface that has the address. This also proves that the thread is in the pod's namespace.
fn interface_with(address: Ipv4Addr) -> io::Result<String> {
    for entry in nix::ifaddrs::getifaddrs()? {
        if entry.address.and_then(|own| Some(own.as_sockaddr_in()?.ip())) == Some(address) {
            return Ok(entry.interface_name);
        }
    }
    Err(io::Error::other(format!("no interface has the address {address}")))
}

fn configure_interface(interface: &str, network: SecondaryNetwork) -> io::Result<()> {
    // Another pod must not become this pod's router (CVE-2020-10749).
    set_ipv6_option(interface, "accept_ra", false)?;
    set_ipv6_option(interface, "accept_redirects", false)?;
    // Neighbours may still cache the MAC address of the address's previous pod. `ndisc_notify` corrects them, but not
    // for an address with the flag `nodad`, so duplicate address detection is turned off here instead.
    set_ipv6_option("all", "accept_dad", false)?;
    set_ipv6_option(interface, "accept_dad", false)?;
    set_ipv6_option(interface, "ndisc_notify", true)?;
    set_ipv6_option(interface, "disable_ipv6", false)?;

    let index = nix::net::if_::if_nametoindex(interface)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(add_address_and_route(index, network))?;
    wait_until_usable(network.address.addr())
}

fn set_ipv6_option(interface: &str, name: &str, is_on: bool) -> io::Result<()> {
    let path = format!("/proc/sys/net/ipv6/conf/{interface}/{name}");
    let value = if is_on { b"1" } else { b"0" };
    let written = File::options().write(true).open(&path).and_then(|mut file| file.write_all(value));
    written.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
}

async fn add_address_and_route(index: u32, network: SecondaryNetwork) -> io::Result<()> {
    let SecondaryNetwork { address, gateway, .. } = network;
    let route = RouteMessageBuilder::<Ipv6Addr>::new_static().gateway(gateway).output_interface(index).build();
    let (connection, handle, _) = rtnetlink::new_connection()?;
    let requests = async {
        prohibit_forged_sources(&handle, network).await?;
        handle.address().replace_ip(index, address.addr().into(), address.prefix_len()).execute().await?;
        handle.route().replace(route).execute().await
    };
    tokio::select! {
        result = requests => result.map_err(io::Error::other),
        ended = connection => Err(ended.map_or_else(io::Error::other, |()| io::Error::other("the netlink connection closed"))),
    }
}

/// Keeps the pod from posing as a neighbour, which the node could not detect. In IPv6, `IP_FREEBIND` lets a process
/// without any capability send from any address.
async fn prohibit_forged_sources(handle: &Handle, network: SecondaryNetwork) -> Result<(), rtnetlink::Error> {
    let own = ipnet::Ipv6Net::from(network.address.addr());
    for (priority, source, action) in [
        (MAIN_RULE_PRIORITY - 2, own, RuleAction::ToTable),
        (MAIN_RULE_PRIORITY - 1, network.subnet, RuleAction::Prohibit),
    ] {
        let rule =
            RuleMessageBuilder::<Ipv6Addr>::new().priority(priority).source_prefix(source.addr(), source.prefix_len());
        // The input interface `lo` selects the pod's own packets, and not those that it forwards.
        let request = handle.rule().add(rule.input_interface("lo").action(action).build());
        request.set_flags(NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE).execute().await?;
    }
    Ok(())
}

/// Waits until the address is no longer tentative, so that a server can bind it.
fn wait_until_usable(address: Ipv6Addr) -> io::Result<()> {
    let deadline = Instant::now() + ADDRESS_TIMEOUT;
    loop {
        match UdpSocket::bind((address, 0)) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(ADDRESS_POLL_INTERVAL),
            result => return result.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn shell(script: &str) -> String {
        let output = std::process::Command::new("sh").args(["-ec", script]).output().expect("sh");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[test]
    #[ignore = "needs root"]
    fn a_secondary_address_is_added_completely_or_not_at_all() {
        let test = || {
            nix::sched::unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
            shell("ip link add eth0 up type veth peer name eth1; ip link set eth1 up");
            shell("ip address add 10.9.0.2/24 dev eth0");
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            let add = |network| runtime.block_on(add_secondary_address(nix::unistd::gettid().as_raw(), network));
            let network = SecondaryNetwork {
                primary: Ipv4Addr::new(10, 9, 0, 2),
                address: "fd00:9::2/120".parse().expect("an address"),
                subnet: "fd00:9::/64".parse().expect("a range"),
                gateway: "fd00:9::1".parse().expect("an address"),
            };

            add(SecondaryNetwork { primary: Ipv4Addr::new(10, 9, 0, 3), ..network }).expect_err("another pod");
            let gateway = "fd00:8::1".parse().expect("an address");
            add(SecondaryNetwork { gateway, ..network }).expect_err("an unreachable gateway");
            assert_eq!(shell("ip -6 address show dev eth0"), "");

            add(network).expect("added");
            assert!(shell("ip -6 route get 2001:db8::1").contains("via fd00:9::1 dev eth0"));
            shell("ip -6 route get 2001:db8::1 from fd00:9::2; ! ip -6 route get 2001:db8::1 from fd00:9::3");
            assert_eq!(shell("cd /proc/sys/net/ipv6/conf/eth0; cat accept_ra accept_redirects"), "0\n0\n");
        };
        std::thread::spawn(test).join().expect("no panic");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn the_loopback_of_a_process_is_reached() {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let own = i32::try_from(std::process::id()).expect("a pid");
        let mut stream = connect(own, port).await.expect("connected");
        let (mut other, _) = listener.accept().await.expect("a connection");
        other.write_all(b"inside").await.expect("sent");
        drop((other, listener));
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("read");
        assert_eq!(text, "inside");
        assert!(matches!(connect(own, port).await, Err(NetnsConnectError::Connect(_))), "nobody listens any more");
        assert!(matches!(connect(0, port).await, Err(NetnsConnectError::Enter(_))), "there is no such process");
    }
}
