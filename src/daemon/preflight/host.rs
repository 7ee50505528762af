//! The preflight checks that need only this machine. None of them changes it.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use kubelet::runtime::docker::DockerRuntime;
use proxy::firewall::HostFirewall;
use rpc::http_proxy::HttpProxyRules;

use super::findings::{PreflightCheck, PreflightFindings};
use crate::prepare;
use crate::settings::Settings;

/// Timeout for one external program or one request to Docker. It is generous because the machine may still be booting.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The bit of `CAP_NET_ADMIN` in a capability set.
const CAP_NET_ADMIN: u64 = 1 << 12;
/// Rules that need the kernel's support for NAT and connection tracking. `nft --check` does not commit them.
const SAMPLE_RULES: &str = "add table ip hactl-preflight; \
    add chain ip hactl-preflight sample { type nat hook postrouting priority 100; }; \
    add rule ip hactl-preflight sample ct mark 1 masquerade";
const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";
const BRIDGE_NETFILTER: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// A port number and `tcp` or `udp`.
pub(super) type PortAndProtocol = (u16, &'static str);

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

/// Checks everything that a node needs on its machine, whatever the cluster's settings are.
pub(super) async fn node(settings: &Settings, findings: &mut PreflightFindings) {
    docker(&settings.docker_host, findings).await;
    // The kernel's files in /proc do not block.
    let may_configure = std::fs::read_to_string("/proc/self/status").ok().and_then(|status| has_net_admin(&status));
    if may_configure == Some(false) {
        let message = "a node configures the machine's network, which needs root (CAP_NET_ADMIN): run this with sudo";
        findings.error(PreflightCheck::Privileges, message);
        return;
    }
    nftables(findings).await;
    if Path::new(BRIDGE_NETFILTER).exists() {
        sysctl(BRIDGE_NETFILTER, findings);
    } else if !can_load("br_netfilter").await {
        let message = "the kernel module br_netfilter is not loaded and cannot be loaded from here, so pods would not \
                       reach \
                       Services: install the kernel's modules and run `modprobe br_netfilter` on the host";
        findings.error(PreflightCheck::Kernel, message);
    }
    sysctl(IP_FORWARD, findings);
}

fn has_net_admin(status: &str) -> Option<bool> {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    Some(u64::from_str_radix(effective.trim(), 16).ok()? & CAP_NET_ADMIN != 0)
}

async fn docker(host: &str, findings: &mut PreflightFindings) {
    let engine = DockerRuntime::new(host, "", "");
    let report = match tokio::time::timeout(TIMEOUT, engine.preflight()).await {
        Ok(Ok(report)) => report,
        Ok(Err(error)) => return findings.error(PreflightCheck::Docker, error),
        Err(_) => {
            let message = format!(
                "the Docker Engine at {host} does not respond within {} s: see `journalctl -u docker`",
                TIMEOUT.as_secs()
            );
            return findings.error(PreflightCheck::Docker, message);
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
}

async fn nftables(findings: &mut PreflightFindings) {
    let message = match run("nft", &["--check", SAMPLE_RULES]).await {
        Ok(output) if output.status.success() => return,
        Ok(output) => format!(
            "nft rejects a simple NAT rule ({}): the kernel needs the modules nf_tables, nft_chain_nat, nft_ct and \
             nft_masq; reboot if it was upgraded since it started",
            String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("no message")
        ),
        Err(error) => format!("nft cannot be run ({error}): install the package nftables, and have /usr/sbin in PATH"),
    };
    findings.error(PreflightCheck::Nftables, message);
}

/// Checks that a kernel parameter is 1, or that the node will be able to set it.
fn sysctl(path: &str, findings: &mut PreflightFindings) {
    if std::fs::read(path).is_ok_and(|value| value.starts_with(b"1")) {
        return;
    }
    if let Err(error) = std::fs::OpenOptions::new().write(true).open(path) {
        findings.error(
            PreflightCheck::Kernel,
            format!("{path} is not 1 and cannot be changed ({error}): run `echo 1 >{path}` on the host"),
        );
    }
}

/// Checks the tunnel of this `pod-network`. The findings are warnings: the kernel shares a VXLAN port between tunnels,
/// and a module that is built in does not always show.
pub(super) async fn tunnel(pod_network: &str, findings: &mut PreflightFindings) {
    let Some(port) = proxy::tunnel_port(pod_network) else { return };
    let module = if pod_network == "wireguard" { "wireguard" } else { "vxlan" };
    if !Path::new("/sys/module").join(module).exists() && !can_load(module).await {
        let message = format!(
            "the kernel module {module} was not found, which the tunnel to other nodes needs: install the kernel's \
             modules"
        );
        findings.warning(PreflightCheck::Kernel, message);
    }
    if let Err(error) = std::net::UdpSocket::bind(("0.0.0.0", port)) {
        let message = format!(
            "UDP port {port} of the tunnel to other nodes is not free ({error}): unless another hactl node on this \
             machine has it, stop what uses it (`ss -lunp` and `ip -d link show type {module}` show it)"
        );
        findings.warning(PreflightCheck::Ports, message);
    }
}

/// Names the commands that open `ports`, which could not be tested from another machine.
pub(super) fn firewall_advice(
    firewall: Option<&HostFirewall>,
    ports: &[PortAndProtocol],
    findings: &mut PreflightFindings,
) {
    let Some(firewall) = firewall.filter(|_| !ports.is_empty()) else { return };
    let commands: String =
        ports.iter().map(|(port, protocol)| format!("\n    {}", firewall.open_port_command(*port, protocol))).collect();
    let message = format!(
        "{firewall} filters incoming connections; unless you have done so, open these ports for other \
         machines:{commands}"
    );
    findings.warning(PreflightCheck::Firewall, message);
}

async fn can_load(module: &str) -> bool {
    run("modprobe", &["--dry-run", module]).await.is_ok_and(|output| output.status.success())
}

async fn run(program: &str, arguments: &[&str]) -> io::Result<Output> {
    let mut command = tokio::process::Command::new(program);
    tokio::time::timeout(TIMEOUT, command.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output()).await?
}
