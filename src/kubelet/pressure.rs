//! Keeps a node alive whose memory, disk or process ids run out: says so in its conditions, takes no more pods, and ends single ones before the
//! kernel or a full disk ends any.
//!
//! ```text
//!   below a threshold ─► condition, held for a while ─► (disk: images that are used no more go) ─► the first pod by `order` is evicted
//! ```
//! As Kubernetes does it: who uses more than requested goes first, then who matters least, then who takes most beyond the request.
//! Not here: how a pod is ended (`verdict`). **Invariant:** one pod at a time, and none that the system is made of.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::quantity::{self, Quantity};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::disk_usage::{Account, DiskUsage, Measurement, PodDiskUsage, Scope};
use crate::host::Figures;
use crate::runtime::{Container, Error, Result, State, label};
use crate::shared::Shared;
use crate::sync::in_time;
use crate::{limits, podspec, security, sweep, verdict};

/// A look reads a few numbers of the kernel; memory can go fast.
const EVERY: Duration = Duration::from_secs(1);
/// After an eviction, for what the pod held to show as free.
const SETTLE: Duration = Duration::from_secs(2);
/// The same of a disk, where making room is much work.
const SETTLE_DISK: Duration = Duration::from_secs(10);
const STORAGE: &str = "ephemeral-storage";
const PIDS: &str = "pids";
const INODES: &str = "inodes";
/// The name under which a pod's usage outside its containers is reported.
const VOLUMES: &str = "volumes";
/// A pod that cannot be measured in this time ranks as the largest user of the disk.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The next eviction waits this long for a removal of files, which then goes on in the background.
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(60);
/// Younger images may belong to containers that are about to begin.
const UNUSED_AGE: Duration = Duration::from_secs(120);
const INODES_FREE_PERCENT: u64 = 5;
/// Pods of this priority are what a cluster is made of.
const CRITICAL: i32 = 2_000_000_000;

/// What must be free.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    pub memory_bytes: u64,
    /// Of the disks of the data directory and of the engine.
    pub disk_percent: u64,
    /// Of the machine's process ids.
    pub pids_percent: u64,
    /// A condition stays so long after its cause was last seen, so that it does not flicker.
    pub hold: Duration,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self { memory_bytes: 100 << 20, disk_percent: 10, pids_percent: 10, hold: Duration::from_secs(300) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Short {
    Memory,
    Disk,
    Processes,
}

impl Short {
    /// The node's condition.
    pub fn condition(self) -> &'static str {
        match self {
            Short::Memory => "MemoryPressure",
            Short::Disk => "DiskPressure",
            Short::Processes => "PIDPressure",
        }
    }
}

/// What a machine is short of, with the bytes that should be free and those that are.
fn measured(figures: &[Figures], thresholds: Thresholds) -> BTreeMap<Short, (u64, u64)> {
    let mut short = BTreeMap::new();
    for now in figures {
        let free = now.memory_free_bytes.unwrap_or(u64::MAX);
        if free < thresholds.memory_bytes {
            short.insert(Short::Memory, (thresholds.memory_bytes, free));
        }
        let wanted = now.disk_bytes / 100 * thresholds.disk_percent;
        let no_inodes = now.inodes_free < now.inodes / 100 * INODES_FREE_PERCENT && thresholds.disk_percent > 0;
        if now.disk_free_bytes < wanted || no_inodes {
            short.insert(Short::Disk, (wanted, now.disk_free_bytes));
        }
        let left = now.processes_max.saturating_sub(now.processes);
        if left * 100 < now.processes_max * thresholds.pids_percent {
            short.insert(Short::Processes, (now.processes_max * thresholds.pids_percent / 100, left));
        }
    }
    short
}

/// Judges a pod that shall begin while the node is under pressure.
///
/// # Errors
/// The message of its end.
pub fn admit(pod: &core::Pod, pressures: &BTreeSet<Short>) -> std::result::Result<(), String> {
    let is_critical = pod.spec.as_ref().and_then(|spec| spec.priority).is_some_and(|priority| priority >= CRITICAL);
    if pressures.is_empty() || is_critical {
        return Ok(());
    }
    let tolerates = |toleration: &core::Toleration| {
        let any =
            |text: &Option<String>, wanted: &str| text.as_deref().is_none_or(|text| text.is_empty() || text == wanted);
        any(&toleration.key, "node.kubernetes.io/memory-pressure") && any(&toleration.effect, "NoSchedule")
    };
    let mut tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    let only_memory = pressures.len() == 1 && pressures.contains(&Short::Memory);
    if only_memory && (podspec::qos_class(pod) != "BestEffort" || tolerations.any(tolerates)) {
        return Ok(());
    }
    let names: Vec<&str> = pressures.iter().map(|short| short.condition()).collect();
    Err(format!("The node had condition: [{}]. ", names.join(" ")))
}

/// What one pod takes and asked for, in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Taker {
    uid: String,
    priority: i32,
    /// Container, what it uses, what it requested.
    containers: Vec<(String, u64, u64)>,
}

impl Taker {
    fn beyond(&self) -> i128 {
        self.containers.iter().map(|(_, used, asked)| i128::from(*used) - i128::from(*asked)).sum()
    }
}

/// Who is evicted first.
fn order(takers: &mut [Taker]) {
    takers.sort_by_key(|taker| (taker.beyond() <= 0, taker.priority, Reverse(taker.beyond()), taker.uid.clone()));
}

fn message(resource: &str, (wanted, free): (u64, u64), taker: &Taker) -> String {
    let bytes = |amount: u64| {
        if [PIDS, INODES].contains(&resource) {
            amount.to_string()
        } else {
            Quantity::from_bytes(amount.into()).to_string()
        }
    };
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        bytes(wanted),
        bytes(free)
    );
    for (name, used, asked) in taker.containers.iter().filter(|(_, used, asked)| used > asked) {
        if *used == u64::MAX {
            text.push_str("The pod has too many files or too deeply nested directories to be measured. ");
            continue;
        }
        text.push_str(&format!(
            "Container {name} was using {}, request is {}, has larger consumption of {resource}. ",
            bytes(*used),
            bytes(*asked)
        ));
    }
    text
}

/// Until shutdown.
pub async fn run(shared: Arc<Shared>, thresholds: Thresholds, shutdown: CancellationToken) {
    let mut seen: BTreeMap<Short, Instant> = BTreeMap::new();
    let mut disks = vec![shared.data_dir.clone()];
    // Work on the disk takes as long as pods have files, and must not delay an eviction for memory.
    let mut disk_relief: Option<AbortOnDropHandle<()>> = None;
    let mut looks = tokio::time::interval(EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = looks.tick() => {}
        }
        // An engine that does not answer has its disk looked at when it does.
        if disks.len() == 1
            && let Ok(info) = in_time(shared.runtime.info()).await
        {
            disks.push(info.root_dir.into());
            disks.extend(info.data_dir.map(Into::into));
        }
        let short = look(&shared, &disks, thresholds);
        seen.extend(short.keys().map(|short| (*short, Instant::now())));
        seen.retain(|_, at| at.elapsed() < thresholds.hold);
        let now: BTreeSet<Short> = seen.keys().copied().collect();
        shared.pressures.send_if_modified(|known| {
            let changed = *known != now;
            known.clone_from(&now);
            changed
        });
        let relieved = match (short.get(&Short::Memory), short.get(&Short::Processes)) {
            (Some(amounts), _) => evict_one(&shared, "memory", *amounts).await,
            (_, Some(amounts)) => evict_one(&shared, PIDS, *amounts).await,
            _ => {
                if !short.is_empty() && disk_relief.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
                    let relief = relieve_disk(shared.clone(), disks.clone(), thresholds);
                    disk_relief = Some(AbortOnDropHandle::new(tokio::spawn(relief)));
                }
                continue;
            }
        };
        looks.reset_after(SETTLE);
        if let Err(error) = relieved {
            tracing::warn!(%error, "the node is under pressure, and no pod can be evicted now");
        }
    }
}

fn look(shared: &Shared, disks: &[PathBuf], thresholds: Thresholds) -> BTreeMap<Short, (u64, u64)> {
    let figures: Vec<Figures> = disks.iter().map(|disk| shared.sources.host.figures(disk)).collect();
    measured(&figures, thresholds)
}

/// Removes dead containers and unused images, and evicts one pod if that was not enough.
async fn relieve_disk(shared: Arc<Shared>, disks: Vec<PathBuf>, thresholds: Thresholds) {
    let node = shared.clone();
    wait_for_removal(async move {
        let removed = sweep::remove_dead(&node).await;
        sweep::free(&node, u64::MAX, UNUSED_AGE).await.and(removed)
    })
    .await;
    let figures: Vec<Figures> = disks.iter().map(|disk| shared.sources.host.figures(disk)).collect();
    if let Some((resource, amounts)) = scarce_disk_resource(&figures, thresholds)
        && let Err(error) = evict_one(&shared, resource, amounts).await
    {
        tracing::warn!(%error, "failed to evict a pod under disk pressure");
    }
    tokio::time::sleep(SETTLE_DISK).await;
}

/// Returns whether bytes or inodes are scarce, with the amount that should be free and the amount that is.
fn scarce_disk_resource(figures: &[Figures], thresholds: Thresholds) -> Option<(&'static str, (u64, u64))> {
    figures.iter().find_map(|disk| {
        let (wanted, free) = *measured(std::slice::from_ref(disk), thresholds).get(&Short::Disk)?;
        let inodes = (disk.inodes / 100 * INODES_FREE_PERCENT, disk.inodes_free);
        Some(if free < wanted { (STORAGE, (wanted, free)) } else { (INODES, inodes) })
    })
}

/// Starts a removal and waits a limited time for it. Neither its failure nor its duration may prevent an eviction.
async fn wait_for_removal(removal: impl Future<Output = Result<()>> + Send + 'static) {
    let task = tokio::spawn(async move {
        if let Err(error) = removal.await {
            tracing::warn!(%error, "failed to free disk space");
        }
    });
    if tokio::time::timeout(REMOVAL_WAIT_MAX, task).await.is_err() {
        tracing::info!("freeing disk space continues in the background");
    }
}

fn is_disk(resource: &str) -> bool {
    [STORAGE, INODES].contains(&resource)
}

/// Evicts the first pod in the order for `resource`. `amounts` are the threshold and the available amount.
pub async fn evict_one(shared: &Arc<Shared>, resource: &'static str, amounts: (u64, u64)) -> Result<()> {
    let mut takers = takers(shared, resource).await?;
    order(&mut takers);
    let Some(first) = takers.first() else { return Ok(()) };
    verdict::evict(shared, &first.uid, message(resource, amounts, first)).await?;
    if is_disk(resource) {
        // The next look must find the room, or another pod goes. What its containers wrote goes with them only.
        let (shared, uid) = (shared.clone(), first.uid.clone());
        wait_for_removal(async move {
            let mut removed = Ok(());
            for container in shared.runtime.list(Some(&uid)).await? {
                removed = removed.and(shared.runtime.remove(&container.id).await);
            }
            limits::drop_volumes(&shared, &uid).await.and(removed)
        })
        .await;
    }
    Ok(())
}

/// A pod that may be evicted, and its containers.
struct Candidate {
    pod: core::Pod,
    priority: i32,
    containers: Vec<Container>,
}

fn candidates(shared: &Shared, containers: Vec<Container>) -> Vec<Candidate> {
    let mut by_pod: BTreeMap<String, Vec<Container>> = BTreeMap::new();
    for container in containers {
        by_pod.entry(container.label(label::POD_UID).to_owned()).or_default().push(container);
    }
    let objects: BTreeMap<_, _> = shared.pods().into_iter().map(|object| (object.uid.clone(), object)).collect();
    let candidate = |(uid, containers): (String, Vec<Container>)| {
        let record = shared.record(&uid);
        let runs = containers.iter().any(|container| container.state == State::Running && !container.is_sandbox());
        let pod: core::Pod = match objects.get(&uid) {
            Some(object) if object.resource == "pods" => serde_json::from_str(object.json.get()).ok()?,
            // A pod that was deleted by force runs on for its grace period, which may be long.
            None if runs && record.allocation.is_some() => {
                core::Pod { metadata: ObjectMeta { uid: Some(uid), ..Default::default() }, ..Default::default() }
            }
            _ => return None,
        };
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        (!record.finished && priority < CRITICAL).then_some(Candidate { pod, priority, containers })
    };
    by_pod.into_iter().filter_map(candidate).collect()
}

impl Candidate {
    /// `used` gives the amount of a container by its id, and `in_volumes` is the amount that belongs to no container.
    fn taker(&self, resource: &str, used: impl Fn(&str) -> u64, in_volumes: u64) -> Taker {
        let mut sums = BTreeMap::from([(VOLUMES, in_volumes)]);
        // One that was started again has several. The sandbox has the files in `/etc` that the containers share.
        for container in &self.containers {
            let sum = sums.entry(if container.is_sandbox() { VOLUMES } else { container.label(label::CONTAINER) });
            let sum = sum.or_default();
            *sum = sum.saturating_add(used(&container.id));
        }
        let requested = |name: &str| {
            let container = security::containers(&self.pod).find(|container| container.name == name)?;
            u64::try_from(quantity::value(&container.resources.as_ref()?.requests.as_ref()?.get(resource)?.0)).ok()
        };
        let containers = sums.into_iter().map(|(name, sum)| (name.to_owned(), sum, requested(name).unwrap_or(0)));
        Taker { uid: podspec::uid(&self.pod).to_owned(), priority: self.priority, containers: containers.collect() }
    }

    async fn measure_disk(&self, shared: &Shared, resource: &str) -> Result<Taker> {
        let measurement = Measurement::prepare(shared, &self.pod, &self.containers, Scope::Everything).await?;
        let usage = match tokio::time::timeout(MEASUREMENT_TIMEOUT, measurement.run(shared, |_| false)).await {
            Ok(usage) => usage?,
            Err(_) => PodDiskUsage { is_obstructed: true, ..PodDiskUsage::default() },
        };
        let amount = |usage: &DiskUsage| if resource == INODES { usage.inodes } else { usage.bytes };
        let others = usage.accounts.iter().filter(|(account, _)| !matches!(account, Account::Container(_)));
        let in_volumes = others.map(|(_, usage)| amount(usage)).fold(0, u64::saturating_add);
        let used = |id: &str| usage.accounts.get(&Account::Container(id.into())).map_or(0, amount);
        Ok(self.taker(resource, used, if usage.is_obstructed { u64::MAX } else { in_volumes }))
    }
}

async fn takers(shared: &Arc<Shared>, resource: &str) -> Result<Vec<Taker>> {
    let mut containers = shared.runtime.list(None).await?;
    let mut takers = Vec::new();
    if is_disk(resource) {
        let candidates = candidates(shared, containers);
        let mut measurements = Vec::new();
        for candidate in &candidates {
            measurements.push(candidate.measure_disk(shared, resource));
        }
        for (candidate, taker) in candidates.iter().zip(futures::future::join_all(measurements).await) {
            match taker {
                Ok(taker) => takers.push(taker),
                // Without the runtime's answer the order could be wrong.
                Err(error @ Error::Down(_)) => return Err(error),
                Err(error) => tracing::warn!(pod = podspec::uid(&candidate.pod), %error, "failed to measure a pod"),
            }
        }
        return Ok(takers);
    }
    containers.retain(|container| container.state == State::Running);
    let ids: Vec<String> = containers.iter().filter(|one| !one.is_sandbox()).map(|one| one.id.clone()).collect();
    let usage = shared.runtime.usage(&ids).await?;
    let used =
        |id: &str| usage.get(id).map_or(0, |used| if resource == PIDS { used.processes } else { used.memory_bytes });
    for candidate in candidates(shared, containers) {
        // The pages of a tmpfs count for the container that wrote them, and for none after its restart.
        let in_volumes = if resource == PIDS { 0 } else { limits::memory_volume_bytes(shared, &candidate.pod).await? };
        let counted: u64 = candidate.containers.iter().map(|container| used(&container.id)).sum();
        if in_volumes > 0 || candidate.containers.iter().any(|container| !container.is_sandbox()) {
            takers.push(candidate.taker(resource, used, in_volumes.saturating_sub(counted)));
        }
    }
    Ok(takers)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PLENTY: Figures = Figures {
        cores: 1,
        memory_bytes: 1 << 30,
        memory_free_bytes: Some(1 << 29),
        disk_bytes: 1000,
        disk_free_bytes: 500,
        inodes: 0,
        inodes_free: 0,
        processes: 1,
        processes_max: 100,
        cpu_busy: Duration::ZERO,
    };

    #[test]
    fn what_a_machine_is_short_of() {
        for (figures, expected) in [
            (PLENTY, None),
            (Figures { memory_free_bytes: Some(5), ..PLENTY }, Some((Short::Memory, (100 << 20, 5)))),
            (Figures { memory_free_bytes: None, ..PLENTY }, None),
            (Figures { disk_free_bytes: 99, ..PLENTY }, Some((Short::Disk, (100, 99)))),
            (Figures { inodes: 1000, inodes_free: 49, ..PLENTY }, Some((Short::Disk, (100, 500)))),
            (Figures { processes: 91, ..PLENTY }, Some((Short::Processes, (10, 9)))),
        ] {
            let short = measured(&[PLENTY, figures], Thresholds::default());
            assert_eq!(short.into_iter().collect::<Vec<_>>(), expected.into_iter().collect::<Vec<_>>(), "{figures:?}");
        }
    }

    #[test]
    fn a_lack_of_inodes_is_told_from_a_lack_of_bytes() {
        let scarce = |figures| scarce_disk_resource(&[PLENTY, figures], Thresholds::default());
        assert_eq!(scarce(PLENTY), None);
        assert_eq!(scarce(Figures { disk_free_bytes: 99, ..PLENTY }), Some((STORAGE, (100, 99))));
        assert_eq!(scarce(Figures { inodes: 1000, inodes_free: 49, ..PLENTY }), Some((INODES, (50, 49))));
    }

    #[test]
    fn who_goes_first() {
        let taker = |uid: &str, priority, used, asked| Taker {
            uid: uid.to_owned(),
            priority,
            containers: vec![("c".to_owned(), used, asked)],
        };
        let mut takers = [
            taker("modest", 0, 10, 20),
            taker("important", 100, 900, 0),
            taker("greedy", 0, 500, 100),
            taker("greediest", 0, 600, 100),
            taker("exact", -5, 10, 10),
        ];
        order(&mut takers);
        let order: Vec<&str> = takers.iter().map(|taker| taker.uid.as_str()).collect();
        assert_eq!(order, ["greediest", "greedy", "important", "exact", "modest"]);
        let text = message("memory", (100 << 20, 85_432 << 10), &taker("x", 0, 3 << 20, 1 << 20));
        assert_eq!(
            text,
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 85432Ki. Container c was using 3Mi, request is 1Mi, has larger consumption of memory. "
        );
    }

    #[test]
    fn who_may_still_begin() {
        let pod = |spec: serde_json::Value| -> core::Pod {
            let mut whole = json!({"spec": {"containers": [{"name": "c"}]}});
            objects::patch::merge(&mut whole, &json!({ "spec": spec })).expect("an object");
            serde_json::from_value(whole).expect("a pod")
        };
        let burstable = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]});
        let tolerant = json!({"tolerations": [{"key": "node.kubernetes.io/memory-pressure", "operator": "Exists"}]});
        for (spec, pressures, refused) in [
            (json!({}), &[][..], None),
            (json!({}), &[Short::Memory], Some("The node had condition: [MemoryPressure]. ")),
            (burstable.clone(), &[Short::Memory], None),
            (tolerant, &[Short::Memory], None),
            (burstable, &[Short::Memory, Short::Disk], Some("The node had condition: [MemoryPressure DiskPressure]. ")),
            (json!({"priority": CRITICAL}), &[Short::Disk], None),
        ] {
            let judged = admit(&pod(spec.clone()), &pressures.iter().copied().collect());
            assert_eq!(judged.err().as_deref(), refused, "{spec}");
        }
    }
}
