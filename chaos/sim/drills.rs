//! Scripted failures of an otherwise calm cluster. They check what random faults cannot: deadlines, and outages of
//! minutes.
//!
//! A drill replaces the random faults and most client workloads. All invariants are checked while it runs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use control::failover::health::taints::OUT_OF_SERVICE;
use control::failover::health::{Health, Verdict};
use control::failover::timing::{DEGRADED_AFTER, RECOVERED_AFTER, RESTART_GRACE};
use control::object::header::NodeHeader;
use futures::future::BoxFuture;
use http::Method;
use kubelet::runtime::label;
use serde_json::{Value, json};
use state::Key;
use tokio::time::sleep;

use super::absence;
use super::cluster::SimCluster;
use super::faults::lasting::LastingFault;
use super::hostile;
use super::master_drills;
use super::nodes;
use super::stability::SimFaultTarget;
use super::workloads::steady::{self, FENCED, STATEFUL, STATELESS};
use crate::SeededRng;

/// The time within which the pods of a dead machine run elsewhere.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time to wait after an outage; long enough for any eviction that it may have triggered.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(20);

/// A scripted failure scenario for the simulation. It needs three masters.
pub struct Drill {
    /// The name by which the drill is selected and reported.
    pub name: &'static str,
    /// A one-line description of the drill.
    pub about: &'static str,
    script: Script,
}

#[derive(Clone, Copy)]
enum Script {
    /// Runs against the node with the given id, which runs a pod of every application. An error names the violated
    /// guarantee.
    Node(DrillFn),
    /// See [`master_drills::sick_master`].
    SickMaster(LastingFault),
    /// See [`master_drills::rollback_election`].
    RollbackElection,
}

type DrillFn = for<'a> fn(&'a Arc<SimCluster>, u64) -> BoxFuture<'a, Result<(), String>>;

const fn sick_master(name: &'static str, about: &'static str, fault: LastingFault) -> Drill {
    Drill { name, about, script: Script::SickMaster(fault) }
}

/// All drills of `chaos sim --drill`.
pub const ALL: &[Drill] = &[
    Drill {
        name: "machine-failure",
        about: "stateless and opted-in pods move within 15 s; a default StatefulSet pod waits for the out-of-service taint",
        script: Script::Node(|world, node| Box::pin(machine_failure(world, node))),
    },
    Drill {
        name: "leader-failure",
        about: "the same, when the leader dies with the machine",
        script: Script::Node(|world, node| Box::pin(leader_failure(world, node))),
    },
    Drill {
        name: "planned-restart",
        about: "every pod survives a restart of 60 s, opted-in ones too; afterwards failover takes 15 s again",
        script: Script::Node(|world, node| Box::pin(planned_restart(world, node))),
    },
    Drill {
        name: "failed-restart",
        about: "a machine is cut off during a restart: stateless pods move within 15 s, opted-in ones after their extended lease",
        script: Script::Node(|world, node| Box::pin(failed_restart(world, node))),
    },
    Drill {
        name: "kubelet-outage",
        about: "a kubelet is down for 4 minutes, and only its opted-in pod moves",
        script: Script::Node(|world, node| Box::pin(kubelet_outage(world, node))),
    },
    Drill {
        name: "master-outage",
        about: "the quorum is lost for 2 minutes, then all masters are down, and they return before one kubelet does",
        script: Script::Node(|world, node| Box::pin(master_outage(world, node))),
    },
    Drill {
        name: "short-absence",
        about: "a machine reboots, and is then cut off for 280 s: it keeps every pod that cannot move",
        script: Script::Node(|world, node| Box::pin(absence::run(world, node))),
    },
    Drill {
        name: "late-boot",
        about: "a machine that boots a minute after all masters keeps its pods; afterwards failover takes 15 s again",
        script: Script::Node(|world, node| Box::pin(late_boot(world, node))),
    },
    Drill {
        name: "hostile-nodes",
        about: "six new nodes lie in every message, and affect no pod, Secret, image or address of a healthy node",
        script: Script::Node(|world, _| Box::pin(hostile::run(world))),
    },
    Drill {
        name: "one-token",
        about: "nodes that joined with one token still get an isolated node degraded, and a dead one replaced in 15 s",
        script: Script::Node(|world, node| Box::pin(one_token(world, node))),
    },
    sick_master("disk-hung", "a master's disk completes no write", LastingFault::DiskHung),
    sick_master("disk-slow", "each sync of a master's log takes 3 s", LastingFault::DiskSlow),
    sick_master("disk-failing", "each sync of a master's log fails", LastingFault::DiskFailing),
    sick_master("disk-read-only", "a master's disk rejects every write", LastingFault::DiskReadOnly),
    sick_master("disk-full", "a master's disk is full", LastingFault::DiskFull),
    sick_master("disk-rolled-back", "a master restarts from an older disk image", LastingFault::DiskRolledBack),
    sick_master("frozen", "a master neither sends, receives nor writes", LastingFault::Frozen),
    sick_master("inbound-blocked", "the other masters cannot call a master's peer port", LastingFault::InboundBlocked),
    sick_master("outbound-blocked", "a master cannot call the others' peer ports", LastingFault::OutboundBlocked),
    sick_master("inbound-narrow", "large messages to a master are dropped", LastingFault::InboundNarrow),
    sick_master("outbound-narrow", "large messages from a master are dropped", LastingFault::OutboundNarrow),
    Drill {
        name: "rollback-election",
        about: "a rolled-back master elects no leader that lacks an acknowledged write, even after a restart",
        script: Script::RollbackElection,
    },
];

impl Drill {
    /// Returns whether the drill needs three nodes. The others test the masters, with any number of nodes.
    pub fn needs_nodes(&self) -> bool {
        matches!(self.script, Script::Node(_))
    }

    /// Returns whether the named client workload runs during the drill. Such clients also use a sick master.
    pub(super) fn has_workload(&self, name: &str) -> bool {
        !self.needs_nodes() && ["registers", "terms"].contains(&name)
    }

    /// Runs the drill on a cluster in which the [`steady`] applications are Ready.
    pub(super) async fn run(&self, cluster: &Arc<SimCluster>, mut random: SeededRng) -> Result<(), String> {
        // The seed decides where the failure falls between heartbeats, pings and the leader's checks.
        sleep(Duration::from_millis(random.between(1_000, 3_000))).await;
        let script = match self.script {
            Script::Node(script) => script,
            Script::SickMaster(fault) => return master_drills::sick_master(cluster, fault, random).await,
            Script::RollbackElection => return master_drills::rollback_election(cluster).await,
        };

        let runs_all = |node: &u64| [STATELESS, STATEFUL, FENCED].iter().all(|name| running(cluster, *node, name) > 0);
        let node = cluster.nodes.ids().into_iter().find(runs_all).ok_or("no node runs a pod of every application")?;
        all_pods_are_protected(cluster)?;
        script(cluster, node).await
    }
}

async fn machine_failure(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(nodes::name(node)));
    cluster.stop_machine(node).await;
    wait_for_failover(cluster, node, &[STATELESS, FENCED], FAILOVER_TIMEOUT).await?;
    sleep(OBSERVATION_PERIOD).await;
    if runs_elsewhere(cluster, node, STATEFUL) {
        return Err(format!("{STATEFUL} moved although nobody confirmed that its machine is off"));
    }
    set_taints(cluster, node, json!([{"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"}])).await?;
    wait_for_failover(cluster, node, &[STATEFUL], FAILOVER_TIMEOUT).await?;
    set_taints(cluster, node, json!([])).await
}

async fn leader_failure(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    cluster.cut_power(cluster.leader().ok_or("there is no leader")?);
    machine_failure(cluster, node).await
}

async fn planned_restart(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    let containers = || BTreeSet::from_iter(cluster.nodes.running_on(node).into_iter().map(|container| container.id));
    let before = containers();
    begin_restart(cluster, node).await?;
    sleep(Duration::from_secs(60)).await;
    if !cluster
        .stability
        .state()
        .get(&Key::node(nodes::name(node)))
        .is_some_and(|node| NodeHeader::new(node).is_ready())
    {
        return Err("the Node did not stay Ready during its restart".into());
    }
    cluster.start_node(node);
    sleep(OBSERVATION_PERIOD).await;
    if containers() != before {
        return Err(format!("the containers changed from {before:?} to {:?}", containers()));
    }
    machine_failure(cluster, node).await
}

async fn failed_restart(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    begin_restart(cluster, node).await?;
    sleep(Duration::from_secs(10)).await;
    // A partition is the harder case for the opted-in pod, which keeps running under its extended lease.
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(nodes::name(node)));
    cluster.net.block(&cluster.links_of(node));
    wait_for_failover(cluster, node, &[STATELESS], FAILOVER_TIMEOUT).await?;
    wait_for_failover(cluster, node, &[FENCED], RESTART_GRACE + FAILOVER_TIMEOUT).await
}

async fn kubelet_outage(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    cluster.kill_node(node);
    wait_for_failover(cluster, node, &[FENCED], FAILOVER_TIMEOUT).await?;
    sleep(Duration::from_secs(240)).await;
    cluster.start_node(node);
    sleep(OBSERVATION_PERIOD).await;
    all_pods_are_protected(cluster)
}

async fn master_outage(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    let masters = cluster.master_ids();
    let (majority, minority) = masters.split_at(masters.len() / 2 + 1);
    for (down, seconds) in [(majority, 120), (minority, 30)] {
        for master in down {
            cluster.kill(*master);
        }
        sleep(Duration::from_secs(seconds)).await;
    }
    cluster.kill_node(node);
    futures::future::join_all(masters.iter().map(|master| cluster.start(*master))).await;
    sleep(OBSERVATION_PERIOD).await;
    cluster.start_node(node);
    sleep(OBSERVATION_PERIOD).await;
    all_pods_are_protected(cluster)
}

async fn late_boot(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(nodes::name(node)));
    let before = running(cluster, node, STATELESS);
    let masters = cluster.master_ids();
    for master in &masters {
        cluster.cut_power(*master);
    }
    cluster.stop_machine(node).await;
    sleep(Duration::from_secs(5)).await;

    futures::future::join_all(masters.iter().map(|master| cluster.start(*master))).await;
    sleep(Duration::from_secs(60)).await;
    cluster.start_node(node);
    sleep(OBSERVATION_PERIOD).await;
    if running(cluster, node, STATELESS) != before {
        return Err(format!("{STATELESS} does not run on the machine that booted late"));
    }

    cluster.stop_machine(node).await;
    wait_for_failover(cluster, node, &[STATELESS], FAILOVER_TIMEOUT).await
}

async fn one_token(cluster: &Arc<SimCluster>, node: u64) -> Result<(), String> {
    hostile::share_token(cluster).await?;
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(nodes::name(node)));
    let others = cluster.nodes.ids().into_iter().filter(|other| *other != node);
    let paths = Vec::from_iter(others.flat_map(|other| [(node, other), (other, node)]));
    cluster.net.block(&paths);
    wait_for_failover(cluster, node, &[STATELESS], DEGRADED_AFTER + FAILOVER_TIMEOUT).await?;

    cluster.net.unblock(&paths);
    let is_healthy = || {
        let state = cluster.stability.state();
        state.get(&Key::node(nodes::name(node))).is_some_and(|node| Verdict::of(node).health == Health::Healthy)
    };
    cluster.wait_until("the node recovers", RECOVERED_AFTER + OBSERVATION_PERIOD, is_healthy).await?;
    machine_failure(cluster, node).await
}

/// Announces the restart of a node's kubelet, and ends that kubelet.
pub(super) async fn begin_restart(cluster: &SimCluster, node: u64) -> Result<(), String> {
    if !cluster.announce_restart(node).await {
        return Err("the masters did not acknowledge the restart".into());
    }
    cluster.kill_node(node);
    Ok(())
}

/// Guards against a drill that passes because the stability invariant covered nothing.
fn all_pods_are_protected(cluster: &SimCluster) -> Result<(), String> {
    let expected = steady::replicas(cluster, STATELESS) + steady::replicas(cluster, STATEFUL);
    match cluster.stability.protected_pods() {
        protected if protected == expected => Ok(()),
        protected => Err(format!("the stability invariant covers {protected} pods instead of {expected}")),
    }
}

/// Returns the number of an application's containers that run on a node.
fn running(cluster: &SimCluster, node: u64, name: &str) -> usize {
    cluster.nodes.running_on(node).iter().filter(|container| container.label(label::CONTAINER) == name).count()
}

/// Whether the other nodes run all replicas of an application.
fn runs_elsewhere(cluster: &SimCluster, node: u64, name: &str) -> bool {
    let others = cluster.nodes.ids().into_iter().filter(|other| *other != node);
    others.map(|other| running(cluster, other, name)).sum::<usize>() == steady::replicas(cluster, name)
}

async fn wait_for_failover(cluster: &SimCluster, node: u64, names: &[&str], timeout: Duration) -> Result<(), String> {
    let condition = format!("{} moved off {}", names.join(" and "), nodes::name(node));
    cluster.wait_until(&condition, timeout, || names.iter().all(|name| runs_elsewhere(cluster, node, name))).await
}

async fn set_taints(cluster: &SimCluster, node: u64, taints: Value) -> Result<(), String> {
    let path = format!("/api/v1/nodes/{}", nodes::name(node));
    request(cluster, Method::PATCH, &path, Some(&json!({"spec": {"taints": taints}}))).await
}

/// Sends a request to the leader's API server, and fails unless it succeeds.
pub(super) async fn request(
    cluster: &SimCluster,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> Result<(), String> {
    let leader = cluster.leader().and_then(|id| cluster.process(id)).ok_or("there is no leader")?;
    match leader.control_plane.request(method.clone(), path, body).await {
        (200..300, _) => Ok(()),
        (_, response) => Err(format!("failed to {method} {path}: {response}")),
    }
}
