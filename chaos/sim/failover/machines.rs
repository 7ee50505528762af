//! The machines of a plan: their faults, their power, and the restarts of their hactl.
//!
//! A machine that is a master and a node has two network ids, which each fault hits together.
//!
//! **Invariant:** hactl runs on a machine unless something holds it down, and each hold is released once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kubelet::NodePolicy;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::agent::Installation;
use crate::generator::{Fault, Plan};
use crate::sim::cluster::SimCluster;
use crate::sim::network::NARROW_LINK_BYTES;
use crate::sim::nodes;

/// The time in which a kubelet reports the pods that it has stopped for a shutdown.
const STATUS_FLUSH_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time for which hactl is down in a graceful restart.
const RESTART_DURATION: Duration = Duration::from_secs(2);

/// All machines of a plan.
pub struct SimMachines {
    pub(super) cluster: Arc<SimCluster>,
    pub(super) all: BTreeMap<String, SimMachine>,
}

pub(super) struct SimMachine {
    pub name: String,
    /// The id of its first member.
    pub master: Option<u64>,
    pub node: Option<u64>,
    pub state: Mutex<MachineState>,
}

#[derive(Default)]
pub(super) struct MachineState {
    fault: Option<Fault>,
    /// Number of causes that keep it off.
    power_cuts: u32,
    /// Number of causes that keep hactl down, including those.
    holds: u32,
    /// Number of times that it has gone off.
    pub boot: u64,
    /// The last boot that its agent has begun to end.
    pub ending_boot: Option<u64>,
    /// Number of times that hactl has ended.
    pub instance: u64,
    /// The start of the hactl that runs.
    pub started: Option<Instant>,
    pub installation: Installation,
}

impl MachineState {
    pub fn is_rebooting(&self) -> bool {
        self.ending_boot == Some(self.boot)
    }
}

impl SimMachine {
    fn ids(&self) -> Vec<u64> {
        self.master.into_iter().chain(self.node).collect()
    }

    /// Returns a network id whose links are those of the machine.
    pub fn id(&self) -> u64 {
        self.master.or(self.node).expect("a machine has a role")
    }

    pub fn is_on(&self) -> bool {
        self.state.lock().power_cuts == 0
    }
}

impl SimMachines {
    /// Describes the plan's machines, and starts nothing.
    pub(super) fn new(cluster: &Arc<SimCluster>, plan: &Plan) -> Result<Self> {
        let mut all = BTreeMap::new();
        for machine in &plan.machines {
            let name = machine.name.clone();
            let number = name.trim_start_matches(['m', 'n']).parse::<u64>();
            let number = number.with_context(|| format!("{name} is no name such as m1 or n1"))?;
            let master = machine.is_master.then_some(number);
            let node = machine.is_node.then_some(nodes::id(number, machine.is_master));
            let state = Mutex::new(MachineState { started: Some(Instant::now()), ..MachineState::default() });
            all.insert(name.clone(), SimMachine { name, master, node, state });
        }
        Ok(Self { cluster: cluster.clone(), all })
    }

    pub(super) fn get(&self, name: &str) -> Result<&SimMachine> {
        self.all.get(name).with_context(|| format!("there is no machine {name}"))
    }

    /// Returns the id of the machine's current member.
    pub(super) fn member(&self, machine: &SimMachine) -> Option<u64> {
        machine.master.map(|first| self.cluster.member_on(first))
    }

    /// Returns the directions that a fault of the network affects.
    fn directions(&self, machine: &SimMachine, fault: &Fault) -> Result<Vec<(u64, u64)>> {
        let own = machine.ids();
        let mut others = match fault {
            Fault::CutPair(other) => self.get(other)?.ids(),
            _ => self.all.values().flat_map(SimMachine::ids).collect(),
        };
        others.retain(|id| !own.contains(id));

        let mut directions = Vec::new();
        for &near in &own {
            if *fault != Fault::CutInbound {
                directions.extend(others.iter().map(|&far| (near, far)));
            }
            if *fault != Fault::CutOutbound {
                directions.extend(others.iter().map(|&far| (far, near)));
            }
        }
        Ok(directions)
    }

    /// Starts or ends what a fault does to links and disks.
    fn set_fault(&self, machine: &SimMachine, fault: &Fault, is_active: bool) -> Result<()> {
        let SimCluster { net, nodes, .. } = &*self.cluster;
        let SimMachine { master, node, .. } = *machine;
        let directions = self.directions(machine, fault)?;
        match fault {
            Fault::DropLargeFrames => net.set_size_limit(&directions, is_active.then_some(NARROW_LINK_BYTES)),
            Fault::Loss(percent) => net.set_link_loss(&directions, if is_active { percent * 10 } else { 0 }),
            Fault::HungDisk | Fault::Kill => {}
            // A machine without power does not even refuse connections.
            _ if is_active => net.block(&directions),
            _ => net.unblock(&directions),
        }

        if matches!(fault, Fault::Freeze | Fault::HungDisk)
            && let Some(disk) = master.and_then(|id| self.cluster.disk(self.cluster.member_on(id)))
        {
            disk.set_hung(is_active);
        }
        if *fault == Fault::HungDisk
            && let Some(runtime) = node.and_then(|id| nodes.runtime(id))
        {
            runtime.hang(is_active);
        }
        if *fault == Fault::Freeze
            && let Some(host) = node.and_then(|id| nodes.machine(id))
        {
            host.set_frozen(is_active);
        }
        Ok(())
    }

    pub(super) async fn inject(&self, machine: &SimMachine, fault: &Fault) -> Result<()> {
        self.cluster.trace.log(format!("{}: {fault:?} begins", machine.name));
        machine.state.lock().fault = Some(fault.clone());
        match fault {
            Fault::Reboot => self.shut_down(machine).await,
            Fault::PowerLoss => self.power_off(machine).await,
            Fault::Kill => {
                self.hold(machine);
                self.kill(machine);
                Ok(())
            }
            _ => self.set_fault(machine, fault, true),
        }
    }

    pub(super) async fn heal(&self, machine: &SimMachine, fault: &Fault) -> Result<()> {
        self.cluster.trace.log(format!("{}: {fault:?} ends", machine.name));
        machine.state.lock().fault = None;
        match fault {
            Fault::Reboot | Fault::PowerLoss => self.power_on(machine).await?,
            Fault::Kill => self.release(machine).await,
            _ => self.set_fault(machine, fault, false)?,
        }

        // The network counts only blocks, and another machine's fault may share a link with this one.
        for other in self.all.values() {
            let fault = other.state.lock().fault.clone();
            if let Some(fault @ (Fault::DropLargeFrames | Fault::Loss(_))) = fault {
                self.set_fault(other, &fault, true)?;
            }
        }
        Ok(())
    }

    /// Lets the kubelet stop its pods for as long as systemd-logind would, stops the master, and powers off.
    pub(super) async fn shut_down(&self, machine: &SimMachine) -> Result<()> {
        if let Some(node) = machine.node {
            self.cluster.announce_shutdown(node);
            let deadline = Instant::now() + NodePolicy::default().shutdown_grace;
            let has_pods = || self.cluster.nodes.running_on(node).iter().any(|container| !container.is_sandbox());
            // The kubelet holds its inhibitor lock for a pod that has started meanwhile, too.
            loop {
                while has_pods() && Instant::now() < deadline {
                    sleep(POLL_INTERVAL).await;
                    // The kubelet may have been restarting.
                    self.cluster.announce_shutdown(node);
                }
                sleep(STATUS_FLUSH_DELAY).await;
                if !has_pods() || Instant::now() >= deadline {
                    break;
                }
            }
        }
        if let Some(member) = self.member(machine) {
            self.cluster.stop(member).await;
        }
        self.power_off(machine).await
    }

    async fn power_off(&self, machine: &SimMachine) -> Result<()> {
        self.hold(machine);
        self.set_fault(machine, &Fault::PowerLoss, true)?;
        if let Some(member) = self.member(machine) {
            self.cluster.cut_power(member);
        }
        if let Some(node) = machine.node {
            self.cluster.stop_machine(node).await;
        }

        let mut state = machine.state.lock();
        state.power_cuts += 1;
        state.boot += 1;
        Ok(())
    }

    /// Undoes one shutdown or loss of power.
    pub(super) async fn power_on(&self, machine: &SimMachine) -> Result<()> {
        machine.state.lock().power_cuts -= 1;
        self.set_fault(machine, &Fault::PowerLoss, false)?;
        self.release(machine).await;
        Ok(())
    }

    /// Keeps hactl from starting. The caller ends it.
    fn hold(&self, machine: &SimMachine) {
        let mut state = machine.state.lock();
        state.holds += 1;
        state.instance += 1;
        state.started = None;
        if let Some(member) = self.member(machine) {
            self.cluster.hold(member);
        }
        if let Some(node) = machine.node {
            self.cluster.hold_node(node);
        }
    }

    /// Undoes one hold, and starts hactl if it was the last.
    pub(super) async fn release(&self, machine: &SimMachine) {
        {
            let mut state = machine.state.lock();
            state.holds -= 1;
            if state.holds == 0 {
                state.started = Some(Instant::now());
            }
        }
        if let Some(node) = machine.node {
            self.cluster.release_node(node);
        }
        if let Some(member) = self.member(machine) {
            self.cluster.release(member).await;
        }
    }

    fn kill(&self, machine: &SimMachine) {
        if let Some(member) = self.member(machine) {
            self.cluster.kill(member);
        }
        if let Some(node) = machine.node {
            self.cluster.kill_node(node);
        }
    }

    /// Stops hactl gracefully, and holds it down.
    pub(super) async fn stop(&self, machine: &SimMachine) {
        self.hold(machine);
        if let Some(node) = machine.node {
            self.cluster.announce_restart(node).await;
            self.cluster.kill_node(node);
        }
        if let Some(member) = self.member(machine) {
            self.cluster.stop(member).await;
        }
        sleep(RESTART_DURATION).await;
    }
}
