//! Runs the plans of [`crate::generator`] on a simulated cluster, without client workloads.

mod agent;
mod applications;
mod commands;
mod machines;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use control::object::record;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use state::resource::{ENDPOINT_SLICES, NODES, PODS};
use state::{Key, Revision, State};
use tokio::time::timeout;

use super::cluster::SimCluster;
use crate::generator::{
    self, ApiView, Application, Command, Fault, Instance, Margins, NAMESPACE, Observation, Outcome, Plan, Resource,
    Runner, Storage, Tally,
};
use applications::SimApplications;
pub(super) use machines::SimMachines;

/// The name of the drill that draws a plan from its seed.
pub const DRILL: &str = "failover";
const MAX_MACHINES: usize = 6;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a change of the leader with default timers: its lease, and three rounds of an election.
const ELECTION_DURATION: Duration = Duration::from_millis(800);

/// Returns the plan of a drill, or `None` if the drill is a script.
pub(super) fn plan(drill: &str, seed: u64) -> Option<Plan> {
    if drill == DRILL { Some(Plan::draw(seed, MAX_MACHINES)) } else { Plan::fixed(drill) }
}

/// Creates the plan's machines, runs it, and reports its violations to the checker. The last one has the timeline.
/// Returns the steps that were carried out.
///
/// # Errors
/// Fails if the plan cannot be carried out.
pub(super) async fn run(cluster: &Arc<SimCluster>, plan: &Plan) -> Result<Tally> {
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
    Ok(history.tally)
}

struct SimRunner<'a> {
    cluster: &'a Arc<SimCluster>,
    plan: &'a Plan,
    machines: Arc<SimMachines>,
    applications: SimApplications<'a>,
    /// The last snapshot of each master's machine.
    snapshots: Mutex<BTreeMap<String, Arc<State>>>,
    /// The last view of the API, after the revisions of its objects. Parsing them is most of an observation's cost.
    view: Mutex<(Vec<Revision>, ApiView)>,
}

impl<'a> SimRunner<'a> {
    async fn start(cluster: &'a Arc<SimCluster>, plan: &'a Plan) -> Result<Self> {
        let machines = Arc::new(SimMachines::new(cluster, plan)?);
        let machines = cluster.plan_machines.get_or_init(|| machines).clone();
        cluster.bootstrap_version(plan.masters().count() as u64, state::VERSION).await;
        super::wait_for_version_upgrade(cluster).await.map_err(anyhow::Error::msg)?;

        for node in machines.all.values().filter_map(|machine| machine.node) {
            cluster.add_node(node).await;
            applications::prepare(&*cluster.nodes.runtime(node).context("a new node has no runtime")?);
        }
        let applications = SimApplications::new(cluster, plan);
        Ok(Self { cluster, plan, machines, applications, snapshots: Mutex::default(), view: Mutex::default() })
    }

    /// Keeps a disk full from the start of a hog with a claim until the deletion of that claim.
    fn fill_claims(&self, state: &State, instances: &[Instance]) {
        let is_filling = |hog: &&Application| hog.hog == Some(Resource::Disk) && hog.storage == Storage::Claim;
        let Some(hog) = self.plan.applications.iter().find(is_filling) else { return };
        let has_claim = state.get(&Key::new("", "persistentvolumeclaims", NAMESPACE, hog.name.as_str())).is_some();
        for (name, machine) in &self.machines.all {
            let Some(machine) = machine.node.and_then(|id| self.cluster.nodes.machine(id)) else { continue };
            if !has_claim || instances.iter().any(|instance| instance.machine == *name && hog.owns(&instance.pod)) {
                machine.set_disk_full(has_claim);
            }
        }
    }

    fn api_view(&self, state: &State) -> ApiView {
        let pods = || state.list(PODS, Some(NAMESPACE));
        let nodes = || state.list(NODES, None);
        let slices = || state.list(ENDPOINT_SLICES, Some(NAMESPACE));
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
        applications::container(application)
    }

    fn shared_directory(&self, _: &Application) -> String {
        super::nodes::host_directory()
    }

    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<StatusCode> {
        let leader = self.cluster.leader().and_then(|id| self.cluster.process(id)).context("there is no leader")?;
        let (status, response) =
            timeout(REQUEST_TIMEOUT, leader.control_plane.request(method.clone(), path, body)).await?;
        self.cluster.trace.log(format!("{method} {path}: {status} {}", response["message"]));
        Ok(StatusCode::from_u16(status)?)
    }

    async fn inject(&self, machine: &str, fault: &Fault) -> Result<()> {
        self.machines.inject(self.machines.get(machine)?, fault).await
    }

    async fn heal(&self, machine: &str, fault: &Fault) -> Result<()> {
        self.machines.heal(self.machines.get(machine)?, fault).await
    }

    async fn operate(&self, command: &Command) -> Result<Outcome> {
        let outcome = match self.run_command(command).await {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::Refused(format!("{error:#}")),
        };
        self.cluster.trace.log(format!("{command:?}: {outcome:?}"));
        Ok(outcome)
    }

    async fn is_status_ok(&self) -> Result<bool> {
        let Some(leader) = self.cluster.leader() else { return Ok(false) };
        let now_ms = self.cluster.wall_clock(leader).as_millisecond();
        let verdict = master::describe_objects(&self.cluster.stability.state(), now_ms);
        Ok(verdict == "Nothing is wrong" || verdict.starts_with("Nothing is wrong,"))
    }

    /// A simulated store has a disk of its own, which no pod fills.
    async fn lower_disk_reserve(&self, _master: &str) -> Result<bool> {
        Ok(false)
    }

    async fn restart(&self, machine: &str) -> Result<()> {
        let machine = self.machines.get(machine)?;
        self.machines.stop(machine).await;
        self.machines.release(machine).await;
        Ok(())
    }

    async fn observe(&self) -> Result<Observation> {
        let instances = self.applications.step()?;
        let running = self.machines.all.values().filter(|machine| machine.is_on());
        let boots = running.map(|machine| (machine.name.clone(), machine.state.lock().boot)).collect();

        let state = self.cluster.stability.state();
        self.fill_claims(&state, &instances);
        Ok(Observation { instances, boots, api: self.cluster.leader().map(|_| self.api_view(&state)) })
    }
}
