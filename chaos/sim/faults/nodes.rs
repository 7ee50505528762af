//! Simulated node faults: kubelet and machine outages, partitions, hanging container runtimes and exiting containers.
//! Also clock jumps on masters.

use std::sync::Arc;
use std::time::Duration;

use kubelet::runtime::{RuntimeContainerState, RuntimeService as _, label};

use crate::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::nodes::name;
use crate::sim::stability::SimFaultTarget;

/// The range of a slow restart in seconds, on both sides of the time for which the Node stays Ready.
const SLOW_RESTART_SECONDS: (u64, u64) = (20, 150);
/// A kubelet that has returned renews its leases and clears its restart annotation within this time.
const RETURN_MS: u64 = 1_200;

/// Kills a random kubelet and later restarts it. Its containers keep running.
pub async fn kubelet(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.nodes.ids()).copied() else { return false };
    cluster.hold_node(id);
    let ran = cluster.kill_node(id);
    tokio::time::sleep(duration).await;
    cluster.release_node(id);
    ran
}

/// Powers a random node off, with all its containers.
pub async fn machine(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.nodes.ids()).copied() else { return false };
    // About half of the outages are long enough for the pods to be rescheduled.
    power_off(&cluster, id, duration * random.between(1, 5) as u32).await
}

async fn power_off(cluster: &Arc<SimCluster>, id: u64, duration: Duration) -> bool {
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(name(id)));
    cluster.hold_node(id);
    let ran = cluster.stop_machine(id).await;
    tokio::time::sleep(duration).await;
    cluster.release_node(id);
    ran
}

/// Partitions a random node from all masters and all other nodes.
pub async fn isolate(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.nodes.ids()).copied() else { return false };
    disconnect(&cluster, id, duration * random.between(1, 5) as u32).await
}

async fn disconnect(cluster: &SimCluster, id: u64, duration: Duration) -> bool {
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(name(id)));
    cluster.trace.log(format_args!("{} is isolated", name(id)));
    let links = cluster.links_of(id);
    let before = cluster.net.blocked_count(&links);
    cluster.net.block(&links);
    tokio::time::sleep(duration).await;
    cluster.net.unblock(&links);
    cluster.net.blocked_count(&links) > before
}

/// Restarts a kubelet gracefully. In half of the cases the machine or its network also fails, at the moments when an
/// extended fencing lease is most likely to be overlooked: right after the announcement, or right after the kubelet's
/// return.
pub async fn restart(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.nodes.ids()).copied().filter(|id| cluster.nodes.is_kubelet_running(*id)) else {
        return false;
    };
    let slow = Duration::from_secs(random.between(SLOW_RESTART_SECONDS.0, SLOW_RESTART_SECONDS.1));
    let away = if random.between(0, 4) == 0 { slow } else { duration };
    let acknowledged = cluster.announce_restart(id).await;
    cluster.hold_node(id);
    cluster.kill_node(id);
    let restart = async {
        cluster.healed.run_until_cancelled(tokio::time::sleep(away)).await;
        cluster.release_node(id);
    };
    let failure = async {
        // Short delays are likelier: the first exchange with a master takes milliseconds.
        let delay = Duration::from_millis(random.between(0, RETURN_MS) >> random.between(0, 8));
        let start = if random.between(0, 2) == 0 { Duration::ZERO } else { away + delay };
        if cluster.healed.run_until_cancelled(tokio::time::sleep(start)).await.is_none() {
            return;
        }
        let duration = duration * random.between(1, 8) as u32;
        match random.between(0, 4) {
            0 => drop(power_off(&cluster, id, duration).await),
            1 => drop(disconnect(&cluster, id, duration).await),
            _ => {}
        }
    };
    tokio::join!(restart, failure);
    acknowledged
}

/// Partitions a random node from some or all masters.
pub async fn cut(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.nodes.ids()).copied() else { return false };
    let masters = cluster.master_ids();
    // From all masters, or from some.
    let cut: Vec<u64> = masters.into_iter().filter(|_| random.between(0, 3) > 0).collect();
    let directions: Vec<(u64, u64)> = cut.iter().flat_map(|master| [(*master, id), (id, *master)]).collect();
    let before = cluster.net.blocked_count(&directions);
    cluster.net.block(&directions);
    tokio::time::sleep(duration * random.between(1, 5) as u32).await;
    cluster.net.unblock(&directions);
    cluster.net.blocked_count(&directions) > before
}

/// Makes the container runtime of a random node hang.
pub async fn engine(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.nodes.ids()).copied() else { return false };
    let Some(runtime) = cluster.nodes.runtime(id) else { return false };
    let runs = cluster.nodes.is_kubelet_running(id);
    runtime.hang(true);
    tokio::time::sleep(duration).await;
    runtime.hang(false);
    runs
}

/// Makes a random container exit, with or without an error.
pub async fn container(cluster: Arc<SimCluster>, mut random: SeededRng, _: Duration) -> bool {
    let Some(runtime) = random.pick(&cluster.nodes.ids()).and_then(|id| cluster.nodes.runtime(*id)) else {
        return false;
    };
    let Ok(listed) = tokio::time::timeout(Duration::from_secs(1), runtime.list_containers(None)).await else {
        return false;
    };
    let running: Vec<_> =
        listed.unwrap_or_default().into_iter().filter(|one| one.state == RuntimeContainerState::Running).collect();
    let Some(container) = random.pick(&running) else { return false };
    let _exemption = cluster.stability.exempt(SimFaultTarget::Pod(container.label(label::POD_UID).to_owned()));
    runtime.exit_container(&container.id, random.between(0, 2) as i32);
    true
}

/// Offsets the wall clock of a random master by up to two hours.
pub async fn clock(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    let seconds = random.between(1, 7200) as i64;
    let _exemption = cluster.stability.exempt(SimFaultTarget::Clock);
    cluster.set_clock_offset(id, if random.between(0, 2) == 0 { seconds } else { -seconds });
    let runs = cluster.process(id).is_some();
    tokio::time::sleep(duration).await;
    cluster.set_clock_offset(id, 0);
    runs
}

/// Puts a random node under disk pressure.
pub async fn pressure(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.nodes.ids()).copied() else { return false };
    let Some(machine) = cluster.nodes.machine(id) else { return false };
    let _exemption = cluster.stability.exempt(SimFaultTarget::Machine(name(id)));
    let before = machine.disk_pressure_reports();
    machine.set_disk_full(true);
    tokio::time::sleep(duration * random.between(1, 8) as u32).await;
    machine.set_disk_full(false);
    machine.disk_pressure_reports() > before
}
