//! The registry of simulated faults. Each starts at its scheduled time, lasts for a duration and heals itself; they
//! often overlap. To add one, write a function and add an entry to `ALL`.

mod disks;
pub(super) mod lasting;
mod members;
mod network;
mod nodes;
mod processes;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::cluster::SimCluster;
use crate::SeededRng;

/// A kind of fault that the simulation can inject.
pub struct SimFault {
    /// The name by which the fault is selected and reported.
    pub name: &'static str,
    /// A one-line description of the fault.
    pub about: &'static str,
    /// Relative probability with which the fault is chosen.
    pub weight: u64,
    /// Whether the fault affects nodes, in which case it is chosen only if the cluster has some.
    pub on_nodes: bool,
    /// Whether the fault is chosen in a run that names no faults. A new default changes the schedule of every seed.
    pub is_default: bool,
    /// Injects the fault, keeps it for the given duration and heals it. Returns false if it had no effect: it found no
    /// victim, was rejected, or went unnoticed.
    pub run: fn(Arc<SimCluster>, SeededRng, Duration) -> BoxFuture<'static, bool>,
}

fn shuffle(ids: &mut [u64], random: &mut SeededRng) {
    for at in (1..ids.len()).rev() {
        ids.swap(at, random.between(0, at as u64 + 1) as usize);
    }
}

macro_rules! fault {
    (on nodes: $weight:literal, $name:literal, $about:literal, $run:path) => {
        SimFault { on_nodes: true, ..fault!($weight, $name, $about, $run) }
    };
    ($weight:literal, $name:literal, $about:literal, $run:path) => {
        SimFault {
            name: $name,
            about: $about,
            weight: $weight,
            on_nodes: false,
            is_default: true,
            run: |world, random, lasts| Box::pin($run(world, random, lasts)),
        }
    };
}

/// All faults that the simulation can inject.
pub const ALL: &[SimFault] = &[
    fault!(6, "kill", "a master's process is killed and started again later", processes::kill),
    fault!(6, "kill-leader", "the leader's process is killed and started again later", processes::kill_leader),
    fault!(6, "power", "a machine loses power, and what it had not synced", processes::power),
    fault!(2, "power-all", "all machines lose power at once", processes::power_all),
    fault!(
        6,
        "power-at",
        "a machine loses power at a certain write: of a log, state, snapshot or small file",
        processes::power_at
    ),
    fault!(2, "restart-all", "all masters at once are stopped or killed, and started again", processes::restart_all),
    fault!(3, "upgrade", "every master in turn gets a hactl with a newer state version", processes::upgrade),
    fault!(2, "drift", "a master's clock, timers and all, is fast or slow by up to a tenth", processes::drift),
    fault!(3, "restart", "a master is stopped gracefully and started again", processes::restart),
    fault!(2, "restart-each", "every master in turn is stopped gracefully and started again", processes::restart_each),
    fault!(5, "halves", "the masters fall into two halves", network::halves),
    fault!(5, "isolate-leader", "the leader is cut off from all others", network::isolate_leader),
    fault!(2, "deposed", "the leader is cut off and loses power when it hears of the next one", network::deposed),
    fault!(
        2,
        "lapse",
        "the leader's lease lapses and resumes in the same term, while the other disks are slow",
        network::lapse
    ),
    fault!(5, "one-way", "a master's incoming or outgoing messages are blocked", network::one_way),
    fault!(3, "bridge", "two halves that only one master reaches both of", network::bridge),
    fault!(3, "flapping", "a link that fails and returns again and again", network::flapping),
    fault!(4, "delay", "some links are slow", network::delay),
    fault!(4, "loss", "packets are lost and sent again", network::loss),
    fault!(4, "repeat", "calls arrive twice", network::repeat),
    fault!(5, "slow-disk", "syncs of one master take up to a second", disks::slow),
    fault!(3, "full-disk", "a disk is full, with or without reporting it first", disks::full),
    fault!(3, "failing-disk", "every sync of one master fails", disks::failing),
    fault!(2, "damaged-log", "a row of a log becomes unreadable: the member repairs itself", disks::damaged_log),
    fault!(
        2,
        "damaged-state",
        "a row of a state becomes unreadable: it is built again, or the member is replaced",
        disks::damaged_state
    ),
    fault!(
        2,
        "misdirected-log",
        "an entry is written to another entry's place: the member is replaced",
        disks::misdirected_log
    ),
    fault!(
        2,
        "misdirected-state",
        "a row of the state is written to another's place: it is built again, or the member is replaced",
        disks::misdirected_state
    ),
    fault!(3, "transfer", "leadership is handed to another master", members::transfer),
    fault!(2, "replace", "a master is taken out and a new one put in", members::replace),
    fault!(2, "relieve", "a new master is added, then another one taken out", members::relieve),
    fault!(2, "reseed", "all take snapshots, lose power and return; then one is replaced", members::reseed),
    fault!(on nodes: 4, "kubelet", "a kubelet is killed and started again; its containers run on", nodes::kubelet),
    fault!(on nodes: 4, "machine", "a node's machine stops, and all its containers", nodes::machine),
    fault!(on nodes: 4, "cut-node", "a node is cut off from all or some masters", nodes::cut),
    fault!(on nodes: 3, "isolate-node", "a node is cut off from all masters and all other nodes", nodes::isolate),
    fault!(
        on nodes: 5,
        "restart-kubelet",
        "a kubelet announces a restart and returns soon or late; its machine may fail at either moment",
        nodes::restart
    ),
    fault!(on nodes: 2, "engine", "a container runtime hangs", nodes::engine),
    fault!(on nodes: 2, "pressure", "a node's disk is nearly full", nodes::pressure),
    fault!(on nodes: 4, "container", "a container exits by itself, with or without an error", nodes::container),
    fault!(3, "clock", "a master's wall clock is wrong by up to two hours", nodes::clock),
    fault!(3, "snapshot", "a master takes a snapshot now", members::snapshot),
    SimFault {
        is_default: false,
        ..fault!(12, "sick-master", "a lasting fault of a master's disk, process or port; only if named", lasting::any)
    },
];
