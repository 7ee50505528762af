//! Watches the sources of the Node's status, and reports the Node object when it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::health::Conditions;
use bytes::Bytes;
use jiff::Timestamp;
use rpc::node_problems::{NodeCheck, NodeProblemRegistry, watch_loop};
use rpc::pki::NodeCertificateReport;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use crate::client::events::EventRecorder;
use crate::client::outbox::Outbox;
use crate::config::Config;
use crate::devices::{self, DeviceCount};
use crate::host::NodePressure;
use crate::network::bridge_manager::{BridgeState, PodBridge};
use crate::node::health::is_machine_sick;
use crate::node::problems::{NodeProblemConditions, NodeProblemEvent, annotation};
use crate::node::{MachineInfo, NodeHealth, build_node};
use crate::runtime::{self, ContainerRuntimeInfo, ImageService, RuntimeImage, RuntimeService};
use crate::store::Store;
use crate::volumes::plugins::cloud_disk::MountedDisks;

const STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
const STATUS_REPORT_INTERVAL: Duration = Duration::from_secs(300);
const IMAGE_LIST_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for listing images, so that a slow container runtime does not delay the Node's conditions.
const IMAGE_LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest round of the loop, which includes its interval and the timeouts of two calls to the runtime.
const STALL_LIMIT: Duration = Duration::from_secs(60);
const MAX_REPORTED_IMAGES: usize = 50;
const MAX_NAMES_PER_IMAGE: usize = 5;
/// Each standard condition, with the reasons of the Events for its change to `True` and to `False`.
const TRANSITION_REASONS: [(&str, &str, &str); 4] = [
    ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
    ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
    ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
    ("Ready", "NodeReady", "NodeNotReady"),
];

/// The sources of the Node's status. A change on one of the channels triggers an update.
pub struct NodeStatusInputs {
    /// Provides the container runtime's version.
    pub runtime: Arc<dyn RuntimeService>,
    /// Lists the node's images.
    pub images: Arc<dyn ImageService>,
    /// Provides the node's pod CIDR.
    pub store: Arc<Store>,
    /// The Node's problem conditions, shared with the proxy.
    pub problems: NodeProblemRegistry,
    /// The pod bridge.
    pub bridge: PodBridge,
    /// The addresses that the node announces, the primary one first.
    pub host_ips: watch::Receiver<Vec<IpAddr>>,
    /// The node's current pressure conditions.
    pub pressures: watch::Receiver<BTreeSet<NodePressure>>,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: watch::Receiver<bool>,
    /// The mounted cloud disks.
    pub disks: watch::Receiver<MountedDisks>,
    /// The device plugins and their devices.
    pub devices: watch::Receiver<devices::Plugins>,
    /// The container runtime's current health.
    pub runtime_health: watch::Receiver<runtime::Health>,
    /// Description of the node's current certificate.
    pub certificate: watch::Receiver<NodeCertificateReport>,
}

/// The values that are compared to decide whether the Node has changed.
#[derive(PartialEq)]
struct Snapshot {
    health: NodeHealth,
    runtime: ContainerRuntimeInfo,
    host_ips: Vec<IpAddr>,
    certificate: NodeCertificateReport,
    devices: BTreeMap<String, DeviceCount>,
}

/// The task that keeps the Node object up to date.
pub struct Reporter {
    config: Config,
    machine: MachineInfo,
    inputs: NodeStatusInputs,
    outbox: Arc<Outbox>,
    recorder: Arc<EventRecorder>,
    node: watch::Sender<Bytes>,
    bridge: watch::Receiver<BridgeState>,
    problems: watch::Receiver<Conditions<NodeCheck>>,
    problem_conditions: NodeProblemConditions,
    /// The status and last transition time of each standard condition.
    transitions: BTreeMap<String, (String, String)>,
    runtime_info: ContainerRuntimeInfo,
    images: Vec<Value>,
    images_due: Instant,
    /// The number of images that the kubelet had pulled at the last listing.
    pulled_images: usize,
    last_report: Option<Snapshot>,
    /// The time from which a report is sent even if the snapshot is unchanged.
    report_due: Instant,
}

impl Reporter {
    /// Creates a reporter that queues the Node in `outbox`.
    pub fn new(
        config: Config,
        machine: MachineInfo,
        inputs: NodeStatusInputs,
        outbox: Arc<Outbox>,
        recorder: Arc<EventRecorder>,
    ) -> Self {
        Self {
            config,
            machine,
            outbox,
            recorder,
            node: watch::Sender::default(),
            bridge: inputs.bridge.state.subscribe(),
            problems: inputs.problems.subscribe(),
            problem_conditions: NodeProblemConditions::default(),
            transitions: BTreeMap::new(),
            runtime_info: ContainerRuntimeInfo { name: inputs.runtime.profile().name, ..Default::default() },
            images: Vec::new(),
            images_due: Instant::now(),
            pulled_images: 0,
            last_report: None,
            report_due: Instant::now(),
            inputs,
        }
    }

    /// Subscribes to the Node object as JSON. It is empty until the first report.
    pub fn subscribe(&self) -> watch::Receiver<Bytes> {
        self.node.subscribe()
    }

    /// Reports the Node until the future is dropped.
    pub async fn run(mut self) {
        // Wait for the first network check, so that a restarting node is not reported as not ready.
        let _ = self.inputs.bridge.wait().await;

        let mut policy = self.config.policy.subscribe();
        self.apply_policy();

        let mut ticker = tokio::time::interval(STATUS_UPDATE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let rounds = watch_loop(&self.inputs.problems, "node-status", STALL_LIMIT);
        loop {
            let _pending = rounds.begin();
            tokio::select! {
                _ = ticker.tick() => {}
                Ok(()) = self.inputs.runtime_health.changed() => {}
                Ok(()) = self.bridge.changed() => {}
                Ok(()) = self.inputs.host_ips.changed() => {}
                Ok(()) = self.inputs.certificate.changed() => {}
                Ok(()) = self.inputs.pressures.changed() => {}
                Ok(()) = self.inputs.shutting_down.changed() => {}
                Ok(()) = self.inputs.disks.changed() => self.report_due = Instant::now(),
                Ok(()) = self.inputs.devices.changed() => {}
                Ok(()) = self.problems.changed() => {}
                Ok(()) = policy.changed() => self.apply_policy(),
            }
            self.sync().await;
        }
    }

    /// Gives the admission of pods and the Node the same limits.
    fn apply_policy(&mut self) {
        let previous = self.machine.clone();
        self.machine.apply_policy(&self.config);
        if self.machine != previous {
            self.inputs.store.set_limits(self.machine.allocatable, self.machine.pods);
            self.report_due = Instant::now();
        }
    }

    async fn sync(&mut self) {
        self.update_problems();
        let runtime_error = self.inputs.runtime_health.borrow_and_update().clone().err();
        let network_error = self.bridge.borrow_and_update().clone().err();
        if runtime_error.is_none() && !is_machine_sick(&self.inputs.problems.current()) {
            self.update_runtime_info().await;
            self.update_images().await;
        }

        let pressures = self.inputs.pressures.borrow_and_update().clone();
        let health = NodeHealth {
            problems: self.inputs.problems.current(),
            runtime_error,
            network_error,
            memory_pressure: pressures.contains(&NodePressure::Memory),
            disk_pressure: pressures.contains(&NodePressure::Disk),
            pid_pressure: pressures.contains(&NodePressure::Processes),
            shutting_down: *self.inputs.shutting_down.borrow_and_update(),
        };
        let host_ips = self.inputs.host_ips.borrow().clone();
        let certificate = self.inputs.certificate.borrow_and_update().clone();
        let devices = devices::counts(&self.inputs.devices.borrow_and_update());
        let snapshot = Snapshot { health, runtime: self.runtime_info.clone(), host_ips, certificate, devices };

        if self.last_report.as_ref() != Some(&snapshot) || self.report_due <= Instant::now() {
            self.report(snapshot);
        }
    }

    fn update_problems(&mut self) {
        let events = self.problem_conditions.update(&self.problems.borrow_and_update(), Timestamp::now());
        for NodeProblemEvent { kind, reason, message } in events {
            match kind {
                "Warning" => tracing::warn!(reason, "node problem: {message}"),
                _ => tracing::info!("{message}"),
            }
            self.recorder.record_node_event(&self.config.node_uid, kind, reason, &message);
            self.report_due = Instant::now();
        }
    }

    /// Reads the runtime's version and configuration at the start, and after the runtime was unavailable. An installed
    /// node also reads them with each list of images, because a reload changes the configuration.
    async fn update_runtime_info(&mut self) {
        let was_unavailable = self.last_report.as_ref().is_some_and(|last| last.health.runtime_error.is_some());
        let runtime = &self.inputs.runtime;
        let info = if self.runtime_info.version.is_empty() || was_unavailable {
            runtime.profile().with_timeout(runtime.version()).await.ok()
        } else if self.config.is_installed && self.images_due <= Instant::now() {
            tokio::time::timeout(IMAGE_LIST_TIMEOUT, runtime.version()).await.ok().and_then(Result::ok)
        } else {
            return;
        };

        // The pod manager reports an unavailable runtime.
        let Some(info) = info else { return };
        let notice = if self.config.is_installed { info.restart_notice.as_ref() } else { None };
        match info.unsupported.as_ref().or(notice) {
            Some(problem) => self.inputs.problems.raise(NodeCheck::RuntimeConfiguration, problem.clone()),
            None => self.inputs.problems.clear(NodeCheck::RuntimeConfiguration),
        }
        self.runtime_info = info;
    }

    /// Lists the images if that is due, or if one was pulled or collected. After a failure, the last list stays.
    async fn update_images(&mut self) {
        let pulled_images = self.inputs.store.read_checkpoint(|checkpoint| checkpoint.images.0.len());
        if Instant::now() < self.images_due && pulled_images == self.pulled_images {
            return;
        }
        self.pulled_images = pulled_images;
        self.images_due = Instant::now() + IMAGE_LIST_INTERVAL;

        let listed = tokio::time::timeout(IMAGE_LIST_TIMEOUT, self.inputs.images.list_images()).await;
        let Ok(Ok(mut images)) = listed else { return };
        self.inputs.store.read_checkpoint(|checkpoint| checkpoint.images.apply_aliases(&mut images));
        let images = image_statuses(images);
        if images != self.images {
            self.images = images;
            self.report_due = Instant::now();
        }
    }

    fn report(&mut self, snapshot: Snapshot) {
        let Snapshot { health, runtime, host_ips, certificate, devices } = &snapshot;
        let pod_cidr = self.inputs.store.read_checkpoint(|checkpoint| checkpoint.pod_cidr.parse().ok());
        let machine = self.machine.limited_to(pod_cidr);
        let before = self.transitions.clone();
        let mut node =
            build_node(&self.config, &machine, runtime, host_ips, health, certificate, &mut self.transitions);
        for reason in transition_reasons(&before, &self.transitions) {
            let message = format!("Node {} status is now: {reason}", self.config.node_name);
            self.recorder.record_node_event(&self.config.node_uid, "Normal", reason, &message);
        }

        if let Some(problems) = annotation(&health.problems, &self.config.node_name) {
            node["metadata"]["annotations"][problem::node::ANNOTATION] = problems.into();
        }
        node["status"]["images"] = json!(self.images);
        for (resource, count) in devices {
            node["status"]["capacity"][resource] = json!(count.capacity.to_string());
            node["status"]["allocatable"][resource] = json!(count.allocatable.to_string());
        }
        if let Some(conditions) = node["status"]["conditions"].as_array_mut() {
            // Ready stays last, because scripts read `conditions[-1]`.
            conditions.splice(0..0, self.problem_conditions.to_json(Timestamp::now()));
        }
        let in_use =
            Vec::from_iter(self.inputs.disks.borrow_and_update().keys().map(|uid| objects::kinds::disk_in_use(uid)));
        if !in_use.is_empty() {
            node["status"]["volumesInUse"] = json!(in_use);
        }

        let bytes = Bytes::from(node.to_string());
        self.node.send_replace(bytes.clone());
        self.outbox.push_node_status(bytes);
        self.last_report = Some(snapshot);
        self.report_due = Instant::now() + STATUS_REPORT_INTERVAL;
    }
}

/// Returns the reasons of the Events for the conditions that have changed. Both maps have the status and the last
/// transition time of each condition.
fn transition_reasons(
    before: &BTreeMap<String, (String, String)>,
    after: &BTreeMap<String, (String, String)>,
) -> Vec<&'static str> {
    let mut reasons = Vec::new();
    for (kind, if_true, if_false) in TRANSITION_REASONS {
        let Some(((old, _), (new, _))) = before.get(kind).zip(after.get(kind)) else { continue };
        if old != new {
            reasons.push(if new == "True" { if_true } else { if_false });
        }
    }
    reasons
}

/// Returns the entries for the Node's `status.images`: the largest images that have a tag or digest.
fn image_statuses(mut images: Vec<RuntimeImage>) -> Vec<Value> {
    images.retain(|image| !image.digests.is_empty() || !image.tags.is_empty());
    images.sort_by(|one, other| (other.size, &one.id).cmp(&(one.size, &other.id)));
    let entry = |image: &RuntimeImage| {
        let names = Vec::from_iter(image.digests.iter().chain(&image.tags).take(MAX_NAMES_PER_IMAGE));
        json!({"names": names, "sizeBytes": image.size})
    };
    images.iter().take(MAX_REPORTED_IMAGES).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_changed_condition_has_an_event() {
        let conditions = |disk: &str, ready: &str| {
            let all = [("DiskPressure", disk), ("Ready", ready)];
            BTreeMap::from(all.map(|(kind, status)| (kind.to_owned(), (status.to_owned(), String::new()))))
        };
        for (before, expected) in [
            (BTreeMap::new(), ""),
            (conditions("True", "False"), ""),
            (conditions("False", "True"), "NodeHasDiskPressure NodeNotReady"),
        ] {
            assert_eq!(transition_reasons(&before, &conditions("True", "False")).join(" "), expected);
        }
    }
}
