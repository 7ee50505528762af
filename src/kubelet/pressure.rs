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
use objects::quantity::{self, Quantity};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::host::Figures;
use crate::runtime::{Error, Result, State, label};
use crate::shared::Shared;
use crate::sync::in_time;
use crate::volumes::Home;
use crate::{blocking, limits, podspec, security, sweep, verdict};

/// A look reads a few numbers of the kernel; memory can go fast.
const EVERY: Duration = Duration::from_secs(1);
/// After an eviction, for what the pod held to show as free.
const SETTLE: Duration = Duration::from_secs(2);
/// The same of a disk, where making room is much work.
const SETTLE_DISK: Duration = Duration::from_secs(10);
const STORAGE: &str = "ephemeral-storage";
const PIDS: &str = "pids";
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
        if resource == PIDS { amount.to_string() } else { Quantity::from_bytes(amount.into()).to_string() }
    };
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        bytes(wanted),
        bytes(free)
    );
    for (name, used, asked) in taker.containers.iter().filter(|(_, used, asked)| used > asked) {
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
        let (relieved, settle) = match (short.get(&Short::Memory), short.get(&Short::Processes)) {
            (Some(amounts), _) => (evict_one(&shared, "memory", *amounts).await, SETTLE),
            (_, Some(amounts)) => (evict_one(&shared, PIDS, *amounts).await, SETTLE),
            _ if short.is_empty() => continue,
            _ => (relieve_disk(&shared, &disks, thresholds).await, SETTLE_DISK),
        };
        looks.reset_after(settle);
        if let Err(error) = relieved {
            tracing::warn!(%error, "the node is under pressure, and no pod can be evicted now");
        }
    }
}

fn look(shared: &Shared, disks: &[PathBuf], thresholds: Thresholds) -> BTreeMap<Short, (u64, u64)> {
    let figures: Vec<Figures> = disks.iter().map(|disk| shared.sources.host.figures(disk)).collect();
    measured(&figures, thresholds)
}

/// First what nobody needs.
async fn relieve_disk(shared: &Arc<Shared>, disks: &[PathBuf], thresholds: Thresholds) -> Result<()> {
    sweep::remove_dead(shared).await?;
    sweep::free(shared, u64::MAX, UNUSED_AGE).await?;
    match look(shared, disks, thresholds).get(&Short::Disk) {
        Some(amounts) => evict_one(shared, STORAGE, *amounts).await,
        None => Ok(()),
    }
}

async fn evict_one(shared: &Arc<Shared>, resource: &'static str, amounts: (u64, u64)) -> Result<()> {
    let mut takers = takers(shared, resource).await?;
    order(&mut takers);
    let Some(first) = takers.first() else { return Ok(()) };
    verdict::evict(shared, &first.uid, message(resource, amounts, first)).await?;
    if resource == STORAGE {
        // What its containers wrote goes with them only.
        for container in shared.runtime.list(Some(&first.uid)).await? {
            shared.runtime.remove(&container.id).await?;
        }
        // Now: the next look must find the room, or another pod goes.
        limits::drop_volumes(shared, &first.uid).await.map_err(Error::Refused)?;
    }
    Ok(())
}

async fn takers(shared: &Arc<Shared>, resource: &str) -> Result<Vec<Taker>> {
    let mut containers = shared.runtime.list(None).await?;
    // What a container wrote stays on the disk when it has ended.
    containers.retain(|one| !one.is_sandbox() && (one.state == State::Running || resource == STORAGE));
    let ids: Vec<String> = containers.iter().map(|one| one.id.clone()).collect();
    let used: BTreeMap<String, u64> = match resource {
        "memory" => shared.runtime.usage(&ids).await?.into_iter().map(|(id, used)| (id, used.memory_bytes)).collect(),
        PIDS => shared.runtime.usage(&ids).await?.into_iter().map(|(id, used)| (id, used.processes)).collect(),
        _ => shared.runtime.written().await?,
    };
    let mut takers = Vec::new();
    for object in shared.objects_of("pods") {
        let Ok(pod) = serde_json::from_str::<core::Pod>(object.json.get()) else { continue };
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let own: Vec<_> = containers.iter().filter(|one| one.label(label::POD_UID) == object.uid).collect();
        if own.is_empty() || priority >= CRITICAL || shared.record(&object.uid).finished {
            continue;
        }
        // One that was started again has several.
        let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
        for one in own {
            *sums.entry(one.label(label::CONTAINER)).or_default() += used.get(&one.id).copied().unwrap_or(0);
        }
        let mut taken: Vec<(String, u64, u64)> = Vec::new();
        for (name, sum) in sums {
            let asked = security::containers(&pod).find(|container| container.name == name);
            let asked = asked.and_then(|container| container.resources.as_ref()?.requests.as_ref()?.get(resource));
            let asked = asked.map_or(0, |asked| u64::try_from(quantity::value(&asked.0)).unwrap_or(0));
            taken.push((name.to_owned(), sum, asked));
        }
        if resource == STORAGE {
            let home = Home::of(&shared.data_dir, &object.uid);
            let size = blocking::call(move || limits::measure(&home.volumes(), u64::MAX)).await;
            taken.push(("volumes".to_owned(), size.ok().and_then(std::io::Result::ok).unwrap_or(0), 0));
        }
        takers.push(Taker { uid: object.uid, priority, containers: taken });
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
