//! The Node object: what this machine has and how it is.
//!
//! Invariant: conditions keep their transition time while their status stays; the object is sent again only when something but a
//! heartbeat time changed, or after `REFRESH`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use objects::quantity::Quantity;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use rpc::pki::Said;

use crate::Config;
use crate::env::Allocatable;
use crate::host::{Figures, Identity};
use crate::node_problems::{ProblemConditions, ProblemEvent};
use crate::pressure::Short;
use crate::runtime::{Bridge, Image, Info};
use crate::shared::Shared;

const LOOK: Duration = Duration::from_secs(10);
const REFRESH: Duration = Duration::from_secs(300);
const PODS: u32 = 110;
const IMAGES_EVERY: Duration = Duration::from_secs(60);
/// The Node's conditions wait no longer for the engine to list them.
const IMAGES_ANSWER_MAX: Duration = Duration::from_secs(2);
const IMAGES_MAX: usize = 50;
const IMAGE_NAMES_MAX: usize = 5;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    pub identity: Identity,
    pub capacity: Allocatable,
    /// Without what is reserved, and what must stay free lest pods be evicted.
    pub allocatable: Allocatable,
    pub pods: u32,
}

impl Machine {
    pub fn of(identity: Identity, figures: &Figures, config: &Config) -> Machine {
        let Config { capacity: given, reserved, pressure, .. } = config;
        let amounts = |kept: [u64; 3]| {
            let rest = |all: u64, kept: u64| i64::try_from(all.saturating_sub(kept)).unwrap_or(i64::MAX);
            Allocatable {
                cpu_millis: rest(given.cpu_millis.unwrap_or(figures.cores * 1000), kept[0]),
                memory_bytes: rest(given.memory_bytes.unwrap_or(figures.memory_bytes), kept[1]),
                disk_bytes: rest(figures.disk_bytes, kept[2]),
            }
        };
        // The threshold is the whole machine's, not that of a part of it.
        let free = if given.memory_bytes.is_none() { pressure.memory_bytes } else { 0 };
        let kept = [
            reserved.cpu_millis,
            reserved.memory_bytes.saturating_add(free),
            figures.disk_bytes / 100 * pressure.disk_percent,
        ];
        Machine { identity, capacity: amounts([0; 3]), allocatable: amounts(kept), pods: given.pods.unwrap_or(PODS) }
    }

    /// Limits the pod capacity to the addresses of the node's pod CIDR, once that is known.
    fn limited_to(&self, pod_cidr: Option<ipnet::Ipv4Net>) -> Machine {
        let addresses = pod_cidr.map_or(u32::MAX, crate::network::pod_addresses);
        Machine { pods: self.pods.min(addresses), ..self.clone() }
    }

    fn resources(&self, amounts: Allocatable) -> Value {
        json!({
            "cpu": Quantity::from_milli(amounts.cpu_millis.into()).to_string(),
            "memory": format!("{}Ki", amounts.memory_bytes / 1024),
            "ephemeral-storage": format!("{}Ki", amounts.disk_bytes / 1024),
            "pods": self.pods.to_string(),
        })
    }
}

/// `status.images`: the largest that have names.
fn listed(mut images: Vec<Image>) -> Vec<Value> {
    images.retain(|image| image.digest.is_some() || !image.tags.is_empty());
    images.sort_by(|one, other| (other.size, &one.id).cmp(&(one.size, &other.id)));
    let entry = |image: &Image| json!({"names": Vec::from_iter(image.digest.iter().chain(&image.tags).take(IMAGE_NAMES_MAX)), "sizeBytes": image.size});
    images.iter().take(IMAGES_MAX).map(entry).collect()
}

/// How the machine is doing right now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// Empty: the engine answers.
    pub engine: String,
    /// Empty: pods get addresses.
    pub network: String,
    pub memory_short: bool,
    pub disk_short: bool,
    pub processes_short: bool,
    pub shutting_down: bool,
}

fn health(short: &BTreeSet<Short>, engine: &str, network: &Result<Bridge, String>, shutting_down: bool) -> Health {
    Health {
        shutting_down,
        engine: engine.to_owned(),
        network: network.as_ref().err().cloned().unwrap_or_default(),
        memory_short: short.contains(&Short::Memory),
        disk_short: short.contains(&Short::Disk),
        processes_short: short.contains(&Short::Processes),
    }
}

/// As JSON in an annotation of the Node: `rpc::pki::Said`.
const CERTIFICATE: &str = "hactl.io/certificate";

/// What the Node object follows.
pub struct Seen {
    pub engine: watch::Receiver<String>,
    pub certificate: watch::Receiver<Said>,
}

/// Builds the object. `since` keeps when each condition last changed.
pub fn object(
    config: &Config,
    machine: &Machine,
    info: &Info,
    host_ip: &str,
    health: &Health,
    certificate: &Said,
    since: &mut BTreeMap<String, (String, String)>,
) -> Value {
    let now = Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default().to_string();
    let mut condition = |kind: &str, status: bool, reason: &str, message: &str| {
        let status = if status { "True" } else { "False" };
        let entry = since.entry(kind.to_owned()).or_insert_with(|| (status.to_owned(), now.clone()));
        if entry.0 != status {
            *entry = (status.to_owned(), now.clone());
        }
        json!({ "type": kind, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": now, "lastTransitionTime": entry.1 })
    };
    let pressure = |short: bool, yes: &'static str, no: &'static str| if short { yes } else { no };
    let ready = if !health.engine.is_empty() {
        condition("Ready", false, "ContainerRuntimeNotReady", &health.engine)
    } else if health.shutting_down {
        condition("Ready", false, "KubeletNotReady", "node is shutting down")
    } else if !health.network.is_empty() {
        condition("Ready", false, "NetworkNotReady", &health.network)
    } else {
        condition("Ready", true, "KubeletReady", "kubelet is posting ready status")
    };
    let conditions = json!([
        condition(
            "MemoryPressure",
            health.memory_short,
            pressure(health.memory_short, "KubeletHasInsufficientMemory", "KubeletHasSufficientMemory"),
            pressure(
                health.memory_short,
                "kubelet has insufficient memory available",
                "kubelet has sufficient memory available"
            ),
        ),
        condition(
            "DiskPressure",
            health.disk_short,
            pressure(health.disk_short, "KubeletHasDiskPressure", "KubeletHasNoDiskPressure"),
            pressure(health.disk_short, "kubelet has disk pressure", "kubelet has no disk pressure"),
        ),
        condition(
            "PIDPressure",
            health.processes_short,
            pressure(health.processes_short, "KubeletHasInsufficientPID", "KubeletHasSufficientPID"),
            pressure(
                health.processes_short,
                "kubelet has insufficient PID available",
                "kubelet has sufficient PID available"
            ),
        ),
        ready,
    ]);
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let mut labels: BTreeMap<String, String> = config.labels.clone();
    for prefix in ["kubernetes.io", "beta.kubernetes.io"] {
        labels.insert(format!("{prefix}/os"), "linux".to_owned());
        labels.insert(format!("{prefix}/arch"), architecture.to_owned());
    }
    labels.insert("kubernetes.io/hostname".to_owned(), config.node_name.clone());
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": config.node_name, "uid": config.node_uid, "labels": labels,
            "annotations": { CERTIFICATE: json!(certificate).to_string() } },
        "status": {
            "addresses": [
                { "type": "InternalIP", "address": host_ip },
                { "type": "Hostname", "address": config.node_name },
            ],
            "capacity": machine.resources(machine.capacity),
            "allocatable": machine.resources(machine.allocatable),
            "conditions": conditions,
            "daemonEndpoints": { "kubeletEndpoint": { "Port": 0 } },
            "nodeInfo": {
                "architecture": architecture,
                "operatingSystem": "linux",
                "bootID": machine.identity.boot_id,
                "machineID": machine.identity.machine_id,
                "systemUUID": machine.identity.system_uuid,
                "kernelVersion": if info.kernel.is_empty() { &machine.identity.kernel } else { &info.kernel },
                "osImage": if info.os_image.is_empty() { "Linux".to_owned() } else { info.os_image.clone() },
                "containerRuntimeVersion": format!("docker://{}", info.version),
                "kubeletVersion": concat!("v1.36.0+hactl.", env!("CARGO_PKG_VERSION")),
                "kubeProxyVersion": "",
            },
        },
    })
}

/// Keeps the Node object current: `changed` gets it, and the masters when it matters.
pub async fn run(
    config: Config,
    machine: Machine,
    shared: Arc<Shared>,
    seen: Seen,
    changed: watch::Sender<Bytes>,
    shutdown: CancellationToken,
) {
    let Seen { mut engine, mut certificate } = seen;
    let mut pressures = shared.pressures.subscribe();
    let mut bridge = shared.bridge.clone();
    let mut since = BTreeMap::new();
    let mut info = Info::default();
    let mut shutting_down = shared.shutting_down.subscribe();
    let mut disks = shared.disks.subscribe();
    let mut address = shared.host_ip.subscribe();
    let (mut problems, mut problem_conditions) = (shared.problems.subscribe(), ProblemConditions::default());
    let (mut images, mut images_due) = (Vec::new(), tokio::time::Instant::now());
    let mut sent: Option<(Health, Info, String, Said, tokio::time::Instant)> = None;
    // A node that comes back is not announced as broken while its network is looked at.
    tokio::select! {
        () = shutdown.cancelled() => return,
        _ = shared.settled_bridge() => {}
    }
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = look.tick() => {}
            Ok(()) = engine.changed() => {}
            Ok(()) = bridge.changed() => {}
            Ok(()) = address.changed() => {}
            Ok(()) = certificate.changed() => {}
            Ok(()) = pressures.changed() => {}
            Ok(()) = shutting_down.changed() => {}
            Ok(()) = disks.changed() => sent = None,
            Ok(()) = problems.changed() => {}
        }
        let events = problem_conditions.update(&problems.borrow_and_update(), Timestamp::now());
        for ProblemEvent { kind, reason, message } in &events {
            match *kind {
                "Warning" => tracing::warn!(reason, "node problem: {message}"),
                _ => tracing::info!("{message}"),
            }
            shared.recorder.node(&config.node_uid, kind, reason, message);
        }
        let down = engine.borrow_and_update().clone();
        let network = bridge.borrow_and_update().clone();
        if down.is_empty()
            && (info.version.is_empty() || sent.as_ref().is_some_and(|(old, ..)| !old.engine.is_empty()))
            && let Ok(found) = shared.runtime.info().await
        {
            let kind = rpc::node_problems::ProblemType::DockerConfiguration;
            match &found.unsupported {
                Some(message) => shared.problems.raise(kind, "UnsupportedDockerEngine", message),
                None => shared.problems.clear(kind),
            }
            info = found;
        }
        if down.is_empty() && images_due <= tokio::time::Instant::now() {
            images_due = tokio::time::Instant::now() + IMAGES_EVERY;
            let found = tokio::time::timeout(IMAGES_ANSWER_MAX, shared.runtime.images()).await;
            if let Some(found) = found.ok().and_then(Result::ok).map(listed).filter(|found| *found != images) {
                (images, sent) = (found, None);
            }
        }
        let health = health(&pressures.borrow_and_update(), &down, &network, *shutting_down.borrow_and_update());
        let host_ip = shared.host_ip();
        let said = certificate.borrow_and_update().clone();
        let same = sent.as_ref().is_some_and(|(old, known, ip, held, at)| {
            *old == health && *known == info && *ip == host_ip && *held == said && at.elapsed() < REFRESH
        });
        if same && events.is_empty() {
            continue;
        }
        let pod_cidr = shared.saved(|saved| saved.pod_cidr.parse().ok());
        let machine = machine.limited_to(pod_cidr);
        let mut node = object(&config, &machine, &info, &host_ip, &health, &said, &mut since);
        node["status"]["images"] = json!(images);
        if let Some(conditions) = node["status"]["conditions"].as_array_mut() {
            // Ready stays last, because scripts read `conditions[-1]`.
            conditions.splice(0..0, problem_conditions.to_json(Timestamp::now()));
        }
        let in_use = Vec::from_iter(disks.borrow_and_update().keys().map(|uid| objects::kinds::disk_in_use(uid)));
        if !in_use.is_empty() {
            node["status"]["volumesInUse"] = json!(in_use);
        }
        let bytes = Bytes::from(node.to_string());
        changed.send_replace(bytes.clone());
        shared.outbox.node(bytes);
        sent = Some((health, info.clone(), host_ip, said, tokio::time::Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_say_what_is_wrong() {
        let config = Config {
            node_name: "n1".into(),
            reserved: crate::Reserved { cpu_millis: 500, memory_bytes: 924 << 20 },
            labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
            ..Config::default()
        };
        let figures = Figures { cores: 2, memory_bytes: 2 << 30, ..Figures::default() };
        let machine = Machine::of(Identity::default(), &figures, &config);
        let mut since = BTreeMap::new();
        let ready = |health: &Health, since: &mut _| {
            let node = object(&config, &machine, &Info::default(), "192.0.2.1", health, &Said::default(), since);
            let conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
            let ready = conditions.into_iter().find(|c| c["type"] == "Ready").unwrap_or_default();
            (node, ready)
        };
        let (node, fine) = ready(&Health::default(), &mut since);
        assert_eq!(fine["status"], "True");
        assert_eq!(node["status"]["allocatable"]["cpu"], "1500m");
        assert_eq!(node["status"]["allocatable"]["memory"], "1048576Ki");
        assert_eq!(node["status"]["capacity"]["cpu"], "2");
        assert_eq!(node["metadata"]["labels"]["kubernetes.io/hostname"], "n1");
        assert_eq!(node["metadata"]["labels"]["zone"], "a");
        let down = Health { engine: "no Docker Engine answers".to_owned(), ..Health::default() };
        let (_, broken) = ready(&down, &mut since);
        assert_eq!((&broken["status"], &broken["reason"]), (&json!("False"), &json!("ContainerRuntimeNotReady")));
    }
}
