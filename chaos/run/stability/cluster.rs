//! The cluster of the stability trials: its installation, and what must hold after a disruption and at the end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use control::failover::health::UNSTEADY;
use control::object::json::{items, text};
use lab::{Lab, Spec, Topology};

use crate::run::context::{READYZ_TIMEOUT, false_alarms, voters};
use crate::run::history::History;
use crate::run::status::Status;
use crate::run::targets::blocking;
use crate::run::trials::cluster::{Cluster, MASTERS, OBSERVER, list, provide_files};
use crate::run::wait::{eventually, measure};
use crate::run::{CONVERGENCE_TIMEOUT, observe};

/// The name of a fourth machine, which is only a node and exists only in the trial `upgrade`.
pub const SPARE_NODE: &str = "m4";
/// The key of the taint that keeps the workload off the spare node.
pub const SPARE_TAINT: &str = "spare";

/// If `HACTL_NEWER_DOCKER` is set, all machines but the second have the Docker of Debian unstable.
fn has_newer_docker(machine: &str) -> bool {
    std::env::var_os("HACTL_NEWER_DOCKER").is_some() && machine != MASTERS[1]
}

/// Gives a machine the image with the Docker that it should have.
pub fn with_flavour(spec: Spec) -> Spec {
    if has_newer_docker(&spec.name) { Spec { flavour: "newer", ..spec } } else { spec }
}

/// Installs three machines, each a master and a node. The lab's kubeconfig is that of [`OBSERVER`].
///
/// # Errors
/// When a step of the installation fails, or the cluster does not become healthy.
pub async fn install(lab: Arc<Lab>) -> Result<Cluster> {
    let mut topology = Topology::combined(3);
    topology.machines = topology.machines.into_iter().map(with_flavour).collect();
    let installed = topology.clone();
    blocking(lab.clone(), move |lab| {
        provide_files(lab)?;
        lab.start(&installed)?;
        let kubeconfig = lab.machine(OBSERVER)?.sh(r#"cat "$(hactl cluster kubeconfig)""#)?;
        Ok(std::fs::write(lab.kubeconfig(), kubeconfig)?)
    })
    .await?;

    let cluster = Cluster::connect(lab, &topology).await?;
    for machine in MASTERS {
        check_machine(&cluster, machine).await?;
    }
    await_recovery(&cluster).await?;
    Ok(cluster)
}

/// Checks that a machine has the expected Docker version and cgroup setup, and that systemd runs hactl.
async fn check_machine(cluster: &Cluster, machine: &str) -> Result<()> {
    let unit = cluster.sh(machine, "systemctl is-enabled hactl; systemctl is-active hactl").await;
    unit.with_context(|| format!("the unit hactl is not enabled and active on {machine}"))?;

    let format = "{{.ServerVersion}}, cgroup v{{.CgroupVersion}}, driver {{.CgroupDriver}}";
    let docker = cluster.sh(machine, &format!("docker info --format '{format}'")).await?;
    eprintln!("{machine}: Docker {docker}");
    let major: u32 = docker.split('.').next().unwrap_or_default().parse().context("Docker printed no version")?;
    let has_version = if has_newer_docker(machine) { major >= 28 } else { major == 26 };
    ensure!(has_version && docker.contains("cgroup v2, driver systemd"), "{machine} has Docker {docker}");
    Ok(())
}

/// Waits until all masters serve and vote, and all nodes are Ready and without taints. Unlike
/// [`Cluster::await_healthy`], it leaves the machines' penalties, which must not harm the applications either.
///
/// # Errors
/// When that does not happen within the limit, or a master reports a damaged disk.
pub async fn await_recovery(cluster: &Cluster) -> Result<()> {
    let status = eventually("all masters serve and vote", async || {
        for client in cluster.clients.0.iter() {
            let response = client.text("/readyz", READYZ_TIMEOUT).await;
            response.with_context(|| format!("{} does not serve", client.master))?;
        }
        let status = cluster.hactl(&["cluster", "status", "-o", "json"]).await?;
        ensure!(voters(&status) == MASTERS.len(), "the status is {status}");
        Status::parse(&status)
    })
    .await?;
    let damaged = false_alarms(&status, &BTreeSet::new());
    ensure!(damaged.is_empty(), "{damaged:?} report damage that no fault has caused");

    eventually("all nodes are Ready", async || {
        let nodes = list(cluster.api(), "/api/v1/nodes").await?;
        let has_spare = nodes.iter().any(|node| text(node, "metadata.name") == SPARE_NODE);
        ensure!(nodes.len() == MASTERS.len() + usize::from(has_spare), "there are {} nodes", nodes.len());
        for node in &nodes {
            let name = text(node, "metadata.name");
            ensure!(observe::is_ready(node), "{name} has {}", node["status"]["conditions"]);
            for taint in items(node, "spec.taints") {
                // Pressure on the host is not the cluster's doing, and disruptions come faster than a penalty decays.
                let key = text(taint, "key");
                ensure!(key.ends_with("-pressure") || key == SPARE_TAINT || key == UNSTEADY, "{name} has {taint}");
            }
        }
        Ok(())
    })
    .await
}

/// Waits until the masters, the workloads and the containers pass the checks of a scenario's final state.
///
/// # Errors
/// When they do not within the limit.
pub async fn await_convergence(cluster: &Cluster) -> Result<()> {
    let script = format!("docker ps --filter label=hactl.io/cluster --format '{}'", observe::container_format());
    let check = async || {
        let mut final_state = observe::read_api_state(&cluster.clients, "default", true).await?;
        ensure!(!final_state.objects.is_empty(), "the masters list no objects");
        let lines = cluster.sh_on(&MASTERS, &script).await?.join("\n");
        observe::add_containers(&mut final_state, lines.lines().filter_map(observe::container).collect());

        let violations = observe::final_state_violations(&History { final_state, ..History::default() });
        ensure!(violations.is_empty(), "{}", violations.join("; "));
        Ok(())
    };
    measure(Instant::now(), CONVERGENCE_TIMEOUT, check).await.map(drop).context("the cluster does not converge")
}
