//! Installs a plan's cluster on systemd machines, injects its faults, and observes its containers from the host.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::{select_ok, try_join_all};
use http::{Method, Request, StatusCode};
use lab::Direction::{Inbound, Outbound};
use lab::{Disk, Lab, Machine, ProcessSignal, Role, Spec, Topology, unless_gone};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::generator::{
    Action, ApiView, Application, DATA_PATH, Fault, Instance, Margins, NAMESPACE, Observation, PORT, Plan, Resource,
    Runner, Storage,
};
use crate::run::targets::blocking;
use crate::run::targets::systemd::{POSTGRES_ARCHIVE, provide_files};
use crate::run::trials::cluster::{Cluster, OBSERVER, list};

/// The machines share a few busy cores, and a fault takes seconds to inject and to end.
pub const MARGINS: Margins = Margins { load: Duration::from_secs(30), election: Duration::ZERO };
const IMAGE: &str = "hactl.local/shell:1";
/// The number of threads or connections that a node can have if an application exhausts them.
const RESOURCE_LIMIT: u32 = 1500;
/// The default of the setting `disk-reserve`.
const DISK_RESERVE_MIB: u64 = 256;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const VIEW_TIMEOUT: Duration = Duration::from_millis(1500);
/// The other masters are asked too if the one that responded last takes longer than this.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The cluster of one plan.
pub struct LabRunner {
    pub cluster: Cluster,
    plan: Plan,
    /// The index of the master that responded last.
    serving_master: AtomicUsize,
}

impl LabRunner {
    /// Installs the plan's machines, without its applications. Removes them if that fails.
    pub async fn install(program: &Path, plan: &Plan) -> Result<Self> {
        let cluster = Cluster::start(program, topology(plan)?, provide_files).await?;
        let script = format!("archive={POSTGRES_ARCHIVE} image={IMAGE}\n{}", include_str!("image.sh"));
        try_join_all(plan.nodes().map(|node| cluster.sh(&node.name, &script))).await?;

        let runner = Self { cluster, plan: plan.clone(), serving_master: AtomicUsize::new(0) };
        for machine in &plan.machines {
            runner.limit_resources(&machine.name).await?;
        }
        Ok(runner)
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
        let script = format!(
            "export DATA={DATA_PATH} PORT={PORT} LIMIT={RESOURCE_LIMIT} HOG={hog} START_SECONDS={}\n{}",
            application.start_seconds,
            include_str!("application.sh"),
        );
        let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
        let env = [field("POD_NAME", "metadata.name"), field("POD_UID", "metadata.uid")];

        let mut container = json!({"image": IMAGE, "command": ["sh", "-ec", script], "env": env});
        if application.has_probe {
            let request = json!({"path": "/", "port": PORT});
            container["readinessProbe"] = json!({"httpGet": request, "periodSeconds": 2, "timeoutSeconds": 5});
        }
        container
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
        if *fault == Fault::Kill {
            let victim = self.cluster.lab.machine(machine)?;
            return blocking(victim, |victim| victim.signal(ProcessSignal::Kill)).await;
        }
        let parts = self.lab_faults(fault)?;
        for part in parts {
            self.cluster.inject(machine, part).await?;
        }
        Ok(())
    }

    async fn heal(&self, machine: &str, fault: &Fault) -> Result<()> {
        if *fault == Fault::Kill {
            return blocking(self.cluster.lab.machine(machine)?, Machine::start_hactl).await;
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

    async fn restart(&self, machine: &str) -> Result<()> {
        self.cluster.sh(machine, "systemctl restart hactl").await.map(drop)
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
        let plan = self.plan.clone();
        let instances = blocking(self.cluster.lab.clone(), move |lab| read_instances(lab, &plan)).await?;
        Ok(Observation { instances, api })
    }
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
            instances.extend(read_instance(plan, &node.name, &root)?);
        }
    }
    Ok(instances)
}

/// Reads the files of `application.sh`. Returns `None` for any other container, and for one that has ended.
fn read_instance(plan: &Plan, machine: &str, root: &Path) -> Result<Option<Instance>> {
    let read = |path: &str| unless_gone(std::fs::read_to_string(root.join(path.trim_start_matches('/'))));
    let is_serving = read("/dev/serving")?.is_some();
    let marker = if is_serving { read(&format!("{DATA_PATH}/marker"))? } else { None };
    // This comes last, because it proves that the container still ran when the other files were missing.
    let Some(identity) = read("/dev/instance")? else { return Ok(None) };
    let Some((pod, uid)) = identity.trim().split_once(' ') else { return Ok(None) };

    let application = plan.applications.iter().find(|application| application.owns(pod));
    let application = application.with_context(|| format!("pod {pod} belongs to no application"))?;
    let data = match marker {
        Some(marker) => Some(marker.trim().to_owned()),
        None if is_serving && application.storage != Storage::Stateless => Some("erased".to_owned()),
        None => None,
    };
    Ok(Some(Instance { machine: machine.to_owned(), pod: pod.to_owned(), uid: uid.to_owned(), is_serving, data }))
}
