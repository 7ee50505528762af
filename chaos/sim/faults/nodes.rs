//! Nodes that stop, are cut off, or whose engine hangs; containers that end; clocks that jump.

use std::sync::Arc;
use std::time::Duration;

use kubelet::runtime::{Runtime as _, State, label};

use crate::Random;
use crate::sim::nodes::name;
use crate::sim::stability::FaultTarget;
use crate::sim::world::World;

/// The range of a slow restart in seconds, on both sides of the time for which the Node stays Ready.
const SLOW_RESTART_SECONDS: (u64, u64) = (20, 150);
/// A kubelet that has returned renews its leases and clears its restart annotation within this time.
const RETURN_MS: u64 = 1_200;

pub async fn kubelet(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.nodes.ids()).copied() else { return false };
    world.hold_node(id);
    let ran = world.kill_node(id);
    tokio::time::sleep(lasts).await;
    world.release_node(id);
    ran
}

pub async fn machine(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.nodes.ids()).copied() else { return false };
    // Long enough, as often as not, for its pods to run elsewhere.
    power_off(&world, id, lasts * random.between(1, 5) as u32).await
}

async fn power_off(world: &Arc<World>, id: u64, lasts: Duration) -> bool {
    let _exemption = world.stability.exempt(FaultTarget::Machine(name(id)));
    world.hold_node(id);
    let ran = world.stop_machine(id).await;
    tokio::time::sleep(lasts).await;
    world.release_node(id);
    ran
}

pub async fn isolate(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.nodes.ids()).copied() else { return false };
    disconnect(&world, id, lasts * random.between(1, 5) as u32).await
}

async fn disconnect(world: &World, id: u64, lasts: Duration) -> bool {
    let _exemption = world.stability.exempt(FaultTarget::Machine(name(id)));
    world.trace.say(format_args!("{} is isolated", name(id)));
    let links = world.links_of(id);
    let before = world.net.held(&links);
    world.net.block(&links);
    tokio::time::sleep(lasts).await;
    world.net.unblock(&links);
    world.net.held(&links) > before
}

/// A planned restart. Half of them are followed by a failure of the machine or its network, at the moments when an extended
/// fencing lease is most likely to be overlooked: right after the announcement, or right after the kubelet's return.
pub async fn restart(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.nodes.ids()).copied().filter(|id| world.nodes.runs(*id)) else { return false };
    let slow = Duration::from_secs(random.between(SLOW_RESTART_SECONDS.0, SLOW_RESTART_SECONDS.1));
    let away = if random.between(0, 4) == 0 { slow } else { lasts };
    let acknowledged = world.announce_restart(id).await;
    world.hold_node(id);
    world.kill_node(id);
    let restart = async {
        world.healed.run_until_cancelled(tokio::time::sleep(away)).await;
        world.release_node(id);
    };
    let failure = async {
        // Short delays are likelier: the first exchange with a master takes milliseconds.
        let delay = Duration::from_millis(random.between(0, RETURN_MS) >> random.between(0, 8));
        let start = if random.between(0, 2) == 0 { Duration::ZERO } else { away + delay };
        if world.healed.run_until_cancelled(tokio::time::sleep(start)).await.is_none() {
            return;
        }
        let lasts = lasts * random.between(1, 8) as u32;
        match random.between(0, 4) {
            0 => drop(power_off(&world, id, lasts).await),
            1 => drop(disconnect(&world, id, lasts).await),
            _ => {}
        }
    };
    tokio::join!(restart, failure);
    acknowledged
}

pub async fn cut(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.nodes.ids()).copied() else { return false };
    let masters = world.ids();
    // From all masters, or from some.
    let cut: Vec<u64> = masters.into_iter().filter(|_| random.between(0, 3) > 0).collect();
    let directions: Vec<(u64, u64)> = cut.iter().flat_map(|master| [(*master, id), (id, *master)]).collect();
    let before = world.net.held(&directions);
    world.net.block(&directions);
    tokio::time::sleep(lasts * random.between(1, 5) as u32).await;
    world.net.unblock(&directions);
    world.net.held(&directions) > before
}

pub async fn engine(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.nodes.ids()).copied() else { return false };
    let Some(engine) = world.nodes.engine(id) else { return false };
    let runs = world.nodes.runs(id);
    engine.hang(true);
    tokio::time::sleep(lasts).await;
    engine.hang(false);
    runs
}

pub async fn container(world: Arc<World>, mut random: Random, _: Duration) -> bool {
    let Some(engine) = random.pick(&world.nodes.ids()).and_then(|id| world.nodes.engine(*id)) else { return false };
    let Ok(listed) = tokio::time::timeout(Duration::from_secs(1), engine.list(None)).await else { return false };
    let running: Vec<_> = listed.unwrap_or_default().into_iter().filter(|one| one.state == State::Running).collect();
    let Some(container) = random.pick(&running) else { return false };
    let _exemption = world.stability.exempt(FaultTarget::Pod(container.label(label::POD_UID).to_owned()));
    engine.end(&container.id, random.between(0, 2) as i32);
    true
}

pub async fn clock(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.ids()).copied() else { return false };
    let seconds = random.between(1, 7200) as i64;
    let _exemption = world.stability.exempt(FaultTarget::Clock);
    world.set_clock(id, if random.between(0, 2) == 0 { seconds } else { -seconds });
    let runs = world.process(id).is_some();
    tokio::time::sleep(lasts).await;
    world.set_clock(id, 0);
    runs
}

pub async fn pressure(world: Arc<World>, mut random: Random, lasts: Duration) -> bool {
    let Some(id) = random.pick(&world.nodes.ids()).copied() else { return false };
    let Some(machine) = world.nodes.machine(id) else { return false };
    let _exemption = world.stability.exempt(FaultTarget::Machine(name(id)));
    let before = machine.told_full();
    machine.fill(true);
    tokio::time::sleep(lasts * random.between(1, 8) as u32).await;
    machine.fill(false);
    machine.told_full() > before
}
