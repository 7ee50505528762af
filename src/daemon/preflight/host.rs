//! The preflight checks that need only this machine. None of them changes it.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base::command::Command;
use kubelet::interfaces::InterfaceAddresses;
use kubelet::runtime::docker::{DockerPreflightReport, DockerRuntime};
use objects::ip::{DualCidr, IpFamily};
use proxy::firewall::{HostFirewall, PortAndProtocol};
use rpc::http_proxy::HttpProxyRules;

use super::findings::{PreflightCheck, PreflightFindings};
use crate::error::Result;
use crate::settings::Settings;
use crate::{prepare, routes};

/// Timeout for one external program or one request to Docker. It is generous because the machine may still be booting.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The bit of `CAP_NET_ADMIN` in a capability set.
const CAP_NET_ADMIN: u64 = 1 << 12;
/// Rules that need the kernel's support for NAT and connection tracking. `nft --check` does not commit them.
const SAMPLE_RULES: &str = "add table ip hactl-preflight; \
    add chain ip hactl-preflight sample { type nat hook postrouting priority 100; }; \
    add rule ip hactl-preflight sample ct mark 1 masquerade";
const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";
const IPV6_DISABLED: &str = "/proc/sys/net/ipv6/conf/all/disable_ipv6";
const IPV6_FORWARDING: &str = "/proc/sys/net/ipv6/conf/all/forwarding";
const BRIDGE_NETFILTER: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// Returns the port of a listen address, if other machines connect to it.
pub(super) fn public_port(address: SocketAddr) -> Option<u16> {
    Some(address.port()).filter(|port| *port != 0 && !address.ip().is_loopback())
}

/// Returns the ports of a master that other machines connect to.
pub(super) fn master_ports(settings: &Settings) -> Vec<PortAndProtocol> {
    [settings.listen_api, settings.listen_peer].into_iter().filter_map(public_port).map(|port| (port, "tcp")).collect()
}

/// Checks that the master can listen on its ports, and returns whether it can.
pub(super) fn check_master_ports(settings: &Settings, findings: &mut PreflightFindings) -> bool {
    let errors = prepare::unavailable_ports(settings);
    errors.iter().for_each(|error| findings.error(PreflightCheck::Ports, error));
    errors.is_empty()
}

/// Checks that the ranges of a new cluster overlap neither each other nor a route of this machine.
///
/// # Errors
/// Fails if the routes cannot be read.
pub(super) fn ranges_of_new_cluster(settings: &Settings, findings: &mut PreflightFindings) -> Result<()> {
    findings.require(PreflightCheck::Ranges, routes::check_disjoint(settings));
    for conflict in routes::conflicts_of_new_cluster(settings)? {
        findings.error(PreflightCheck::Ranges, conflict);
    }
    pool(settings, findings);
    Ok(())
}

/// Checks that `load-balancer-pool` has no address of this machine.
fn pool(settings: &Settings, findings: &mut PreflightFindings) {
    let Some(pool) = &settings.load_balancer_pool else { return };
    // The check of the ranges reports addresses that cannot be read.
    let local = InterfaceAddresses::read().into_iter().flat_map(|interfaces| interfaces.0);
    let mut own = local.map(|(_, network)| network.addr()).chain(settings.node_external_ip.iter().copied());
    if let Some(address) = own.find(|address| pool.overlaps((*address).into())) {
        let message = format!(
            "load-balancer-pool contains {address}, which is an address of this machine: choose unused addresses, or \
             set no pool to use those of the nodes"
        );
        findings.error(PreflightCheck::Ranges, message);
    }
}

/// Checks everything that a new node needs on its machine, whatever the cluster's settings are.
pub(super) async fn node(settings: &Settings, findings: &mut PreflightFindings) {
    docker(&settings.docker_host, findings).await;
    kubelet_port(settings, findings);
    if !may_configure_network() {
        let message = "a node configures the machine's network, which needs root (CAP_NET_ADMIN): run this with sudo";
        findings.error(PreflightCheck::Privileges, message);
        return;
    }
    nftables(findings).await;
    kernel_parameters(findings).await;
}

/// Checks that the port for the node's metrics is free. The cluster does not need it.
pub(super) fn kubelet_port(settings: &Settings, findings: &mut PreflightFindings) {
    if let Err(error) = std::net::TcpListener::bind(("0.0.0.0", settings.kubelet_port)) {
        findings.warning(PreflightCheck::Ports, kubelet_port_taken(settings.kubelet_port, &error.to_string()));
    }
}

/// Returns the message for a node that cannot have the port for its metrics.
pub(super) fn kubelet_port_taken(port: u16, cause: &str) -> String {
    format!(
        "TCP port {port} for the node's metrics is not free ({cause}), so the node uses another one, which not every \
         monitoring tool finds: stop what uses it (`ss -ltnp` shows it), or set kubelet-port"
    )
}

/// Checks that bridged packets pass netfilter and that packets are forwarded, or that the node can turn both on.
pub(super) async fn kernel_parameters(findings: &mut PreflightFindings) {
    if Path::new(BRIDGE_NETFILTER).exists() {
        sysctl(BRIDGE_NETFILTER, findings);
    } else if !can_load("br_netfilter").await {
        let message = "the kernel module br_netfilter is not loaded and cannot be loaded from here, so pods would not \
                       reach Services: install the kernel's modules and run `modprobe br_netfilter` on the host";
        findings.error(PreflightCheck::Kernel, message);
    }
    sysctl(IP_FORWARD, findings);
}

/// Warns about a public IPv6 pod range, such as that of k3s's examples.
pub(super) fn public_pod_range(pods: DualCidr, findings: &mut PreflightFindings) {
    if let Some(ipnet::IpNet::V6(range)) = pods.secondary
        && !range.addr().is_unique_local()
    {
        let message = format!(
            "cluster-cidr {range} is public, so pods are not masqueraded: route it to the nodes and protect pods \
             with NetworkPolicies, or create the cluster with a range in fd00::/8"
        );
        findings.warning(PreflightCheck::Network, message);
    }
}

/// Checks what a node of a dual-stack cluster needs in addition.
pub(super) async fn ipv6(findings: &mut PreflightFindings) {
    if let Some(remedy) = ipv6_remedy(std::fs::read_to_string(IPV6_DISABLED).ok().as_deref()) {
        let message = format!("the cluster is dual-stack, but IPv6 is disabled on this machine: {remedy}");
        return findings.error(PreflightCheck::Kernel, message);
    }
    // The check of the ranges reports addresses that cannot be read.
    if InterfaceAddresses::read().is_ok_and(|interfaces| interfaces.first_external(IpFamily::V6).is_none()) {
        let message = "this machine has no routable IPv6 address, so its pods can use IPv6 only within the cluster";
        findings.warning(PreflightCheck::Network, message);
    }
    if !may_configure_network() {
        return;
    }

    sysctl(IPV6_FORWARDING, findings);
    let rules = SAMPLE_RULES.replace(" ip ", " ip6 ");
    // `nftables` reports a missing program.
    if let Ok(output) = Command::new("nft", TIMEOUT).args(["--check", rules.as_str()]).output().await
        && !output.status.success()
    {
        let cause = output.stderr.lines().next().unwrap_or("no message");
        let message = format!("nft rejects an IPv6 NAT rule ({cause}): the kernel needs CONFIG_NF_TABLES_IPV6");
        findings.error(PreflightCheck::Nftables, message);
    }
}

/// Returns how to turn IPv6 on if it is off. `disabled` is the content of [`IPV6_DISABLED`], if that exists.
fn ipv6_remedy(disabled: Option<&str>) -> Option<&'static str> {
    match disabled.map(str::trim) {
        Some("0") => None,
        Some(_) => Some("run `sysctl -w net.ipv6.conf.all.disable_ipv6=0`, and correct it in /etc/sysctl.d"),
        None => Some("boot a kernel that has IPv6, without ipv6.disable=1"),
    }
}

/// Returns whether this process has `CAP_NET_ADMIN`, or might have it.
pub(super) fn may_configure_network() -> bool {
    // The kernel's files in /proc do not block.
    std::fs::read_to_string("/proc/self/status").ok().and_then(|status| has_net_admin(&status)) != Some(false)
}

fn has_net_admin(status: &str) -> Option<bool> {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    Some(u64::from_str_radix(effective.trim(), 16).ok()? & CAP_NET_ADMIN != 0)
}

/// Checks the Docker Engine, and returns its description if it responds.
pub(super) async fn docker(host: &str, findings: &mut PreflightFindings) -> Option<DockerPreflightReport> {
    let engine = DockerRuntime::new(host, "", "");
    let report = match tokio::time::timeout(TIMEOUT, engine.preflight()).await {
        Ok(report) => report.map_err(|error| findings.error(PreflightCheck::Docker, error)).ok()?,
        Err(_) => {
            let message = format!(
                "the Docker Engine at {host} does not respond within {} s: see `journalctl -u docker`",
                TIMEOUT.as_secs()
            );
            findings.error(PreflightCheck::Docker, message);
            return None;
        }
    };
    report.errors.iter().for_each(|error| findings.error(PreflightCheck::Docker, error));
    report.warnings.iter().for_each(|warning| findings.warning(PreflightCheck::Docker, warning));
    if !report.has_proxy && matches!(HttpProxyRules::from_env().https_proxy(), Ok(Some(_))) {
        let message = "HTTPS_PROXY is set here, but the Docker Engine, which pulls the images, has no proxy: if \
                       registries need \
                       one, set `proxies` in /etc/docker/daemon.json and restart Docker";
        findings.warning(PreflightCheck::Docker, message);
    }
    Some(report)
}

/// Checks that `nft` is installed and that the kernel accepts NAT rules.
pub(super) async fn nftables(findings: &mut PreflightFindings) {
    let message = match Command::new("nft", TIMEOUT).args(["--check", SAMPLE_RULES]).output().await {
        Ok(output) if output.status.success() => return,
        Ok(output) => format!(
            "nft rejects a simple NAT rule ({}): the kernel needs the modules nf_tables, nft_chain_nat, nft_ct and \
             nft_masq; reboot if it was upgraded since it started",
            output.stderr.lines().next().unwrap_or("no message")
        ),
        Err(error) => format!("{error}; install the package nftables, and have /usr/sbin in PATH"),
    };
    findings.error(PreflightCheck::Nftables, message);
}

/// Checks that a kernel parameter is on, or that the node will be able to set it.
fn sysctl(path: &str, findings: &mut PreflightFindings) {
    if std::fs::read(path).is_ok_and(|value| !value.starts_with(b"0")) {
        return;
    }
    if let Err(error) = std::fs::OpenOptions::new().write(true).open(path) {
        findings.error(
            PreflightCheck::Kernel,
            format!("{path} is not 1 and cannot be changed ({error}): run `echo 1 >{path}` on the host"),
        );
    }
}

fn module_of(pod_network: &str) -> &'static str {
    if pod_network == "wireguard" { "wireguard" } else { "vxlan" }
}

/// Checks the tunnel of this `pod-network`. The findings are warnings: the kernel shares a VXLAN port between tunnels,
/// and a module that is built in does not always show.
pub(super) async fn tunnel(pod_network: &str, findings: &mut PreflightFindings) {
    tunnel_module(pod_network, findings).await;
    tunnel_port(pod_network, findings);
}

/// Checks that the kernel has the module for the tunnel of this `pod-network`.
pub(super) async fn tunnel_module(pod_network: &str, findings: &mut PreflightFindings) {
    let module = module_of(pod_network);
    let is_loaded = Path::new("/sys/module").join(module).exists();
    if proxy::tunnel_port(pod_network).is_some() && !is_loaded && !can_load(module).await {
        let message = format!(
            "the kernel module {module} was not found, which the tunnel to other nodes needs: install the kernel's \
             modules"
        );
        findings.warning(PreflightCheck::Kernel, message);
    }
}

/// Checks that the UDP port for the tunnel of this `pod-network` is free.
pub(super) fn tunnel_port(pod_network: &str, findings: &mut PreflightFindings) {
    let Some(port) = proxy::tunnel_port(pod_network) else { return };
    let module = module_of(pod_network);
    if let Err(error) = std::net::UdpSocket::bind(("0.0.0.0", port)) {
        let message = format!(
            "UDP port {port} of the tunnel to other nodes is not free ({error}): unless another hactl node on this \
             machine has it, stop what uses it (`ss -lunp` and `ip -d link show type {module}` show it)"
        );
        findings.warning(PreflightCheck::Ports, message);
    }
}

/// Names the commands that open those of `ports` that the rules of the host firewall do not accept. Needs root.
pub(super) async fn firewall(family: IpFamily, ports: Vec<PortAndProtocol>, findings: &mut PreflightFindings) {
    match proxy::firewall::closed_ports(family, ports).await {
        Some((firewall, closed)) => firewall_advice(&firewall, &closed, findings),
        None => findings.passed(PreflightCheck::Firewall, "no firewall on this machine filters incoming connections"),
    }
}

/// Names the commands that open `ports`. It is a warning, because a rule that was not understood may accept them.
pub(super) fn firewall_advice(firewall: &HostFirewall, ports: &[PortAndProtocol], findings: &mut PreflightFindings) {
    if ports.is_empty() {
        return findings.passed(PreflightCheck::Firewall, format!("{firewall} does not block the cluster's ports"));
    }
    let commands: String =
        ports.iter().map(|(port, protocol)| format!("\n    {}", firewall.open_port_command(*port, protocol))).collect();
    let message = format!(
        "{firewall} filters incoming connections, and no rule was found that accepts these ports; open them for \
         the other machines:{commands}"
    );
    findings.warning(PreflightCheck::Firewall, message);
}

async fn can_load(module: &str) -> bool {
    Command::new("modprobe", TIMEOUT).args(["--dry-run", module]).run().await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_public_ipv6_pod_range_gets_a_warning() {
        for (ranges, count) in [("10.1.0.0/16", 0), ("10.1.0.0/16,fd00::/56", 0), ("10.1.0.0/16,2001:db8::/56", 1)] {
            let mut findings = PreflightFindings::default();
            public_pod_range(ranges.parse().expect("ranges"), &mut findings);
            assert_eq!(findings.all().len(), count, "{ranges}");
        }
    }
}
