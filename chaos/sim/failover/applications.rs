//! What the applications' containers do: they start and stop slowly, wait for a peer, and acknowledge records.
//!
//! They act whenever they are observed, so a stop may take half a second longer than it should.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use kubelet::runtime::hollow::{HollowRuntime, HollowUsage, IS_READY, LINGER};
use kubelet::runtime::{RuntimeContainer, label};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::generator::{Application, CONTAINER, Instance, Plan, Resource, Storage, Stores};
use crate::sim::cluster::SimCluster;
use crate::sim::nodes::{self, IMAGES};

const DISK_HOG: &str = "fill-disk";
const PID_HOG: &str = "fork";

/// Teaches a container runtime what the hogs use.
pub fn prepare(runtime: &HollowRuntime) {
    runtime.set_usage(DISK_HOG, HollowUsage { processes: 1, disk_bytes: 49 << 30 });
    runtime.set_usage(PID_HOG, HollowUsage { processes: 32_400, disk_bytes: 0 });
}

/// See [`crate::generator::Runner::container`].
pub fn container(application: &Application) -> Value {
    let program = match application.hog {
        Some(Resource::Disk) if application.storage != Storage::Claim => DISK_HOG,
        Some(Resource::Pids) => PID_HOG,
        _ if application.stop_seconds > 0 => LINGER,
        _ => "serve",
    };
    let mut container = json!({"image": IMAGES[0], "command": [program]});
    if application.has_probe {
        let delay = application.start_seconds + 1;
        container["readinessProbe"] = json!({"exec": {"command": [IS_READY]}, "initialDelaySeconds": delay});
    }
    container
}

/// The containers of a plan's applications.
pub struct SimApplications<'a> {
    cluster: &'a SimCluster,
    plan: &'a Plan,
    /// The machine, pod and ID of each container that has finished starting.
    started: Mutex<BTreeSet<String>>,
    stores: Mutex<Stores>,
}

struct Process<'a> {
    node: u64,
    container: RuntimeContainer,
    application: &'a Application,
}

impl Process<'_> {
    /// Returns the path of the token in the volume that the kubelet has prepared.
    fn token(&self) -> PathBuf {
        let uid = self.container.label(label::POD_UID);
        nodes::data_dir(self.node).join(format!("kubelet/pods/{uid}/volumes/data/token"))
    }
}

fn has_passed(seconds: u64, since: Timestamp) -> bool {
    Timestamp::now().duration_since(since).as_secs() >= seconds as i64
}

impl<'a> SimApplications<'a> {
    pub fn new(cluster: &'a SimCluster, plan: &'a Plan) -> Self {
        Self { cluster, plan, started: Mutex::default(), stores: Mutex::default() }
    }

    /// Lets each container act, and returns those that still run.
    pub fn step(&self) -> Result<Vec<Instance>> {
        let mut all = Vec::new();
        for node in self.cluster.nodes.ids() {
            for container in self.cluster.nodes.running_on(node) {
                let pod = container.label(label::POD_NAME);
                if container.label(label::CONTAINER) == CONTAINER
                    && let Some(application) = self.plan.applications.iter().find(|application| application.owns(pod))
                {
                    all.push(Process { node, container, application });
                }
            }
        }

        let mut instances = Vec::new();
        for process in &all {
            instances.extend(self.step_one(process, &all)?);
        }
        Ok(instances)
    }

    fn step_one(&self, process: &Process<'_>, all: &[Process<'_>]) -> Result<Option<Instance>> {
        let Process { node, container, application } = process;
        let runtime = self.cluster.nodes.runtime(*node).context("a node has no runtime")?;
        let stopping_since = runtime.stopping_since(&container.id);
        if stopping_since.is_some_and(|since| has_passed(application.stop_seconds, since)) {
            runtime.exit_container(&container.id, 0);
            return Ok(None);
        }

        let machine = nodes::name(*node);
        let pod = container.label(label::POD_NAME).to_owned();
        let uid = container.label(label::POD_UID).to_owned();
        let run = format!("{machine}/{uid}/{}", container.id);
        let mut started = self.started.lock();
        if !started.contains(&run) && self.can_serve(process, all) {
            runtime.set_ready(&container.id);
            started.insert(run.clone());
        }
        let is_serving = started.contains(&run);

        let mut journal = None;
        if is_serving && application.keeps_records() {
            let store = self.find_store(process, &run)?;
            journal = Some(self.stores.lock().append(&run, store));
        }
        Ok(Some(Instance { machine, pod, uid, is_serving, is_stopping: stopping_since.is_some(), journal }))
    }

    /// Returns the name of the store that a container writes to. `run` identifies the container.
    fn find_store(&self, process: &Process<'_>, run: &str) -> Result<String> {
        let name = &process.application.name;
        Ok(match process.application.storage {
            Storage::Stateless | Storage::Scratch | Storage::Layer | Storage::ImageVolume => run.to_owned(),
            Storage::EmptyDir | Storage::Claim | Storage::ClaimTemplate => self.read_token(process)?,
            Storage::HostPath => format!("{name} on {}", nodes::name(process.node)),
            Storage::SharedClaim(_) | Storage::Elsewhere => name.clone(),
        })
    }

    fn can_serve(&self, process: &Process<'_>, all: &[Process<'_>]) -> bool {
        let Process { node, container, application } = process;
        let net = &self.cluster.net;
        let is_peer = |other: &Process<'_>| {
            other.application.name == application.name
                && other.container.label(label::POD_NAME) != container.label(label::POD_NAME)
                && !net.is_blocked(*node, other.node)
                && !net.is_blocked(other.node, *node)
        };
        container.started.is_some_and(|since| has_passed(application.start_seconds, since))
            && (!application.needs_peer || !process.token().exists() || all.iter().any(is_peer))
    }

    /// Returns the token that identifies a volume of the kubelet. The first container that serves from it writes one.
    fn read_token(&self, process: &Process<'_>) -> Result<String> {
        let path = process.token();
        let failure = || format!("{} runs without its volume", process.container.label(label::POD_NAME));
        if !path.exists() {
            let token = format!("{} at {:?}", process.container.label(label::POD_UID), self.cluster.trace.now());
            std::fs::write(&path, token).with_context(failure)?;
        }
        std::fs::read_to_string(&path).with_context(failure)
    }
}
