//! The cluster of the trials, and the application `web` on it.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use control::failover::health::{DEGRADED, UNSTEADY};
use control::object::json::text;
use futures::future::try_join_all;
use http::Method;
use lab::{Disk, Fault, Lab, Role, Spec, Topology};
use objects::kinds::PENALTY;
use objects::kinds::annotations::STATELESS;
use problem::Code;
use serde_json::{Value, json};

use crate::run::clients::{ApiClient, ApiClients};
use crate::run::observe;
use crate::run::status::{STATUS_SCRIPT, Status};
use crate::run::targets::{TargetMachine, blocking};
use crate::run::wait::eventually;

/// The machine through which the operator and the visitors see the cluster.
pub const OBSERVER: &str = "m1";
pub const VICTIM_MASTER: &str = "m3";
pub const VICTIM_NODE: &str = "n1";
pub const MASTERS: [&str; 3] = [OBSERVER, "m2", VICTIM_MASTER];
pub const NODE_PORT: u16 = 30080;
pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
pub const PODS: &str = "/api/v1/namespaces/default/pods";

/// Path of the chaos binary on every machine, so that pods can run it.
pub const CHAOS_PROGRAM: &str = "/usr/local/bin/chaos";
/// Path of the PostgreSQL image's root file system on every machine.
pub const POSTGRES_ARCHIVE: &str = "/opt/postgres.tar";
/// The name under which that image is imported. It has the C and C++ libraries that the chaos binary needs.
pub const POSTGRES_IMAGE: &str = "hactl.local/postgres:17";

/// Whether a Deployment's pod may run on another node than the given one.
#[derive(Clone, Copy)]
pub enum Placement<'a> {
    Preferred(&'a str),
    Required(&'a str),
}

/// Masters and nodes, installed as documented.
pub struct Cluster {
    pub lab: Arc<Lab>,
    /// The clients of the masters, in the order of the topology.
    pub clients: ApiClients,
}

impl Cluster {
    /// Installs the cluster of the matrix, with a Service and an Ingress for the pods of the application `web`.
    pub async fn install(lab: Arc<Lab>) -> Result<Self> {
        let mut topology = Topology::combined(3);
        topology.machines.push(Spec::new(VICTIM_NODE, 14, Role::Node));
        for spec in &mut topology.machines {
            spec.shim = true;
            if [VICTIM_MASTER, VICTIM_NODE].contains(&spec.name.as_str()) {
                spec.disk = Disk::Loop;
                // Behind the router, because machines on one link do not use the tunnel.
                spec.address = [198, 51, 100, spec.address.octets()[3]].into();
            }
        }

        let cluster = Self::start(lab, topology, |_| Ok(())).await?;
        cluster.expose(json!({"ports": [{"port": 80, "targetPort": 8080, "nodePort": NODE_PORT}]})).await?;
        cluster.deploy("steady", "web", Placement::Required(OBSERVER)).await?;
        eventually("the application runs", async || cluster.ready_node("steady").await).await?;
        Ok(cluster)
    }

    /// Installs an empty cluster whose first machine is [`OBSERVER`]. `provide` runs before the machines boot.
    pub async fn start(lab: Arc<Lab>, topology: Topology, provide: fn(&Lab) -> Result<()>) -> Result<Self> {
        let installed = topology.clone();
        blocking(lab.clone(), provide).await?;
        blocking(lab.clone(), move |lab| lab.start(&installed)).await?;

        let cluster = Self::connect(lab, &topology).await?;
        cluster.await_healthy().await?;
        Ok(cluster)
    }

    /// Opens a client for each master of a cluster that runs in the lab.
    pub async fn connect(lab: Arc<Lab>, topology: &Topology) -> Result<Self> {
        let masters = topology.machines.iter().filter(|spec| spec.role.is_master());
        let masters = Vec::from_iter(masters.map(TargetMachine::from));
        let clients = ApiClients::open(&lab.kubeconfig(), &masters).await?;
        Ok(Self { lab, clients })
    }

    /// Returns the client of [`OBSERVER`].
    pub fn api(&self) -> &ApiClient {
        &self.clients.0[0]
    }

    /// Creates an object unless it exists.
    pub async fn create(&self, collection: &str, object: &Value) -> Result<()> {
        let path = format!("{collection}/{}", object["metadata"]["name"].as_str().context("the object has no name")?);
        eventually(&format!("{path} exists"), async || {
            if let Err(error) = self.api().request(Method::POST, collection, Some(object)).await {
                self.api().get(&path).await.context(error)?;
            }
            Ok(())
        })
        .await
    }

    /// Creates a NodePort Service for the application `web`, with the ports in `spec`, and an Ingress for its port 80.
    pub async fn expose(&self, mut spec: Value) -> Result<()> {
        spec["type"] = json!("NodePort");
        spec["selector"] = json!({"app": "web"});
        self.create("/api/v1/namespaces/default/services", &json!({"metadata": {"name": "web"}, "spec": spec})).await?;

        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        let spec = json!({"rules": [{"host": "web.example", "http": {"paths": paths}}]});
        let ingress = json!({"metadata": {"name": "web"}, "spec": spec});
        self.create("/apis/networking.k8s.io/v1/namespaces/default/ingresses", &ingress).await
    }

    /// Creates a stateless Deployment of one pod with the label `app`.
    pub async fn deploy(&self, name: &str, app: &str, placement: Placement<'_>) -> Result<()> {
        let probe = json!({"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 2, "timeoutSeconds": 3});
        let container = json!({"name": "web", "image": "hactl.local/sample:1", "readinessProbe": probe});
        let mut pod = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
        match placement {
            Placement::Required(node) => pod["nodeSelector"] = json!({"kubernetes.io/hostname": node}),
            Placement::Preferred(node) => {
                let expression = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
                let terms = json!([{"weight": 100, "preference": {"matchExpressions": [expression]}}]);
                pod["affinity"] = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}});
            }
        }

        let labels = json!({"name": name, "app": app});
        let template = json!({"metadata": {"labels": labels}, "spec": pod});
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        let metadata = json!({"name": name, "labels": labels, "annotations": {STATELESS: "true"}});
        self.create(DEPLOYMENTS, &json!({"metadata": metadata, "spec": spec})).await
    }

    /// Returns the node of a Deployment's Ready pod, and fails if there is none.
    pub async fn ready_node(&self, name: &str) -> Result<String> {
        let mut seen = Vec::new();
        for pod in list(self.api(), &format!("{PODS}?labelSelector=name%3D{name}")).await? {
            let node = pod["spec"]["nodeName"].as_str().unwrap_or("no node");
            if is_ready(&pod) {
                return Ok(node.to_owned());
            }
            seen.push(format!("{} on {node}", pod["status"]["phase"]));
        }
        anyhow::bail!("no pod of {name} is Ready: {}", seen.join(", "))
    }

    /// Removes what a cell has created.
    pub async fn reset(&self) -> Result<()> {
        let of_cell = "labelSelector=name,name!%3Dsteady";
        eventually("the objects of the cell are gone", async || {
            for collection in [DEPLOYMENTS, CONFIG_MAPS] {
                self.api().request(Method::DELETE, &format!("{collection}?{of_cell}"), None).await?;
            }
            let pods = list(self.api(), &format!("{PODS}?{of_cell}")).await?;
            ensure!(pods.is_empty(), "{} pods remain", pods.len());
            self.clear_penalties().await
        })
        .await
    }

    /// Runs a script on a machine, and returns its output.
    pub async fn sh(&self, machine: &str, script: &str) -> Result<String> {
        let script = script.to_owned();
        blocking(self.lab.machine(machine)?, move |machine| machine.sh(&script)).await
    }

    /// Runs a script on several machines at once, and returns their outputs in the same order.
    pub async fn sh_on(&self, machines: &[&str], script: &str) -> Result<Vec<String>> {
        try_join_all(machines.iter().map(|machine| self.sh(machine, script))).await
    }

    /// Runs a script beside the machines, in the lab's directory and with its kubeconfig. Returns the output.
    pub async fn workstation(&self, script: &str) -> Result<String> {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.lab.dir());
        command.env("KUBECONFIG", self.lab.kubeconfig()).env("KUBECACHEDIR", self.lab.dir().join("cache"));
        tokio::task::spawn_blocking(move || lab::run(&mut command)).await?
    }

    /// Runs hactl beside the machines, and returns its output.
    pub async fn hactl(&self, arguments: &[&str]) -> Result<String> {
        let mut command = self.lab.hactl(arguments);
        tokio::task::spawn_blocking(move || lab::run(&mut command)).await?
    }

    /// Applies a manifest with `kubectl apply`.
    pub async fn apply(&self, manifest: &str) -> Result<()> {
        self.workstation(&format!("printf %s {} | kubectl apply -f -", lab::shell_quote(manifest))).await.map(drop)
    }

    pub async fn inject(&self, machine: &str, fault: Fault) -> Result<()> {
        blocking(self.lab.machine(machine)?, move |machine| machine.inject(fault)).await
    }

    pub async fn heal(&self, machine: &str, fault: Fault) -> Result<()> {
        blocking(self.lab.machine(machine)?, move |machine| machine.heal(fault)).await
    }

    pub async fn status(&self) -> Result<Status> {
        Status::parse(&self.sh(OBSERVER, STATUS_SCRIPT).await?)
    }

    /// Fails unless the status has no problem, not even of an application, and all masters vote and accept a write.
    pub async fn check_healthy(&self) -> Result<()> {
        let mut status = self.status().await?;
        // The topology decides the number of masters.
        status.problems.retain(|problem| problem.code != Code::EvenMasterCount);
        ensure!(status.problems.is_empty(), "{:#?}", status.problems);
        let voters = status.members.iter().filter(|member| member["voter"] == true).count();
        ensure!(voters == self.clients.0.len(), "{voters} masters vote");

        for client in self.clients.0.iter() {
            write(client, 0).await?;
        }
        Ok(())
    }

    /// Clears the machines' penalties, as an operator does after a repair, so that one trial does not affect the next.
    /// Fails while a machine is still a last choice.
    async fn clear_penalties(&self) -> Result<()> {
        let patch = json!([{"op": "remove", "path": format!("/metadata/annotations/{}", PENALTY.replace('/', "~1"))}]);
        for node in list(self.api(), "/api/v1/nodes").await? {
            let name = text(&node, "metadata.name");
            if node["metadata"]["annotations"][PENALTY].is_string() {
                self.api().request(Method::PATCH, &format!("/api/v1/nodes/{name}"), Some(&patch)).await?;
            }
            let taints = node["spec"]["taints"].to_string();
            ensure!(!taints.contains(UNSTEADY) && !taints.contains(DEGRADED), "{name} has the taints {taints}");
        }
        Ok(())
    }

    /// Clears the penalties of past faults, and waits until [`Self::check_healthy`] succeeds.
    pub async fn await_healthy(&self) -> Result<()> {
        eventually("the cluster is healthy", async || {
            self.clear_penalties().await?;
            self.check_healthy().await
        })
        .await
    }

    /// Makes `master` the leader of a healthy cluster.
    pub async fn elect(&self, master: &str) -> Result<()> {
        eventually(&format!("{master} leads a healthy cluster"), async || {
            if self.status().await?.leader.as_deref() != Some(master) {
                self.sh(OBSERVER, &format!("hactl cluster transfer-leadership {master}")).await?;
            }
            self.check_healthy().await?;
            ensure!(self.status().await?.leader.as_deref() == Some(master), "another master leads");
            Ok(())
        })
        .await
    }

    /// Fails unless every master has all of these ConfigMaps.
    pub async fn check_stored(&self, acknowledged: &BTreeSet<String>) -> Result<()> {
        for client in self.clients.0.iter() {
            let stored = eventually("a master lists the writes", async || list(client, CONFIG_MAPS).await).await?;
            let stored = BTreeSet::from_iter(stored.iter().filter_map(|object| object["metadata"]["name"].as_str()));
            let lost = Vec::from_iter(acknowledged.iter().filter(|name| !stored.contains(name.as_str())));
            ensure!(lost.is_empty(), "{} has lost the acknowledged writes {lost:?}", client.master);
        }
        Ok(())
    }
}

/// Provides [`CHAOS_PROGRAM`] and [`POSTGRES_ARCHIVE`] on every machine, and enables the bug that `HACTL_MUTANT` names.
pub fn provide_files(lab: &Lab) -> Result<()> {
    lab.provide(&std::env::current_exe()?, CHAOS_PROGRAM)?;
    lab.provide(&lab::images("stable")?.join("postgres.tar"), POSTGRES_ARCHIVE)?;
    if let Ok(mutant) = std::env::var("HACTL_MUTANT") {
        lab.provide_mutant(&mutant)?;
    }
    Ok(())
}

/// Creates a ConfigMap with this many bytes of data, and returns its name.
pub async fn write(client: &ApiClient, bytes: usize) -> Result<String> {
    let metadata = json!({"generateName": "write-", "labels": {"name": "write"}});
    let object = json!({"metadata": metadata, "data": {"data": "x".repeat(bytes)}});
    let created = client.request(Method::POST, CONFIG_MAPS, Some(&object)).await?;
    Ok(created["metadata"]["name"].as_str().context("the response has no name")?.to_owned())
}

/// Returns whether a pod is Ready and not being deleted.
fn is_ready(pod: &Value) -> bool {
    observe::is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null()
}

/// Returns the node of each pod in the namespace `default` that is Ready and not being deleted, by pod name.
pub async fn ready_pods(client: &ApiClient) -> Result<BTreeMap<String, String>> {
    let mut pods = list(client, PODS).await?;
    pods.retain(is_ready);
    let entry = |pod: &Value| (text(pod, "metadata.name").to_owned(), text(pod, "spec.nodeName").to_owned());
    Ok(pods.iter().map(entry).collect())
}

/// Returns the objects of a collection.
pub async fn list(client: &ApiClient, path: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(client.get(path).await?["items"].take())?)
}
