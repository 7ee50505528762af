//! The registry of chaos scenarios. Each names its workloads and its faults.
//!
//! **Invariant:** `chaos suite` runs every entry, so no scenario, nemesis or workload exists without a test tier.

use std::time::Duration;

use super::context::NemesisVictimPreference::{self, Any, Follower, Leader};
use super::nemeses;
use super::sequence::{Limit, Step};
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
    /// Factor by which the clients' pauses between requests are multiplied.
    pub pace: u64,
    pub(super) schedule: Schedule,
}

/// Which faults a scenario injects, and when.
#[derive(Clone, Copy)]
pub(super) enum Schedule {
    /// The seed chooses the order, the victims and the times.
    Random {
        /// Names of the nemeses, in groups that scenarios share.
        nemeses: &'static [&'static [&'static str]],
        /// Maximum number of concurrent faults.
        at_once: usize,
        duration: Duration,
    },
    /// One fault at a time, each with its limits. It needs the workload `writers`.
    Sequence(&'static [Step]),
}

const STORE: &[&str] = &["registers", "set", "append", "counter", "leases", "services", "followers", "pages"];
const EVERYTHING: &[&str] = &[
    "registers",
    "set",
    "append",
    "counter",
    "leases",
    "services",
    "followers",
    "pages",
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
    "lag",
    "pause",
    "restart",
    "transfer",
    "blackout",
    "disk-full",
    "slow-disk",
    "clock",
    "damage",
    "damage-all",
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

/// The name of the scenario of `chaos tour`.
pub const TOUR: &str = "tour";
/// The name of the scenario whose limits apply to an optimized binary.
pub const FAILOVER: &str = "failover";

/// The limit that `docs/reference/failures.md` states for one sick master.
const WRITES_CONTINUE: Limit = Limit::PauseMs(5_000);
const LEADER_IS_REPLACED: &[Limit] = &[WRITES_CONTINUE, Limit::NewLeader];

/// Returns a step whose fault outlasts a request's timeout, so that a deposed leader gets new requests.
const fn step(
    about: &'static str,
    nemesis: &'static str,
    victim: NemesisVictimPreference,
    limits: &'static [Limit],
) -> Step {
    Step { about, nemesis, victim, rounds: 2, duration: Duration::from_secs(8), limits }
}

const TOUR_STEPS: &[Step] = &[
    step("The leader is killed", "kill", Leader, LEADER_IS_REPLACED),
    step("A follower is killed", "kill", Follower, &[WRITES_CONTINUE]),
    step("The leader is shut down", "restart", Leader, LEADER_IS_REPLACED),
    step("The leader is frozen", "pause", Leader, LEADER_IS_REPLACED),
    step("A follower is frozen", "pause", Follower, &[WRITES_CONTINUE]),
    step("The leader is partitioned from the others", "cut-off", Leader, LEADER_IS_REPLACED),
    step("A follower is partitioned from the others", "halves", Follower, &[WRITES_CONTINUE]),
    step("The leader can receive but not send", "one-way", Leader, LEADER_IS_REPLACED),
    step("The leader reaches only one follower", "bridge", Follower, &[WRITES_CONTINUE]),
    step("All masters are killed and restarted", "blackout", Any, &[]).repeat(2, 0),
];

const AFTER_KILL: &[Limit] = &[Limit::MedianPauseMs(500), Limit::PauseMs(1_500), Limit::ControllerDelayMs(1_000)];
const AFTER_SHUTDOWN: &[Limit] = &[Limit::PauseMs(500), Limit::LatencyMs(500)];
const AFTER_PARTITION: &[Limit] = &[Limit::PauseMs(2_000), Limit::NewLeader, Limit::StableLeader];

const FAILOVER_STEPS: &[Step] = &[
    step("The leader is killed", "kill", Leader, AFTER_KILL).repeat(30, 0),
    step("The leader is shut down", "restart", Leader, AFTER_SHUTDOWN).repeat(3, 1),
    step("A follower is shut down", "restart", Follower, AFTER_SHUTDOWN).repeat(3, 1),
    step("The leader is partitioned from the others", "cut-off", Leader, AFTER_PARTITION).repeat(10, 4),
    step("A master is partitioned briefly", "halves", Any, &[Limit::StableLeader]).repeat(6, 1),
    step("A master can receive but not send", "one-way", Any, &[Limit::StableLeader]).repeat(6, 6),
    step("A master can send but not receive", "deaf", Any, &[Limit::StableLeader]).repeat(6, 6),
    step("A follower returns after four minutes", "kill", Follower, &[Limit::CatchUp]).repeat(1, 240),
];

/// All scenarios of `chaos run`.
pub const ALL: &[ChaosScenario] = &[
    ChaosScenario {
        name: TOUR,
        about: "masters are killed, frozen and partitioned, one fault at a time",
        masters: 3,
        nodes: 0,
        workloads: &["writers", "registers", "set", "append", "counter", "leases", "followers"],
        pace: 4,
        schedule: Schedule::Sequence(TOUR_STEPS),
    },
    ChaosScenario {
        name: FAILOVER,
        about: "the time limits of elections, planned restarts and a follower's return",
        masters: 3,
        nodes: 0,
        workloads: &["writers"],
        pace: 1,
        schedule: Schedule::Sequence(FAILOVER_STEPS),
    },
    ChaosScenario {
        name: "calm",
        about: "no faults: the baseline behavior of the cluster",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random { nemeses: &[], at_once: 1, duration: Duration::from_secs(10) },
    },
    ChaosScenario {
        name: "processes",
        about: "masters are killed, paused, restarted (also all at once) and transfer leadership",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["kill", "pause", "restart", "transfer", "blackout", "snapshot"]],
            at_once: 2,
            duration: Duration::from_secs(120),
        },
    },
    ChaosScenario {
        name: "partitions",
        about: "partitions of all shapes, lost packets and slow links",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[NETWORK, &["transfer"]],
            at_once: 2,
            duration: Duration::from_secs(180),
        },
    },
    ChaosScenario {
        name: "disks",
        about: "full, slow and damaged disks, and machines that lose power",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["disk-full", "slow-disk", "damage", "members", "remove", "kill", "blackout"]],
            at_once: 2,
            duration: Duration::from_secs(180),
        },
    },
    ChaosScenario {
        name: "small-log",
        about: "the log is so short that masters need snapshots, while their senders and receivers fail",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["lag", "kill", "pause", "transfer", "blackout", "cut-off", "flapping", "damage"]],
            at_once: 2,
            duration: Duration::from_secs(180),
        },
    },
    ChaosScenario {
        name: "memory",
        about: "masters with 1 GiB fail and catch up, while clients fill the store and its history",
        masters: 3,
        nodes: 0,
        workloads: &[workloads::HOARD, workloads::CHURN, "registers", "followers", "pages"],
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["lag", "transfer", "snapshot"]],
            at_once: 1,
            duration: Duration::from_secs(180),
        },
    },
    ChaosScenario {
        name: "restore",
        about: "all masters are lost with their disks, repeatedly, and the cluster is restored from a snapshot",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["restore", "kill", "snapshot"]],
            at_once: 1,
            duration: Duration::from_secs(120),
        },
    },
    ChaosScenario {
        name: "last-copy",
        about: "every log is damaged, repeatedly, and the cluster returns by the advice that hactl prints",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["damage-all", "damage", "kill"]],
            at_once: 1,
            duration: Duration::from_secs(120),
        },
    },
    ChaosScenario {
        name: "time",
        about: "clocks that jump and certificates that expire",
        masters: 3,
        nodes: 0,
        workloads: STORE,
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["clock", "certificates", "kill", "restart"]],
            at_once: 2,
            duration: Duration::from_secs(180),
        },
    },
    ChaosScenario {
        name: "nodes",
        about: "nodes, Docker daemons and leaders die while workloads are scaled, rolled out and completed",
        masters: 3,
        nodes: 2,
        workloads: &["registers", "followers", "deployments", "statefulsets", "daemonsets", "jobs"],
        pace: 1,
        schedule: Schedule::Random {
            nemeses: &[&["node-kill", "kubelet", "docker", "kill", "transfer"]],
            at_once: 2,
            duration: Duration::from_secs(180),
        },
    },
    ChaosScenario {
        name: "hostile-tenant",
        about: "no faults: one tenant attacks with what the API lets it create, while another starts pods",
        masters: 3,
        nodes: 2,
        workloads: &["registers", workloads::HOSTILE_TENANT, "bystander"],
        pace: 1,
        schedule: Schedule::Random { nemeses: &[], at_once: 1, duration: Duration::from_secs(120) },
    },
    ChaosScenario {
        name: "everything",
        about: "all faults, including partitions, lost packets and slow links",
        masters: 3,
        nodes: 2,
        workloads: EVERYTHING,
        pace: 4,
        schedule: Schedule::Random {
            nemeses: &[MACHINES, NETWORK, NODES],
            at_once: 3,
            duration: Duration::from_secs(600),
        },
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
        let mut names: Vec<&str> = match self.schedule {
            Schedule::Random { nemeses, .. } => nemeses.concat(),
            Schedule::Sequence(steps) => steps.iter().map(|step| step.nemesis).collect(),
        };
        names.sort_unstable();
        names.dedup();
        names.into_iter().map(nemeses::find).collect()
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
        let used = Vec::from_iter(ALL.iter().flat_map(|scenario| scenario.nemeses().expect("known nemeses")));
        for nemesis in nemeses::ALL {
            assert!(used.iter().any(|other| other.name == nemesis.name), "{}", nemesis.name);
        }
    }
}
