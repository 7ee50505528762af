//! The registry of nemeses, Jepsen's term for fault injectors. Each has one file and one entry in `ALL`.
//!
//! A nemesis injects a fault and later heals it, using only commands that an administrator could run and randomness
//! from the seed.
//!
//! **Invariant:** after `heal` nothing of the fault remains, and its machines are released.

pub(crate) mod admin;
pub(crate) mod disk;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod process;

use std::time::Duration;

use anyhow::{Result, bail};
use async_trait::async_trait;

use super::context::NemesisContext;
use super::targets::Capability;

pub use process::certificates::LIFE as CERTIFICATE_LIFE;

/// The name of the nemesis that gives the whole run the smallest Raft log, so that other faults cause snapshots too.
pub const LAG: &str = "lag";

/// The description of a fault that a nemesis has injected.
pub struct InjectedFaultDescription {
    /// The text that describes the fault in the output and the report.
    pub description: String,
    /// Whether the fault affects the leader, so that a write gap is expected.
    pub leader: bool,
    /// Whether the fault was actually injected. An attempt without effect proves nothing.
    pub effective: bool,
}

impl InjectedFaultDescription {
    /// Describes a fault that was injected. `leader` says whether it affects the leader.
    pub fn new(what: String, leader: bool) -> Self {
        Self { description: what, leader, effective: true }
    }

    /// Describes an attempt that had no effect.
    pub fn ineffective(what: String) -> Self {
        Self { description: what, leader: false, effective: false }
    }
}

/// A fault injector for a real cluster, as in Jepsen: it injects one fault and later heals it.
#[async_trait]
pub trait Nemesis: Send {
    /// Injects the fault. Returns `None` if no suitable victim is available at the moment.
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>>;

    /// Heals the fault. It is retried after an error.
    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()>;

    /// Returns how long healing is retried after all other faults have been healed.
    fn heal_timeout(&self) -> Duration {
        Duration::from_secs(120)
    }
}

/// A registry entry that describes a nemesis and creates instances of it.
pub struct NemesisRegistryEntry {
    /// The name by which the nemesis is selected and reported.
    pub name: &'static str,
    /// A one-line description of the nemesis.
    pub about: &'static str,
    /// The capabilities that the nemesis needs from the target.
    pub needs: &'static [Capability],
    /// Whether no other fault may be active at the same time, because this one needs the other masters or is slow.
    pub exclusive: bool,
    /// Range of the fault's duration, in milliseconds.
    pub duration_ms: (u64, u64),
    /// Creates an instance of the nemesis.
    pub create: fn() -> Box<dyn Nemesis>,
}

const fn nemesis(
    name: &'static str,
    about: &'static str,
    needs: &'static [Capability],
    duration: (u64, u64),
    make: fn() -> Box<dyn Nemesis>,
) -> NemesisRegistryEntry {
    NemesisRegistryEntry { name, about, needs, exclusive: false, duration_ms: duration, create: make }
}

const fn exclusive(spec: NemesisRegistryEntry) -> NemesisRegistryEntry {
    NemesisRegistryEntry { exclusive: true, ..spec }
}

use Capability::{Crash, Delay, Files, Join, Partitions, PrivateDocker, Settings, Shim, SmallDisks};

/// All nemeses that scenarios can use.
pub const ALL: &[NemesisRegistryEntry] = &[
    nemesis("kill", "kill -9 of a master", &[], (100, 4_000), || Box::new(process::kill::MasterKillNemesis::default())),
    nemesis(LAG, "a master is down for longer than a small log lasts", &[Settings], (5_000, 10_000), || {
        Box::new(process::kill::MasterKillNemesis::default())
    }),
    nemesis("pause", "SIGSTOP of a master, later SIGCONT", &[], (500, 6_000), || {
        Box::new(process::pause::MasterPauseNemesis::default())
    }),
    nemesis("restart", "a planned stop of a master, and its start", &[], (0, 1_500), || {
        Box::new(process::restart::GracefulRestartNemesis::default())
    }),
    nemesis("transfer", "leadership is handed to another master", &[], (0, 500), || {
        Box::new(admin::transfer::LeaderTransferNemesis)
    }),
    exclusive(nemesis("blackout", "kill -9 of all masters", &[], (0, 2_000), || {
        Box::new(process::blackout::BlackoutNemesis::default())
    })),
    nemesis("halves", "a partition into two parts", &[Partitions], (1_000, 8_000), || {
        network::partition::create(network::partition::NetworkPartitionShape::Halves)
    }),
    nemesis("one-way", "one master's outgoing packets are dropped", &[Partitions], (1_000, 8_000), || {
        network::partition::create(network::partition::NetworkPartitionShape::OneWay)
    }),
    nemesis("deaf", "one master's incoming packets are dropped", &[Partitions], (1_000, 8_000), || {
        network::partition::create(network::partition::NetworkPartitionShape::InboundBlocked)
    }),
    nemesis("bridge", "a partition in which one master reaches both sides", &[Partitions], (1_000, 8_000), || {
        network::partition::create(network::partition::NetworkPartitionShape::Bridge)
    }),
    nemesis("cut-off", "the leader is cut off from the others", &[Partitions], (1_000, 8_000), || {
        network::partition::create(network::partition::NetworkPartitionShape::IsolatedLeader)
    }),
    nemesis("flapping", "a partition that comes and goes", &[Partitions], (3_000, 12_000), || {
        network::partition::create(network::partition::NetworkPartitionShape::Flapping)
    }),
    nemesis("loss", "a part of all packets between masters is lost", &[Partitions], (2_000, 10_000), || {
        Box::new(network::loss::PacketLossNemesis::default())
    }),
    exclusive(nemesis("delay", "added latency between masters", &[Delay], (3_000, 10_000), || {
        Box::new(network::delay::NetworkDelayNemesis::default())
    })),
    nemesis("disk-full", "no space is left where a master writes", &[SmallDisks], (2_000, 8_000), || {
        Box::new(disk::disk_full::DiskFullNemesis::default())
    }),
    nemesis("slow-disk", "a master's syncs take long", &[Shim], (2_000, 10_000), || {
        Box::new(disk::slow_disk::SlowDiskNemesis::default())
    }),
    nemesis("clock", "a master's wall clock jumps", &[Shim], (2_000, 10_000), || {
        Box::new(process::clock::ClockSkewNemesis::default())
    }),
    exclusive(nemesis(
        "damage",
        "files of a stopped master are truncated or corrupted; it must repair itself",
        &[Files],
        (0, 1_000),
        || Box::new(disk::corruption::FileCorruptionNemesis::default()),
    )),
    exclusive(nemesis(
        "damage-all",
        "all masters are killed and the end of every log is damaged; hactl's advice is followed",
        &[Files, Join],
        (0, 1_000),
        || Box::new(disk::every_copy::EveryCopyNemesis::default()),
    )),
    exclusive(nemesis(
        "members",
        "a master is lost for good, and a new member takes its place",
        &[Files],
        (0, 3_000),
        || Box::new(admin::replacement::MemberReplacementNemesis::default()),
    )),
    exclusive(nemesis("remove", "a master is taken out of the cluster, and joins anew", &[Join], (0, 3_000), || {
        Box::new(admin::remove::MemberRemovalNemesis::default())
    })),
    exclusive(nemesis(
        "restore",
        "all masters are lost, and the cluster is restored from a snapshot",
        &[Join],
        (0, 1_000),
        || Box::new(admin::restore::SnapshotRestoreNemesis::default()),
    )),
    nemesis("snapshot", "the whole cluster is saved to a file, which is verified", &[], (0, 100), || {
        Box::new(admin::snapshot::SnapshotSaveNemesis)
    }),
    nemesis(
        "certificates",
        "a master is down until its certificate has expired",
        &[Settings],
        (16_000, 20_000),
        || Box::new(process::certificates::CertificateExpiryNemesis::default()),
    ),
    nemesis("node-kill", "a node dies with its pods", &[Crash], (2_000, 20_000), || {
        Box::new(node::node_kill::NodeKillNemesis::default())
    }),
    nemesis("kubelet", "a node's process is killed or stopped, its containers run on", &[], (1_000, 15_000), || {
        Box::new(node::kubelet::KubeletOutageNemesis::default())
    }),
    nemesis("cut-node", "a node is cut off from all masters", &[Partitions], (2_000, 20_000), || {
        Box::new(network::node_partition::NodePartitionNemesis::default())
    }),
    nemesis("docker", "the Docker engine of a node is killed", &[PrivateDocker], (500, 8_000), || {
        Box::new(node::docker::DockerKillNemesis::default())
    }),
];

/// Returns the nemesis with the given name.
///
/// # Errors
/// Fails if there is no such nemesis.
pub fn find(name: &str) -> Result<&'static NemesisRegistryEntry> {
    match ALL.iter().find(|spec| spec.name == name) {
        Some(found) => Ok(found),
        None => bail!("there is no nemesis `{name}`; `chaos list` shows them"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_duration_ranges_are_valid() {
        let mut names: Vec<&str> = ALL.iter().map(|spec| spec.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), ALL.len());
        assert!(ALL.iter().all(|spec| spec.duration_ms.0 <= spec.duration_ms.1));
        assert!(find("kill").is_ok() && find("nothing").is_err());
    }
}
