//! Installs a plan's cluster on systemd machines, injects its faults, runs its commands, and observes its containers
//! from the host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::{select_ok, try_join_all};
use http::{Method, Request, StatusCode};
use lab::Direction::{Inbound, Outbound};
use lab::{Backend, Disk, Lab, Machine, ProcessSignal, Role, Spec, Topology, unless_gone};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::queue;
use crate::generator::{
    Action, ApiView, Application, Command, DATA_PATH, Fault, Instance, Journal, Margins, NAMESPACE, Observation,
    Outcome, PEERS_SUFFIX, PORT, Plan, Resource, Runner, Storage,
};
use crate::run::targets::blocking;
use crate::run::trials::cluster::{Cluster, OBSERVER, POSTGRES_ARCHIVE, list, provide_files};
use crate::run::trials::new_lab;
use crate::run::wait::WAIT_TIMEOUT;

/// The machines share a few busy cores, and a fault takes seconds to inject and to end.
pub const MARGINS: Margins = Margins { load: Duration::from_secs(30), election: Duration::ZERO };
const IMAGE: &str = "hactl.local/shell:1";
/// The same image with a `VOLUME` at [`DATA_PATH`].
const VOLUME_IMAGE: &str = "hactl.local/shell-with-volume:1";
/// The number of threads or connections that a node can have if an application exhausts them.
const RESOURCE_LIMIT: u32 = 1500;
/// The default of the setting `disk-reserve`.
const DISK_RESERVE_MIB: u64 = 256;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const VIEW_TIMEOUT: Duration = Duration::from_millis(1500);
/// The other masters are asked too if the one that responded last takes longer than this.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// The port on which a member responds to its peers, also before it serves.
const PEER_PORT: u16 = 7000;
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than the 15 minutes after which the masters give up on a machine.
const ROLLING_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// How often the machines are checked for a reboot.
const BOOT_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a machine boots again when it has ended by itself, as a container does when it reboots.
#[derive(Clone, Copy, PartialEq)]
enum Power {
    On,
    /// A fault keeps it off.
    Off,
}

/// The cluster of one plan.
pub struct LabRunner {
    pub cluster: Cluster,
    plan: Plan,
    /// The index of the master that responded last.
    serving_master: AtomicUsize,
    /// By machine. The lock is held during a boot, and while a fault begins or ends.
    power: BTreeMap<String, Mutex<Power>>,
    /// The masters that a restore or recovery has left behind, until their rejoin is first waited for.
    outdated: parking_lot::Mutex<BTreeSet<String>>,
}

impl LabRunner {
    /// Installs the plan's machines, without its applications. Removes them if that fails.
    pub async fn install(program: &Path, plan: &Plan) -> Result<Self> {
        let lab = new_lab(Backend::Systemd, program).await?;
        let cluster = Cluster::start(lab, topology(plan)?, provide_files).await?;
        let variables =
            format!("archive={POSTGRES_ARCHIVE} image={IMAGE} volume_image={VOLUME_IMAGE} data={DATA_PATH}");
        let script = format!("{variables}\n{}", include_str!("image.sh"));
        try_join_all(plan.nodes().map(|node| cluster.sh(&node.name, &script))).await?;

        let power = plan.machines.iter().map(|machine| (machine.name.clone(), Mutex::new(Power::On))).collect();
        let outdated = parking_lot::Mutex::default();
        let runner = Self { cluster, plan: plan.clone(), serving_master: AtomicUsize::new(0), power, outdated };
        for machine in &plan.machines {
            runner.limit_resources(&machine.name).await?;
        }
        Ok(runner)
    }

    /// Boots each machine that the masters have rebooted. Returns only with an error.
    pub async fn boot_rebooted_machines(&self) -> Result<()> {
        try_join_all(self.power.keys().map(|machine| self.boot_after_reboots(machine))).await.map(drop)
    }

    async fn boot_after_reboots(&self, machine: &str) -> Result<()> {
        loop {
            sleep(BOOT_INTERVAL).await;
            let power = self.power[machine].lock().await;
            if *power == Power::On {
                self.boot_if_ended(machine).await?;
            }
        }
    }

    /// The caller holds the machine's lock in `power`.
    async fn boot_if_ended(&self, machine: &str) -> Result<()> {
        let has_booted = blocking(self.cluster.lab.machine(machine)?, Machine::boot_if_ended).await;
        if has_booted.with_context(|| format!("failed to boot {machine}"))? {
            self.limit_resources(machine).await?;
        }
        Ok(())
    }

    /// Runs an operation on a machine that the masters may be rebooting. If it fails while the machine shuts down, it
    /// is repeated after the boot. The caller holds the machine's lock in `power`.
    async fn on_running<T: Send + 'static>(&self, name: &str, operation: fn(&Machine) -> Result<T>) -> Result<T> {
        let machine = self.cluster.lab.machine(name)?;
        self.boot_if_ended(name).await?;
        let error = match blocking(machine.clone(), operation).await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };

        let await_end = |machine: &Machine| {
            lab::wait_for("the machine reboots", WAIT_TIMEOUT, || {
                ensure!(machine.init_pid().is_err(), "it keeps running");
                Ok(())
            })
        };
        blocking(machine.clone(), await_end).await.context(error)?;
        self.boot_if_ended(name).await?;
        blocking(machine, operation).await
    }

    /// Runs a command of a guide on a machine.
    async fn run_on(
        &self,
        name: &str,
        command: impl FnOnce(&Lab, &Machine) -> Result<()> + Send + 'static,
    ) -> Result<Outcome> {
        let machine = self.cluster.lab.machine(name)?;
        Ok(match blocking(self.cluster.lab.clone(), move |lab| command(lab, &machine)).await {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::Refused(format!("{error:#}")),
        })
    }

    /// Runs a command that makes `master` the only master, in a new epoch.
    async fn begin_epoch(&self, master: &str, command: fn(&Lab, &Machine) -> Result<()>) -> Result<Outcome> {
        let outcome = self.run_on(master, command).await?;
        if outcome == Outcome::Done {
            let others = self.plan.masters().filter(|other| other.name != master);
            *self.outdated.lock() = others.map(|other| other.name.clone()).collect();
        }
        Ok(outcome)
    }

    async fn replace(&self, master: &str) -> Result<Outcome> {
        if self.outdated.lock().remove(master) {
            return self.run_on(master, |_, master| master.replace_master()).await;
        }

        // hactl does not replace a master that runs and is healthy.
        let stop_and_replace = |_: &Lab, master: &Machine| {
            master.signal(ProcessSignal::Terminate)?;
            let replaced = master.replace_master();
            if replaced.is_err() {
                master.start_hactl()?;
            }
            replaced
        };
        self.run_on(master, stop_and_replace).await
    }

    async fn rejoin(&self, worker: &str) -> Result<Outcome> {
        let first = self.cluster.lab.machine(OBSERVER)?;
        self.run_on(worker, move |lab, worker| lab.rejoin(worker, &first)).await
    }

    /// Gives a machine that has booted the limits that the plan's applications exhaust.
    async fn limit_resources(&self, machine: &str) -> Result<()> {
        if exhausts(&self.plan, Resource::Pids) {
            self.cluster.inject(machine, lab::Fault::LimitThreads(RESOURCE_LIMIT)).await?;
        }
        if exhausts(&self.plan, Resource::Connections) {
            self.cluster.inject(machine, lab::Fault::LimitConnections(RESOURCE_LIMIT)).await?;
        }
        Ok(())
    }

    fn lab_faults(&self, fault: &Fault) -> Result<Vec<lab::Fault>> {
        Ok(match fault {
            Fault::Cut => vec![lab::Fault::Unplug],
            Fault::CutInbound => vec![lab::Fault::DropFrames(Inbound)],
            Fault::CutOutbound => vec![lab::Fault::DropFrames(Outbound)],
            Fault::CutPair(other) => vec![lab::Fault::Sever(self.cluster.lab.machine(other)?.address())],
            Fault::DropLargeFrames => vec![lab::Fault::DropLargeFrames(Inbound), lab::Fault::DropLargeFrames(Outbound)],
            Fault::Loss(percent) => vec![lab::Fault::Loss(u8::try_from(*percent)?)],
            Fault::Freeze => vec![lab::Fault::Freeze],
            Fault::PowerLoss => vec![lab::Fault::PowerOff],
            Fault::Reboot => vec![lab::Fault::Reboot],
            Fault::HungDisk => vec![lab::Fault::StallDisk],
            Fault::Kill => bail!("the lab kills hactl with a signal"),
        })
    }

    /// Returns the view of the first master that responds, or `None` if none does in time.
    async fn view(&self) -> Option<ApiView> {
        let mut views = Vec::new();
        for master in 0..self.cluster.clients.0.len() {
            views.push(Box::pin(self.view_of(master)));
        }
        let (view, _) = timeout(VIEW_TIMEOUT, select_ok(views)).await.ok()?.ok()?;
        Some(view)
    }

    async fn view_of(&self, master: usize) -> Result<ApiView> {
        if master != self.serving_master.load(Ordering::Relaxed) {
            sleep(HEDGE_DELAY).await;
        }
        let client = &self.cluster.clients.0[master];
        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods");
        let slices_path = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
        let (pods, nodes, slices) =
            tokio::try_join!(list(client, &path), list(client, "/api/v1/nodes"), list(client, &slices_path))?;

        self.serving_master.store(master, Ordering::Relaxed);
        Ok(ApiView::new(&pods, &nodes, &slices))
    }
}

#[async_trait]
impl Runner for LabRunner {
    fn container(&self, application: &Application) -> Value {
        let hog = match application.hog {
            None => "",
            Some(Resource::Disk) => "disk",
            Some(Resource::Pids) => "pids",
            Some(Resource::Connections) => "connections",
        };
        let queue = if application.storage == Storage::Elsewhere { queue::url(application) } else { String::new() };
        let script = format!(
            "export DATA={DATA_PATH} PORT={PORT} LIMIT={RESOURCE_LIMIT} HOG={hog} START_SECONDS={} STOP_SECONDS={}\n\
             export PEER_PORT={PEER_PORT} PEERS='{}' KEEPS_RECORDS={} QUEUE={queue}\n{}",
            application.start_seconds,
            application.stop_seconds,
            member_names(application).join(" "),
            application.keeps_records(),
            include_str!("application.sh"),
        );
        let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
        let env = [field("POD_NAME", "metadata.name"), field("POD_UID", "metadata.uid")];

        let image = if application.storage == Storage::ImageVolume { VOLUME_IMAGE } else { IMAGE };
        let mut container = json!({"image": image, "command": ["sh", "-ec", script], "env": env});
        if application.has_probe {
            let request = json!({"path": "/", "port": PORT});
            container["readinessProbe"] = json!({"httpGet": request, "periodSeconds": 2, "timeoutSeconds": 5});
        }
        container
    }

    fn shared_directory(&self, application: &Application) -> String {
        format!("{}/{}", lab::SHARED_DIR, application.name)
    }

    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<StatusCode> {
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let body = body.map(Value::to_string).unwrap_or_default().into_bytes();
        let request = Request::builder().method(method).uri(path).header("content-type", kind).body(body)?;

        let client = self.cluster.clients.0[self.serving_master.load(Ordering::Relaxed)].client();
        let response = timeout(REQUEST_TIMEOUT, client.send(request.map(kube::client::Body::from))).await??;
        Ok(response.status())
    }

    async fn inject(&self, machine: &str, fault: &Fault) -> Result<()> {
        let mut power = self.power[machine].lock().await;
        if matches!(fault, Fault::PowerLoss | Fault::Reboot) {
            *power = Power::Off;
        }
        match fault {
            Fault::Kill => return self.on_running(machine, |victim| victim.signal(ProcessSignal::Kill)).await,
            Fault::Reboot => return self.on_running(machine, |victim| victim.inject(lab::Fault::Reboot)).await,
            _ => {}
        }

        let parts = self.lab_faults(fault)?;
        for part in parts {
            self.cluster.inject(machine, part).await?;
        }
        Ok(())
    }

    async fn heal(&self, machine: &str, fault: &Fault) -> Result<()> {
        let mut power = self.power[machine].lock().await;
        *power = Power::On;
        if *fault == Fault::Kill {
            return self.on_running(machine, Machine::start_hactl).await;
        }
        let parts = self.lab_faults(fault)?;
        for part in parts {
            self.cluster.heal(machine, part).await?;
        }
        if matches!(fault, Fault::PowerLoss | Fault::Reboot) {
            self.limit_resources(machine).await?;
        }
        Ok(())
    }

    async fn operate(&self, command: &Command) -> Result<Outcome> {
        let lab = &self.cluster.lab;
        let outcome = match command {
            Command::Reboot => follow(lab.hactl(&["cluster", "reboot"])).await,
            Command::Upgrade => follow(lab.upgrade_command(&blocking(lab.clone(), Lab::next_build).await?)).await,
            Command::Downgrade => follow(lab.upgrade_command(lab.first_build())).await,
            Command::SaveSnapshot(master) => self.run_on(master, |_, master| master.save_snapshot()).await,
            Command::Restore { master, is_snapshot_only: false } => {
                self.begin_epoch(master, Lab::restore_snapshot).await
            }
            Command::Restore { master, .. } => self.begin_epoch(master, Lab::restore_only_snapshot).await,
            Command::Recover(master) => self.begin_epoch(master, |_, master| master.recover()).await,
            Command::Replace(master) => self.replace(master).await,
            Command::Rejoin(worker) => self.rejoin(worker).await,
        }?;
        if let Outcome::Refused(reason) = &outcome {
            eprintln!("{command:?} was refused: {reason}");
        }
        Ok(outcome)
    }

    async fn is_status_ok(&self) -> Result<bool> {
        let status = output_within(self.cluster.lab.hactl(&["cluster", "status"]), STATUS_TIMEOUT).await?;
        let Some(status) = status else { return Ok(false) };
        let printed = String::from_utf8_lossy(&status.stdout);
        Ok(printed.contains("Nothing is wrong.") || printed.contains("Nothing is wrong, but"))
    }

    async fn restart(&self, machine: &str) -> Result<()> {
        let _power = self.power[machine].lock().await;
        self.on_running(machine, |machine| machine.sh("systemctl restart hactl").map(drop)).await
    }

    async fn lower_disk_reserve(&self, master: &str) -> Result<bool> {
        let free = self.cluster.sh(master, "df -B 1048576 --output=avail /var/lib/hactl | tail -n 1").await?;
        let is_full = free.trim().parse::<u64>()? < DISK_RESERVE_MIB;
        if is_full {
            self.cluster.sh(master, "echo 'disk-reserve: 32MiB' >>/etc/hactl/hactl.yaml").await?;
        }
        Ok(is_full)
    }

    async fn observe(&self) -> Result<Observation> {
        let api = self.view().await;
        let mut boots = BTreeMap::new();
        for name in self.power.keys() {
            // This fails for a machine that is off.
            if let Ok(pid) = self.cluster.lab.machine(name)?.init_pid() {
                boots.insert(name.clone(), u64::from(pid));
            }
        }

        let plan = self.plan.clone();
        let instances = blocking(self.cluster.lab.clone(), move |lab| read_instances(lab, &plan)).await?;
        Ok(Observation { instances, boots, api })
    }
}

/// Runs a command that follows the masters' work on one machine after another.
async fn follow(command: std::process::Command) -> Result<Outcome> {
    Ok(match output_within(command, ROLLING_TIMEOUT).await? {
        Some(output) if output.status.success() => Outcome::Done,
        Some(output) => Outcome::Refused(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        None => Outcome::Refused(format!("the command did not end within {ROLLING_TIMEOUT:?}")),
    })
}

/// Runs a command. Kills it after `limit`, and then returns `None`.
async fn output_within(command: std::process::Command, limit: Duration) -> Result<Option<std::process::Output>> {
    let mut command = tokio::process::Command::from(command);
    match timeout(limit, command.stdin(Stdio::null()).kill_on_drop(true).output()).await {
        Ok(output) => Ok(Some(output.context("failed to run hactl")?)),
        Err(_) => Ok(None),
    }
}

/// Returns the DNS names of all replicas if the application needs a peer, and otherwise none.
fn member_names(application: &Application) -> Vec<String> {
    if !application.needs_peer {
        return Vec::new();
    }
    let name = &application.name;
    let domain = format!("{name}{PEERS_SUFFIX}.{NAMESPACE}.svc.cluster.local");
    (0..application.replicas).map(|ordinal| format!("{name}-{ordinal}.{domain}")).collect()
}

fn exhausts(plan: &Plan, resource: Resource) -> bool {
    plan.applications.iter().any(|application| application.hog == Some(resource))
}

fn topology(plan: &Plan) -> Result<Topology> {
    let first = plan.machines.first().context("the plan has no machine")?;
    ensure!(first.is_master && first.name == OBSERVER, "the first machine must be the master {OBSERVER}");
    for application in &plan.applications {
        let fills_host = application.hog == Some(Resource::Disk) && application.storage == Storage::HostPath;
        ensure!(!fills_host, "{} cannot fill a hostPath, which is on the disk of the lab's host", application.name);
    }

    let mut topology = Topology::default();
    for (index, machine) in plan.machines.iter().enumerate() {
        let role = match (machine.is_master, machine.is_node) {
            (true, true) => Role::Combined,
            (true, false) => Role::Master,
            (false, _) => Role::Node,
        };
        let has_hung_disk = plan.steps.iter().any(|step| match &step.action {
            Action::Fault { machine: victim, fault: Fault::HungDisk, .. } => *victim == machine.name,
            _ => false,
        });
        let disk = if has_hung_disk || exhausts(plan, Resource::Disk) { Disk::Loop } else { Disk::Host };
        topology.machines.push(Spec { disk, ..Spec::new(&machine.name, u8::try_from(11 + index)?, role) });
    }
    Ok(topology)
}

fn read_instances(lab: &Lab, plan: &Plan) -> Result<Vec<Instance>> {
    let mut instances = Vec::new();
    for node in plan.nodes() {
        for root in lab.machine(&node.name)?.container_roots()? {
            instances.extend(read_instance(&node.name, &root)?);
        }
    }
    Ok(instances)
}

/// Reads the files of `application.sh`. Returns `None` for any other container, and for one that has ended.
fn read_instance(machine: &str, root: &Path) -> Result<Option<Instance>> {
    let read = |name: &str| unless_gone(std::fs::read_to_string(root.join("dev").join(name)));
    let is_serving = read("serving")?.is_some();
    let is_stopping = read("stopping")?.is_some();
    let journal = read("journal")?.map(|text| text.parse::<Journal>()).transpose()?;
    // This comes last, because it proves that the container still ran when the other files were missing.
    let Some(identity) = read("instance")? else { return Ok(None) };
    let Some((pod, uid)) = identity.trim().split_once(' ') else { return Ok(None) };

    Ok(Some(Instance {
        machine: machine.to_owned(),
        pod: pod.to_owned(),
        uid: uid.to_owned(),
        is_serving,
        is_stopping,
        journal,
    }))
}
