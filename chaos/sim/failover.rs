//! Runs the plans of [`crate::generator`] on a simulated cluster, without client workloads.
//!
//! A machine that is a master and a node has two network ids, which each fault hits together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use control::object::record;
use http::{Method, StatusCode};
use kubelet::runtime::hollow::HollowUsage;
use kubelet::runtime::{RuntimeContainer, label};
use parking_lot::Mutex;
use serde_json::{Value, json};
use state::{Key, Revision, State};
use tokio::time::{sleep, timeout};

use super::cluster::SimCluster;
use super::network::NARROW_LINK_BYTES;
use super::nodes::{self, IMAGES};
use crate::generator::{
    self, ApiView, Application, CONTAINER, Fault, Instance, Margins, NAMESPACE, Observation, Plan, Resource, Runner,
    Storage,
};

/// The name of the drill that draws a plan from its seed.
pub const DRILL: &str = "failover";
const MAX_MACHINES: usize = 6;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time from the announcement of a shutdown until the power is off.
const SHUTDOWN_DURATION: Duration = Duration::from_secs(6);
/// The time for which hactl is down in a graceful restart.
const RESTART_DURATION: Duration = Duration::from_secs(2);
/// The time for a change of the leader with default timers: its lease, and three rounds of an election.
const ELECTION_DURATION: Duration = Duration::from_millis(800);
const DISK_HOG: &str = "fill-disk";
const PID_HOG: &str = "fork";

/// Returns the plan of a drill, or `None` if the drill is a script.
pub(super) fn plan(drill: &str, seed: u64) -> Option<Plan> {
    if drill == DRILL { Some(Plan::draw(seed, MAX_MACHINES)) } else { Plan::fixed(drill) }
}

/// Creates the plan's machines, runs it, and reports its violations to the checker. The last one has the timeline.
///
/// # Errors
/// Fails if the plan cannot be carried out.
pub(super) async fn run(cluster: &Arc<SimCluster>, plan: &Plan) -> Result<()> {
    cluster.trace.log(plan);
    let runner = SimRunner::start(cluster, plan).await?;
    let history = generator::execute(plan, &runner).await?;
    let timeline = history.timeline();
    cluster.trace.log(format_args!("timeline:\n{timeline}"));

    let election = ELECTION_DURATION * u32::try_from(cluster.timings)?;
    let mut violations = generator::check(plan, &history, Margins { load: Duration::ZERO, election });
    if let Some(last) = violations.last_mut() {
        last.details = format!("{}\n{timeline}", last.details);
    }
    for violation in violations {
        cluster.checker.report_violation(violation.invariant, violation.details);
    }
    Ok(())
}

/// The network ids of a machine.
#[derive(Clone, Copy)]
struct Roles {
    master: Option<u64>,
    node: Option<u64>,
}

impl Roles {
    fn ids(self) -> Vec<u64> {
        self.master.into_iter().chain(self.node).collect()
    }
}

struct SimRunner<'a> {
    cluster: &'a Arc<SimCluster>,
    plan: &'a Plan,
    machines: BTreeMap<String, Roles>,
    /// The current fault of each machine.
    faults: Mutex<BTreeMap<String, Fault>>,
    /// The last view of the API, after the revisions of its objects. Parsing them is most of an observation's cost.
    view: Mutex<(Vec<Revision>, ApiView)>,
}

impl<'a> SimRunner<'a> {
    async fn start(cluster: &'a Arc<SimCluster>, plan: &'a Plan) -> Result<Self> {
        cluster.bootstrap(plan.masters().count() as u64, true).await;
        super::wait_for_version_upgrade(cluster).await.map_err(anyhow::Error::msg)?;

        let mut machines = BTreeMap::new();
        for machine in &plan.machines {
            let number = machine.name.trim_start_matches(['m', 'n']).parse::<u64>();
            let number = number.with_context(|| format!("{} is no name such as m1 or n1", machine.name))?;
            let node = machine.is_node.then_some(nodes::id(number, machine.is_master));
            if let Some(node) = node {
                cluster.add_node(node).await;
                let runtime = cluster.nodes.runtime(node).context("a new node has no runtime")?;
                runtime.set_usage(DISK_HOG, HollowUsage { processes: 1, disk_bytes: 49 << 30 });
                runtime.set_usage(PID_HOG, HollowUsage { processes: 32_400, disk_bytes: 0 });
            }
            machines.insert(machine.name.clone(), Roles { master: machine.is_master.then_some(number), node });
        }
        Ok(Self { cluster, plan, machines, faults: Mutex::default(), view: Mutex::default() })
    }

    fn roles(&self, machine: &str) -> Result<Roles> {
        self.machines.get(machine).copied().with_context(|| format!("there is no machine {machine}"))
    }

    /// Returns the directions that a fault of the network affects.
    fn directions(&self, machine: &str, fault: &Fault) -> Result<Vec<(u64, u64)>> {
        let own = self.roles(machine)?.ids();
        let mut others = match fault {
            Fault::CutPair(other) => self.roles(other)?.ids(),
            _ => self.machines.values().flat_map(|roles| roles.ids()).collect(),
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
    fn set_fault(&self, machine: &str, fault: &Fault, is_active: bool) -> Result<()> {
        let SimCluster { net, nodes, .. } = &**self.cluster;
        let Roles { master, node } = self.roles(machine)?;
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
            && let Some(disk) = master.and_then(|id| self.cluster.disk(id))
        {
            disk.set_hung(is_active);
        }
        if *fault == Fault::HungDisk
            && let Some(runtime) = node.and_then(|id| nodes.runtime(id))
        {
            runtime.hang(is_active);
        }
        if *fault == Fault::Freeze
            && let Some(machine) = node.and_then(|id| nodes.machine(id))
        {
            machine.set_frozen(is_active);
        }
        Ok(())
    }

    /// Starts those processes of a machine that do not run.
    async fn start_processes(&self, Roles { master, node }: Roles) {
        if let Some(master) = master {
            self.cluster.start(master).await;
        }
        if let Some(node) = node {
            self.cluster.start_node(node);
        }
    }

    fn instance(&self, node: u64, container: &RuntimeContainer, application: &Application) -> Result<Instance> {
        let started = container.started.context("a running container has no start time")?;
        let is_serving = jiff::Timestamp::now().duration_since(started).as_secs() >= application.start_seconds as i64;
        let machine = nodes::name(node);
        let uid = container.label(label::POD_UID).to_owned();
        let data = match application.storage {
            Storage::HostPath if is_serving => Some(machine.clone()),
            Storage::EmptyDir | Storage::Claim if is_serving => Some(self.read_data(node, container)?),
            _ => None,
        };
        Ok(Instance { machine, pod: container.label(label::POD_NAME).to_owned(), uid, is_serving, data })
    }

    /// Returns the token in the volume that the kubelet has prepared. The first container to use a volume writes it.
    fn read_data(&self, node: u64, container: &RuntimeContainer) -> Result<String> {
        let uid = container.label(label::POD_UID);
        let path = nodes::data_dir(node).join(format!("kubelet/pods/{uid}/volumes/data/token"));
        let failure = || format!("{} runs without its volume", container.label(label::POD_NAME));
        if !path.exists() {
            std::fs::write(&path, format!("{uid} at {:?}", self.cluster.trace.now())).with_context(failure)?;
        }
        std::fs::read_to_string(&path).with_context(failure)
    }

    /// Keeps a disk full from the start of a hog with a claim until the deletion of that claim.
    fn fill_claims(&self, state: &State, instances: &[Instance]) {
        let is_filling = |hog: &&Application| hog.hog == Some(Resource::Disk) && hog.storage == Storage::Claim;
        let Some(hog) = self.plan.applications.iter().find(is_filling) else { return };
        let has_claim = state.get(&Key::new("", "persistentvolumeclaims", NAMESPACE, hog.name.as_str())).is_some();
        for (name, roles) in &self.machines {
            let Some(machine) = roles.node.and_then(|id| self.cluster.nodes.machine(id)) else { continue };
            if !has_claim || instances.iter().any(|instance| instance.machine == *name && hog.owns(&instance.pod)) {
                machine.set_disk_full(has_claim);
            }
        }
    }

    fn api_view(&self, state: &State) -> ApiView {
        let pods = || state.list("", "pods", Some(NAMESPACE));
        let nodes = || state.list("", "nodes", None);
        let slices = || state.list("discovery.k8s.io", "endpointslices", Some(NAMESPACE));
        let revisions = Vec::from_iter(pods().chain(nodes()).chain(slices()).map(|(_, object)| object.revision));

        let mut view = self.view.lock();
        if view.0 != revisions {
            let pods = Vec::from_iter(pods().map(|(_, pod)| record::parse(pod).expect("readable")));
            let nodes = Vec::from_iter(nodes().map(|(_, node)| record::parse(node).expect("readable")));
            let slices = Vec::from_iter(slices().map(|(_, slice)| record::parse(slice).expect("readable")));
            *view = (revisions, ApiView::new(&pods, &nodes, &slices));
        }
        view.1.clone()
    }
}

#[async_trait]
impl Runner for SimRunner<'_> {
    fn container(&self, application: &Application) -> Value {
        let program = match application.hog {
            Some(Resource::Disk) if application.storage != Storage::Claim => DISK_HOG,
            Some(Resource::Pids) => PID_HOG,
            _ => "serve",
        };
        let mut container = json!({"image": IMAGES[0], "command": [program]});
        if application.has_probe {
            // The probe always succeeds, so the first one must follow the slow start.
            let delay = application.start_seconds + 1;
            container["readinessProbe"] = json!({"exec": {"command": ["true"]}, "initialDelaySeconds": delay});
        }
        container
    }

    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<StatusCode> {
        let leader = self.cluster.leader().and_then(|id| self.cluster.process(id)).context("there is no leader")?;
        let (status, response) =
            timeout(REQUEST_TIMEOUT, leader.control_plane.request(method.clone(), path, body)).await?;
        self.cluster.trace.log(format!("{method} {path}: {status} {}", response["message"]));
        Ok(StatusCode::from_u16(status)?)
    }

    async fn inject(&self, machine: &str, fault: &Fault) -> Result<()> {
        let cluster = self.cluster;
        let Roles { master, node } = self.roles(machine)?;
        cluster.trace.log(format!("{machine}: {fault:?} begins"));
        if *fault == Fault::Reboot {
            if let Some(node) = node {
                cluster.announce_shutdown(node);
                sleep(SHUTDOWN_DURATION).await;
            }
            if let Some(master) = master {
                cluster.stop(master).await;
            }
        }

        self.faults.lock().insert(machine.to_owned(), fault.clone());
        self.set_fault(machine, fault, true)?;
        let loses_power = matches!(fault, Fault::PowerLoss | Fault::Reboot);
        if let Some(master) = master {
            if loses_power {
                cluster.cut_power(master);
            } else if *fault == Fault::Kill {
                cluster.kill(master);
            }
        }
        if let Some(node) = node {
            if loses_power {
                cluster.stop_machine(node).await;
            } else if *fault == Fault::Kill {
                cluster.kill_node(node);
            }
        }
        Ok(())
    }

    async fn heal(&self, machine: &str, fault: &Fault) -> Result<()> {
        self.cluster.trace.log(format!("{machine}: {fault:?} ends"));
        self.faults.lock().remove(machine);
        self.set_fault(machine, fault, false)?;

        // The network counts only blocks, and another machine's fault may share a link with this one.
        let remaining = self.faults.lock().clone();
        for (other, fault) in &remaining {
            if matches!(fault, Fault::DropLargeFrames | Fault::Loss(_)) {
                self.set_fault(other, fault, true)?;
            }
        }
        let roles = self.roles(machine)?;
        self.start_processes(roles).await;
        Ok(())
    }

    /// A simulated store has a disk of its own, which no pod fills.
    async fn lower_disk_reserve(&self, _master: &str) -> Result<bool> {
        Ok(false)
    }

    async fn restart(&self, machine: &str) -> Result<()> {
        let roles = self.roles(machine)?;
        if let Some(node) = roles.node {
            self.cluster.announce_restart(node).await;
            self.cluster.kill_node(node);
        }
        if let Some(master) = roles.master {
            self.cluster.stop(master).await;
        }
        sleep(RESTART_DURATION).await;
        self.start_processes(roles).await;
        Ok(())
    }

    async fn observe(&self) -> Result<Observation> {
        let mut instances = Vec::new();
        for node in self.cluster.nodes.ids() {
            for container in self.cluster.nodes.running_on(node) {
                let pod = container.label(label::POD_NAME);
                if container.label(label::CONTAINER) == CONTAINER
                    && let Some(application) = self.plan.applications.iter().find(|application| application.owns(pod))
                {
                    instances.push(self.instance(node, &container, application)?);
                }
            }
        }

        let state = self.cluster.stability.state();
        self.fill_claims(&state, &instances);
        Ok(Observation { instances, api: self.cluster.leader().map(|_| self.api_view(&state)) })
    }
}
