//! Scripted failures of an otherwise calm cluster. They check what random faults cannot: deadlines, and outages of minutes.
//!
//! A drill replaces the random faults and the client workloads. All invariants are checked while it runs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use control::controllers::node::OUT_OF_SERVICE;
use control::{emit, nodelife};
use futures::future::BoxFuture;
use http::Method;
use kubelet::runtime::label;
use serde_json::{Value, json};
use state::Key;
use tokio::time::sleep;

use super::nodes;
use super::stability::FaultTarget;
use super::workloads::steady::{self, FENCED, STATEFUL, STATELESS};
use super::world::World;
use crate::Random;

/// The time within which the pods of a dead machine run elsewhere.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// Long enough for any eviction that an outage may have set off.
const AFTERMATH: Duration = Duration::from_secs(20);

/// One scripted failure. It needs three masters and three nodes.
pub struct Drill {
    pub name: &'static str,
    pub about: &'static str,
    /// Takes the id of the node to hit, which runs a pod of every application. An error says which promise was broken.
    run: DrillFn,
}

type DrillFn = for<'a> fn(&'a Arc<World>, u64) -> BoxFuture<'a, Result<(), String>>;

/// Every drill.
pub const ALL: &[Drill] = &[
    Drill {
        name: "machine-failure",
        about: "stateless and opted-in pods move within 15 s; a default StatefulSet pod waits for the out-of-service taint",
        run: |world, node| Box::pin(machine_failure(world, node)),
    },
    Drill {
        name: "leader-failure",
        about: "the same, when the leader dies with the machine",
        run: |world, node| Box::pin(leader_failure(world, node)),
    },
    Drill {
        name: "planned-restart",
        about: "every pod survives a restart of 60 s, opted-in ones too; afterwards failover takes 15 s again",
        run: |world, node| Box::pin(planned_restart(world, node)),
    },
    Drill {
        name: "failed-restart",
        about: "a machine is cut off during a restart: stateless pods move within 15 s, opted-in ones after their extended lease",
        run: |world, node| Box::pin(failed_restart(world, node)),
    },
    Drill {
        name: "kubelet-outage",
        about: "a kubelet is down for 4 minutes, and only its opted-in pod moves",
        run: |world, node| Box::pin(kubelet_outage(world, node)),
    },
    Drill {
        name: "master-outage",
        about: "the quorum is lost for 2 minutes, then all masters are down, and they return before one kubelet does",
        run: |world, node| Box::pin(master_outage(world, node)),
    },
];

impl Drill {
    /// Runs the drill on a cluster in which the [`steady`] applications are Ready.
    pub(super) async fn run(&self, world: &Arc<World>, mut random: Random) -> Result<(), String> {
        // The seed decides where the failure falls between heartbeats, pings and the leader's checks.
        sleep(Duration::from_millis(random.between(1_000, 3_000))).await;
        let runs_all = |node: &u64| [STATELESS, STATEFUL, FENCED].iter().all(|name| running(world, *node, name) > 0);
        let node = world.nodes.ids().into_iter().find(runs_all).ok_or("no node runs a pod of every application")?;
        all_pods_are_protected(world)?;
        (self.run)(world, node).await
    }
}

async fn machine_failure(world: &Arc<World>, node: u64) -> Result<(), String> {
    let _exemption = world.stability.exempt(FaultTarget::Machine(nodes::name(node)));
    world.stop_machine(node).await;
    moves(world, node, &[STATELESS, FENCED], FAILOVER_TIMEOUT).await?;
    sleep(AFTERMATH).await;
    if runs_elsewhere(world, node, STATEFUL) {
        return Err(format!("{STATEFUL} moved although nobody confirmed that its machine is off"));
    }
    set_taints(world, node, json!([{"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"}])).await?;
    moves(world, node, &[STATEFUL], FAILOVER_TIMEOUT).await?;
    set_taints(world, node, json!([])).await
}

async fn leader_failure(world: &Arc<World>, node: u64) -> Result<(), String> {
    world.cut_power(world.leader().ok_or("there is no leader")?);
    machine_failure(world, node).await
}

async fn planned_restart(world: &Arc<World>, node: u64) -> Result<(), String> {
    let containers = || BTreeSet::from_iter(world.nodes.running_on(node).into_iter().map(|container| container.id));
    let before = containers();
    begin_restart(world, node).await?;
    sleep(Duration::from_secs(60)).await;
    if !world.stability.state().get(&Key::node(nodes::name(node))).is_some_and(|node| emit::is_ready(node)) {
        return Err("the Node did not stay Ready during its restart".into());
    }
    world.start_node(node);
    sleep(AFTERMATH).await;
    if containers() != before {
        return Err(format!("the containers changed from {before:?} to {:?}", containers()));
    }
    machine_failure(world, node).await
}

async fn failed_restart(world: &Arc<World>, node: u64) -> Result<(), String> {
    begin_restart(world, node).await?;
    sleep(Duration::from_secs(10)).await;
    // A partition is the harder case for the opted-in pod, which keeps running under its extended lease.
    let _exemption = world.stability.exempt(FaultTarget::Machine(nodes::name(node)));
    world.net.block(&world.links_of(node));
    moves(world, node, &[STATELESS], FAILOVER_TIMEOUT).await?;
    moves(world, node, &[FENCED], nodelife::RESTART_GRACE + FAILOVER_TIMEOUT).await
}

async fn kubelet_outage(world: &Arc<World>, node: u64) -> Result<(), String> {
    world.kill_node(node);
    moves(world, node, &[FENCED], FAILOVER_TIMEOUT).await?;
    sleep(Duration::from_secs(240)).await;
    world.start_node(node);
    sleep(AFTERMATH).await;
    all_pods_are_protected(world)
}

async fn master_outage(world: &Arc<World>, node: u64) -> Result<(), String> {
    let masters = world.ids();
    let (majority, minority) = masters.split_at(masters.len() / 2 + 1);
    for (down, seconds) in [(majority, 120), (minority, 30)] {
        for master in down {
            world.kill(*master);
        }
        sleep(Duration::from_secs(seconds)).await;
    }
    world.kill_node(node);
    futures::future::join_all(masters.iter().map(|master| world.start(*master))).await;
    sleep(AFTERMATH).await;
    world.start_node(node);
    sleep(AFTERMATH).await;
    all_pods_are_protected(world)
}

async fn begin_restart(world: &World, node: u64) -> Result<(), String> {
    if !world.announce_restart(node).await {
        return Err("the masters did not acknowledge the restart".into());
    }
    world.kill_node(node);
    Ok(())
}

/// Guards against a drill that passes because the stability invariant covered nothing.
fn all_pods_are_protected(world: &World) -> Result<(), String> {
    let expected = steady::replicas(world, STATELESS) + steady::replicas(world, STATEFUL);
    match world.stability.protected_pods() {
        protected if protected == expected => Ok(()),
        protected => Err(format!("the stability invariant covers {protected} pods instead of {expected}")),
    }
}

/// The number of containers of an application that run on a node.
fn running(world: &World, node: u64, name: &str) -> usize {
    world.nodes.running_on(node).iter().filter(|container| container.label(label::CONTAINER) == name).count()
}

/// Whether the other nodes run all replicas of an application.
fn runs_elsewhere(world: &World, node: u64, name: &str) -> bool {
    let others = world.nodes.ids().into_iter().filter(|other| *other != node);
    others.map(|other| running(world, other, name)).sum::<usize>() == steady::replicas(world, name)
}

async fn moves(world: &World, node: u64, names: &[&str], timeout: Duration) -> Result<(), String> {
    let condition = format!("{} moved off {}", names.join(" and "), nodes::name(node));
    world.wait_until(&condition, timeout, || names.iter().all(|name| runs_elsewhere(world, node, name))).await
}

async fn set_taints(world: &World, node: u64, taints: Value) -> Result<(), String> {
    let leader = world.leader().and_then(|id| world.process(id)).ok_or("there is no leader")?;
    let (path, patch) = (format!("/api/v1/nodes/{}", nodes::name(node)), json!({"spec": {"taints": taints}}));
    match leader.control.request(Method::PATCH, &path, Some(&patch)).await {
        (200, _) => Ok(()),
        (_, response) => Err(format!("failed to set the taints: {response}")),
    }
}
