//! Floating IP addresses, like MetalLB's layer 2 mode: of all candidate machines for an address, exactly one responds
//! to ARP requests or neighbour solicitations for it.
//!
//! The masters are not involved, so an address also fails over during a leader election. The address is not assigned to
//! any interface. This process responds by itself, so the address disappears with the process, and it reaches only
//! the ports that a rule forwards to. The kernel never chooses it as a source address.
//!
//! **Invariant:** an address for which a machine outside the cluster responds is never announced (RFC 5227, 4862).

pub mod api;
mod arp;
mod election;
mod gateways;
mod interfaces;
mod manager;
mod ndp;
mod packet;
pub mod services;
mod socket;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use base::task::blocking;
use rpc::link::Standing;
use tokio::sync::watch;
use tokio::time::Instant;

use manager::{Config, Manager};

use crate::digest::digest;
use crate::priority;

/// Interval between scans for network interfaces that were added or removed.
const LINK_SCAN_INTERVAL: Duration = Duration::from_secs(5);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// This machine's entry in the election for one floating address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Election priority, at least 1. The highest gets a vacant address, and only a higher one can preempt the holder.
    pub priority: u8,
    /// Digest of the backends to which this machine would send the traffic. A holder with the same digest is not
    /// preempted, unless the digest is 0 or its paths are faulty.
    pub backends_digest: u64,
}

impl Candidate {
    /// The entry of a machine that probably cannot serve the address, and holds it only if no other can.
    const LAST_RESORT: Self = Self { priority: 1, backends_digest: 0 };
    /// The first priority of the machines whose paths are faulty.
    const FAULTY: u8 = 8;
    /// The first priority of the other machines. The lowest bit is set for a sound one.
    const WORKING: u8 = 16;

    /// Adds the machine's standing to a priority below 8. Faulty paths weigh more than that priority, and being a last
    /// choice less, because such a machine still serves better than one with outdated backends.
    fn with_standing(self, standing: Standing) -> Self {
        if self == Self::LAST_RESORT {
            return self;
        }
        let priority = match standing {
            Standing::Faulty => Self::FAULTY + self.priority,
            Standing::LastChoice => Self::WORKING + 2 * self.priority,
            Standing::Sound => Self::WORKING + 2 * self.priority + 1,
        };
        Self { priority, ..self }
    }

    /// Returns the priority without the standing.
    fn base_priority(self) -> u8 {
        match self.priority {
            Self::FAULTY..Self::WORKING => self.priority - Self::FAULTY,
            Self::WORKING.. => (self.priority - Self::WORKING) / 2,
            _ => self.priority,
        }
    }

    /// Returns the standing in the priority. One that has none counts as sound.
    fn standing(self) -> Standing {
        match self.priority {
            Self::FAULTY..Self::WORKING => Standing::Faulty,
            Self::WORKING.. if self.priority.is_multiple_of(2) => Standing::LastChoice,
            _ => Standing::Sound,
        }
    }
}

/// The floating addresses for which this machine is a candidate.
pub type DesiredFloatingIps = BTreeMap<IpAddr, Candidate>;

/// The election results for the floating addresses that this machine is a candidate for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingIpState {
    /// The addresses that this machine currently holds.
    pub held: BTreeSet<IpAddr>,
    /// The addresses that this machine cannot use, each with the reason.
    pub rejected: BTreeMap<IpAddr, String>,
    /// The addresses that are not in the subnet of any interface of this machine.
    pub off_link: BTreeSet<IpAddr>,
}

/// Runs the elections for the addresses in `desired`, from its first change, on a thread of their own. Publishes the
/// results in `state`, continuing from its current value. `prefix` distinguishes this cluster's machines from others.
/// `key` signs their messages, and is empty while it is unknown.
///
/// Returns when the sender of `desired` is dropped and its last value is applied, or if the thread cannot start.
pub async fn run(
    prefix: &str,
    key: watch::Receiver<String>,
    desired: watch::Receiver<DesiredFloatingIps>,
    state: &watch::Sender<FloatingIpState>,
) {
    let [a, b, c, d, ..] = digest(prefix);
    let (config, configs) = watch::channel(Config::default());
    let heartbeat = watch::Sender::new(Instant::now());
    let manager = Manager::new([2, a, b, c, d], key, state.clone(), heartbeat.subscribe());

    let inputs = async move {
        tokio::join!(send_configs(desired.clone(), config), send_heartbeats(desired, heartbeat));
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = priority::run("hactl-floating", manager.run(configs)) => {}
        () = inputs => {}
    }
}

/// Passes `desired` on with the machine's networks. A scan can take longer than the elections may pause.
async fn send_configs(mut desired: watch::Receiver<DesiredFloatingIps>, config: watch::Sender<Config>) {
    let mut is_candidate = false;
    let mut networks: Vec<interfaces::Network> = Vec::new();
    let mut memberships = interfaces::Memberships::default();
    loop {
        tokio::select! {
            changed = desired.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(LINK_SCAN_INTERVAL), if is_candidate => {}
        }

        let addresses = desired.borrow_and_update().clone();
        is_candidate = !addresses.is_empty();
        if is_candidate {
            match blocking(interfaces::networks).await {
                Ok(scanned) => networks = scanned,
                Err(error) => tracing::warn!(%error, "failed to list the machine's addresses"),
            }
        }
        let solicited = Vec::from_iter(addresses.keys().copied().filter(IpAddr::is_ipv6));
        config.send_replace(Config { desired: addresses, networks: networks.clone() });

        // Every candidate is a member, so that a failover does not wait for a switch.
        if !solicited.is_empty() || !memberships.is_empty() {
            let networks = networks.clone();
            memberships = blocking(move || memberships.updated(&solicited, &networks)).await;
        }
    }
}

/// Shows that the caller's runtime still runs. Otherwise the elections' thread would keep the addresses of a process
/// that hangs.
async fn send_heartbeats(mut desired: watch::Receiver<DesiredFloatingIps>, heartbeat: watch::Sender<Instant>) {
    while desired.wait_for(|desired| !desired.is_empty()).await.is_ok() {
        heartbeat.send_replace(Instant::now());
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}
