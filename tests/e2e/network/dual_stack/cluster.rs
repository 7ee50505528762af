//! The cluster of the dual-stack tests. m1 and m2 share a link, so they route directly. m3 is behind the router, so
//! its traffic takes the tunnel.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use lab::{Backend, Docker, Lab, Machine, Stack, Topology};
use objects::ip::PerFamily;
use serde_json::Value;

use super::endpoint::Endpoint;
use crate::fixtures::pods::KubectlRunner;
use crate::network::lab::NetworkNamespace;
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{HACTL, WAIT_TIMEOUT, eventually, run};

pub const MACHINES: [&str; 3] = ["m1", "m2", "m3"];
/// The settings of a dual-stack cluster. Their IPv4 ranges are the defaults.
const SETTINGS: [(&str, &str); 3] = [
    ("cluster-cidr", "10.244.0.0/14,fd00:10:244::/56"),
    ("service-cluster-ip-range", "10.96.0.0/16,fd00:10:96::/112"),
    ("load-balancer-pool", "192.0.2.110-120,2001:db8:1::100/124"),
];

/// Returns the dual-stack settings as flags.
pub fn flags() -> [String; 3] {
    SETTINGS.map(|(name, value)| format!("--{name}={value}"))
}

/// Describes the three machines, each a master and a node.
pub fn topology(stack: Stack) -> Topology {
    let mut topology = Topology::combined(3);
    topology.machines[2].address = Ipv4Addr::new(198, 51, 100, 13);
    for spec in &mut topology.machines {
        spec.stack = stack;
        spec.docker = Some(Docker { firewall: true, live_restore: false });
    }
    topology
}

/// Parses a list of addresses, or of objects with the field `ip`.
pub fn ip_addresses(list: &Value) -> PerFamily<IpAddr> {
    let entries = list.as_array().into_iter().flatten();
    entries.filter_map(|entry| entry.get("ip").unwrap_or(entry).as_str()?.parse::<IpAddr>().ok()).collect()
}

pub struct Cluster {
    pub kubectl: KubectlRunner,
    lab: Lab,
}

impl Cluster {
    /// Boots the machines, runs the script `prepare` on each, and installs hactl.
    pub fn start(backend: Backend, topology: &Topology, prepare: &str) -> Self {
        let lab = Lab::new(backend, HACTL).expect("a lab");
        lab.start_prepared(topology, |machine| machine.sh(prepare).map(drop)).expect("a cluster");
        Self { kubectl: KubectlRunner(lab.kubeconfig()), lab }
    }

    /// Gives an IPv4 cluster the dual-stack settings.
    pub fn set_dual_stack(&self) {
        let [pods, services, pool] = SETTINGS.map(|(name, value)| format!("{name}={value}"));
        self.hactl(&["settings", "set", &pods, &services, &pool]).expect("the settings are changed");
    }

    /// Creates the objects of `objects.yaml`, once every node has an IPv6 range.
    pub fn deploy(&self) {
        self.load_tools_image().expect("the image is loaded");
        eventually("Gateway API is enabled", || self.hactl(&["cluster", "enable", "gateway-api"]));
        eventually("every node has an IPv6 range", || {
            let ranges = self.kubectl.get("nodes", "{.items[*].spec.podCIDRs}");
            if ranges.matches("::/64").count() == MACHINES.len() { Ok(()) } else { Err(ranges) }
        });
        self.kubectl.apply(include_str!("objects.yaml"));
    }

    fn load_tools_image(&self) -> Result<()> {
        let _tools = TestToolsImage::load();
        let archive = self.lab.dir().join("tools.tar");
        lab::run(Command::new("docker").args(["save", IMAGE, "-o"]).arg(&archive))?;
        let output = self.machine("m1").command("docker")?.arg("load").stdin(File::open(&archive)?).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    pub fn machine(&self, name: &str) -> Arc<Machine> {
        self.lab.machine(name).expect("a machine")
    }

    #[track_caller]
    pub fn sh(&self, machine: &str, script: &str) -> String {
        self.machine(machine).sh(script).expect("the script succeeds")
    }

    fn hactl(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(HACTL);
        command.args(arguments).env("KUBECONFIG", &self.kubectl.0);
        lab::run(&mut command).map_err(|error| format!("{error:#}"))
    }

    pub fn get(&self, what: &str) -> Result<Value> {
        let printed = self.kubectl.try_run(&format!("get {what} -o json"), &[]).map_err(|error| anyhow!(error))?;
        Ok(serde_json::from_str(&printed)?)
    }

    /// Opens the test's sockets in a pod. Fails unless the container in the pod's status runs.
    pub fn pod(&self, name: &str) -> Result<Endpoint> {
        let pod = self.get(&format!("pod/{name}"))?;
        let status = &pod["status"];
        let container = status["containerStatuses"][0]["containerID"].as_str();
        let id = container.with_context(|| format!("pod {name} has the status {status}"))?;

        let node = self.lab.machine(pod["spec"]["nodeName"].as_str().context("the pod has no node")?)?;
        let pid = node.sh(&format!("docker inspect -f '{{{{.State.Pid}}}}' {}", id.trim_start_matches("docker://")))?;
        let namespace = NetworkNamespace::open(&node.host_path(&format!("/proc/{pid}/ns/net"))?, name);
        let namespace = namespace.with_context(|| format!("pod {name} does not run"))?;
        Endpoint::open(namespace, ip_addresses(&status["podIPs"]))
    }

    pub fn node(&self, name: &str) -> Result<Endpoint> {
        self.endpoint(name, self.machine(name).addresses())
    }

    pub fn router(&self) -> Result<Endpoint> {
        self.endpoint("router", self.machine("m1").gateways())
    }

    fn endpoint(&self, name: &str, addresses: Vec<IpAddr>) -> Result<Endpoint> {
        let namespace = NetworkNamespace::open(&self.lab.dir().join(name).join("net"), name)?;
        Endpoint::open(namespace, addresses.into_iter().collect())
    }

    /// Advertises the router and a new /64 until m1 and m2 have a route to it.
    pub fn advertise(&self, prefix: &str) {
        let has_route = format!("ip -6 route show {prefix}/64 | grep eth0");
        let accepted = lab::wait_for("the route appears", WAIT_TIMEOUT, || {
            run("python3", &["-c", include_str!("advertise.py"), prefix]);
            self.machine("m1").sh(&has_route)?;
            self.machine("m2").sh(&has_route)
        });
        accepted.expect("the machines accept router advertisements");
    }

    pub fn wait_until_healthy(&self) {
        eventually("a healthy status", || {
            let status = self.hactl(&["cluster", "status"])?;
            if status.contains("Nothing is wrong") { Ok(()) } else { Err(status) }
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for what in ["nodes,pods,services,endpointslices -o wide", "events --field-selector type=Warning"] {
            let printed = self.kubectl.try_run(&format!("get {what} -A --request-timeout=5s"), &[]);
            eprintln!("{}", printed.unwrap_or_else(|error| error));
        }
        eprintln!("{}", self.hactl(&["cluster", "status"]).unwrap_or_else(|error| error));

        for machine in MACHINES.map(|name| self.machine(name)) {
            let state = machine.sh("ip address; ip route; ip -6 route; ip neighbour; nft list ruleset");
            let text = state.unwrap_or_else(|error| format!("{error:#}"));
            if let Err(error) = std::fs::write(machine.dir().join("network.log"), text) {
                eprintln!("failed to save the network state of {}: {error}", machine.name());
            }
        }
    }
}
