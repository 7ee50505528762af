//! The registry of chaos scenarios. Each names its workloads, its nemeses and its limit on concurrent faults.

use super::nemeses;
use super::workloads;

/// A named combination of cluster size, workloads and nemeses for `chaos run`.
pub struct ChaosScenario {
    /// The name by which the scenario is selected and reported.
    pub name: &'static str,
    /// A one-line description of the scenario.
    pub about: &'static str,
    /// Number of masters in the cluster.
    pub masters: usize,
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Names of the workloads that run during the scenario.
    pub workloads: &'static [&'static str],
    /// Names of the nemeses, in groups that scenarios share.
    pub nemeses: &'static [&'static [&'static str]],
    /// Maximum number of concurrent faults.
    pub max_concurrent_faults: usize,
}

const STORE: &[&str] = &["registers", "set", "append", "counter", "leases", "services", "followers"];
const EVERYTHING: &[&str] = &[
    "registers",
    "set",
    "append",
    "counter",
    "leases",
    "services",
    "followers",
    "deployments",
    "statefulsets",
    "daemonsets",
    "jobs",
];

/// Nemeses that disrupt the network between masters.
const NETWORK: &[&str] = &["halves", "one-way", "deaf", "bridge", "cut-off", "flapping", "loss", "delay"];
/// Nemeses that disrupt processes, disks and clocks.
const MACHINES: &[&str] = &[
    "kill",
    "pause",
    "restart",
    "transfer",
    "blackout",
    "disk-full",
    "slow-disk",
    "clock",
    "damage",
    "members",
    "remove",
    "restore",
    "snapshot",
    "certificates",
    "node-kill",
    "kubelet",
    "docker",
];
/// Nemeses that disrupt the network between masters and nodes.
const NODES: &[&str] = &["cut-node"];

/// All scenarios of `chaos run`, except the stability scenarios.
pub const ALL: &[ChaosScenario] = &[
    ChaosScenario {
        name: "calm",
        about: "no faults: the baseline behavior of the cluster",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        nemeses: &[],
        max_concurrent_faults: 1,
    },
    ChaosScenario {
        name: "processes",
        about: "masters are killed, paused, restarted (also all at once) and transfer leadership",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        nemeses: &[&["kill", "pause", "restart", "transfer", "blackout", "snapshot"]],
        max_concurrent_faults: 2,
    },
    ChaosScenario {
        name: "partitions",
        about: "partitions of all shapes, lost packets and slow links",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        nemeses: &[NETWORK, &["transfer"]],
        max_concurrent_faults: 2,
    },
    ChaosScenario {
        name: "disks",
        about: "full, slow and damaged disks, and machines that lose power",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        nemeses: &[&["disk-full", "slow-disk", "damage", "members", "remove", "kill", "blackout"]],
        max_concurrent_faults: 2,
    },
    ChaosScenario {
        name: "restore",
        about: "all masters are lost with their disks, repeatedly, and the cluster is restored from a snapshot",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        nemeses: &[&["restore", "kill", "snapshot"]],
        max_concurrent_faults: 1,
    },
    ChaosScenario {
        name: "time",
        about: "clocks that jump and certificates that expire",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        nemeses: &[&["clock", "certificates", "kill", "restart"]],
        max_concurrent_faults: 2,
    },
    ChaosScenario {
        name: "nodes",
        about: "nodes, Docker daemons and leaders die while workloads are scaled, rolled out and completed",
        masters: 3,
        nodes: 2,
        workloads: &["registers", "followers", "deployments", "statefulsets", "daemonsets", "jobs"],
        nemeses: &[&["node-kill", "kubelet", "docker", "kill", "transfer"]],
        max_concurrent_faults: 2,
    },
    ChaosScenario {
        name: "hostile-tenant",
        about: "no faults: one tenant attacks with what the API lets it create, while another starts pods",
        masters: 3,
        nodes: 2,
        workloads: &["registers", workloads::HOSTILE_TENANT, "bystander"],
        nemeses: &[],
        max_concurrent_faults: 1,
    },
    ChaosScenario {
        name: "everything",
        about: "all faults, including partitions, lost packets and slow links",
        masters: 3,
        nodes: 2,
        workloads: EVERYTHING,
        nemeses: &[MACHINES, NETWORK, NODES],
        max_concurrent_faults: 3,
    },
];

impl ChaosScenario {
    /// Returns the scenario with the given name.
    ///
    /// # Errors
    /// Fails if there is no such scenario.
    pub fn find(name: &str) -> anyhow::Result<&'static Self> {
        match ALL.iter().find(|scenario| scenario.name == name) {
            Some(found) => Ok(found),
            None => anyhow::bail!("there is no scenario `{name}`; `chaos list` shows them"),
        }
    }

    /// Looks up the scenario's nemeses. Fails if a name is unknown.
    pub fn nemeses(&self) -> anyhow::Result<Vec<&'static nemeses::NemesisRegistryEntry>> {
        self.nemeses.iter().copied().flatten().map(|name| nemeses::find(name)).collect()
    }

    /// Looks up the scenario's workloads. Fails if a name is unknown.
    pub fn workloads(&self) -> anyhow::Result<Vec<&'static workloads::Workload>> {
        self.workloads.iter().map(|name| workloads::find(name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenarios_name_only_existing_nemeses_and_workloads() {
        for scenario in ALL {
            scenario.nemeses().unwrap_or_else(|error| panic!("{}: {error}", scenario.name));
            scenario.workloads().unwrap_or_else(|error| panic!("{}: {error}", scenario.name));
        }
        assert!(ChaosScenario::find("processes").is_ok() && ChaosScenario::find("nothing").is_err());
    }

    #[test]
    fn every_workload_is_in_some_scenario() {
        for workload in workloads::ALL {
            assert!(ALL.iter().any(|scenario| scenario.workloads.contains(&workload.name)), "{}", workload.name);
        }
    }

    #[test]
    fn every_nemesis_is_in_some_scenario() {
        for nemesis in nemeses::ALL {
            assert!(
                ALL.iter().any(|scenario| scenario.nemeses.iter().any(|group| group.contains(&nemesis.name))),
                "{}",
                nemesis.name
            );
        }
    }
}
