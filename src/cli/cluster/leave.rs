//! `hactl cluster leave`: undoes a join. While this machine's roles still run, it stops the pods and then notifies the
//! cluster. It then stops the roles, removes the pods, and finally deletes the keys and the database. Volume data is
//! kept unless `--delete-volumes` is given.
//!
//! **Invariant:** the Node is deleted, which lets successors of its pods start, only after the pods have stopped, or
//! with `--force`.
//!
//! **Invariant:** a master's database and keys are deleted only if another master is known to have them, or with
//! `--delete-last-copy`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::pod_stop::{self, PodStop};
use daemon::{advertise, cleanup, lock, roles, uninstall};
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pki;
use tonic::transport::Channel;
use tower::ServiceExt;

use super::recovery;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::flags::DataDirFlag;
use crate::cli::output::{ProgressLine, note};

/// How long masters that respond are given to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LAST_COPY: &str = "because this master may hold the last copy of the cluster's database and keys. To repair the \
    cluster, see docs/runbooks/README.md. To destroy this copy for good, use --force --delete-last-copy";
/// The outcome of a failure before the pods are stopped.
const UNCHANGED: &str = "nothing was changed";
/// The outcome of a failure after that.
const PODS_RESUME: &str = "hactl starts the stopped pods again, and nothing was removed from this machine";

/// Stop this machine's pods, remove it from its cluster and delete its keys; only PersistentVolumes are kept
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Leave the cluster and keep the data of PersistentVolumes
  sudo hactl cluster leave

  # Also delete that data
  sudo hactl cluster leave --delete-volumes")]
pub struct ClusterLeaveArgs {
    /// Leave even if the cluster or Docker is unreachable, and kill pods that hactl cannot stop; volume data is still
    /// kept
    #[arg(long)]
    force: bool,
    /// With --force on a master: delete its database and keys even if no other master has them, which destroys the
    /// cluster
    #[arg(long, requires = "force")]
    delete_last_copy: bool,
    /// Also delete the data of local PersistentVolumes (`volumes` in the data dir), regardless of their reclaim policy
    #[arg(long)]
    delete_volumes: bool,
    /// An administrator's kubeconfig [default: this machine's own, or on a node its node certificate]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<std::path::PathBuf>,
    #[command(flatten)]
    data_dir: DataDirFlag,
}

impl ClusterLeaveArgs {
    /// Stops the pods, deregisters this machine, stops hactl, and removes its pods, network rules and files.
    pub async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let installation = Installation::load_for_removal(&data_dir)?;
        let has_copied_node = installation.node.is_some() && kubelet::is_copy(&data_dir);
        let is_copy = has_copied_node || advertise::is_copied_master(&data_dir);
        let departure = if is_copy {
            self.reject_last_copy(&data_dir, &installation, UNCHANGED).await?;
            note(format!(
                "this data dir is a copy from another machine, so {0} stays in the cluster. If that machine is gone \
                 too, run `hactl cluster give-up {0}`",
                installation.name
            ));
            None
        } else {
            match self.prepare(&installation).await {
                Ok(departure) => Some(departure),
                Err(error) => {
                    self.require_force(&data_dir, &installation, error, UNCHANGED).await?;
                    None
                }
            }
        };

        if let Some(node) = &installation.node {
            self.stop_pods(&PodStop::new(&data_dir, &installation, node)?).await?;
        }
        tokio::select! {
            never = pod_stop::keep_stopped(&data_dir) => match never {},
            result = self.deregister_and_stop(&data_dir, &installation, departure) => result?,
        }

        if let Some(node) = &installation.node {
            let progress = ProgressLine::start("removing the pods of this machine");
            let settings = installation.resolve_settings(&data_dir)?;
            let docker = &settings.docker_host;
            roles::remove_network(&data_dir, &installation, node).await?;
            match kubelet::teardown(docker, &installation.cluster_id, &node.uid, &data_dir).await {
                Ok(advice) => {
                    progress.done("removed");
                    if let Some(advice) = advice {
                        note(advice);
                    }
                }
                Err(error) if self.force => {
                    note(format!(
                        "the pods stay: {error}. Once Docker runs, remove them by hand: \
                         docker rm -f $(docker ps -aq --filter label=hactl.io/node-uid={})",
                        node.uid
                    ));
                }
                Err(error) => {
                    return Err(anyhow::Error::new(error).context(
                        "cannot remove the pods of this machine; run this again when Docker runs, or with --force to \
                         leave them",
                    ));
                }
            }
        }
        let kept = cleanup::empty_data_dir(&data_dir, self.delete_volumes)?;
        if is_copy {
            println!("removed this copy; {} stays in cluster {}", installation.name, installation.cluster_id);
        } else {
            println!("{} left cluster {}", installation.name, installation.cluster_id);
        }
        print!("{kept}");
        if let Some(node) = installation.node.filter(|_| !is_copy && kept.volumes.is_some()) {
            println!(
                "Their claims find the data again if this machine joins as node {} with this data dir, unless it \
                 was given up.",
                node.name
            );
        }
        Ok(())
    }

    /// Stops the pods gracefully. If that fails, `--force` kills them.
    async fn stop_pods(&self, stop: &PodStop) -> Result<()> {
        let progress = ProgressLine::start("stopping the pods of this machine");
        let (result, outcome) = match stop.check().await {
            Ok(()) => (stop.run().await, PODS_RESUME),
            Err(error) => (Err(error), UNCHANGED),
        };
        let Err(error) = result else {
            progress.done("stopped");
            return Ok(());
        };

        let error = base::error::chain(&error);
        ensure!(self.force, "{error}; {outcome}. --force leaves nevertheless, and kills the pods if it can");
        note(format!("{error}; killing the pods because of --force"));
        match stop.kill().await {
            Ok(()) => progress.done("killed"),
            Err(error) => note(format!("{}; they may run beside their successors", base::error::chain(&error))),
        }
        Ok(())
    }

    /// Notifies the cluster, if there is a `departure`, and stops hactl.
    async fn deregister_and_stop(
        &self,
        data_dir: &Path,
        installation: &Installation,
        departure: Option<pb::LeaveRequest>,
    ) -> Result<()> {
        if let Some(request) = departure
            && let Err(error) = self.deregister(installation, request).await
        {
            let outcome = if installation.node.is_some() { PODS_RESUME } else { UNCHANGED };
            self.require_force(data_dir, installation, error, outcome).await?;
        }

        let progress = ProgressLine::start("stopping");
        let dir = data_dir.to_owned();
        base::task::blocking(move || uninstall::remove_unit(&dir)).await?;
        lock::stop_daemon(data_dir).await?;
        progress.done("stopped");
        Ok(())
    }

    /// Fails with `error` and its `outcome`, unless the flags allow this machine to leave without its cluster.
    async fn require_force(
        &self,
        data_dir: &Path,
        installation: &Installation,
        error: anyhow::Error,
        outcome: &str,
    ) -> Result<()> {
        self.reject_last_copy(data_dir, installation, outcome).await.with_context(|| format!("{error:#}"))?;
        ensure!(
            self.force,
            "{error:#}; {outcome}. --force removes this machine's pods, keys and database nevertheless"
        );
        note(format!(
            "{error:#}; continuing because of --force. If other masters exist, they may still list {}",
            installation.name
        ));
        Ok(())
    }

    /// Fails with `outcome` if this machine is a master and no other machine is known to have the cluster's database.
    async fn reject_last_copy(&self, data_dir: &Path, installation: &Installation, outcome: &str) -> Result<()> {
        let Some(role) = installation.master.as_ref().filter(|_| !self.delete_last_copy) else { return Ok(()) };
        let mut access = recovery::known_masters(data_dir, installation);
        access.kubeconfig = self.kubeconfig.clone().or(access.kubeconfig);

        let since = Instant::now();
        loop {
            let statuses = admin::all_statuses(&access).await.with_context(|| format!("{outcome}, {LAST_COPY}"))?;
            // A member that responds under this ID is another machine only if this is a copy that does not run.
            let is_stopped_copy = advertise::is_copied_master(data_dir) && !lock::is_daemon_running(data_dir)?;
            let own_id = (!is_stopped_copy).then_some(role.member_id);
            if statuses.iter().any(|(_, status)| shows_another_copy(status, installation, own_id)) {
                return Ok(());
            }

            let may_elect = statuses.iter().any(|(_, status)| status.leader == 0);
            ensure!(may_elect && since.elapsed() < ELECTION_TIMEOUT, "{outcome}, {LAST_COPY}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the request that deregisters this machine. It fails if the masters would reject that, so that no pod is
    /// stopped in vain.
    async fn prepare(&self, installation: &Installation) -> Result<pb::LeaveRequest> {
        let node = installation.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
        if let Some(channel) = self.connect_as_node(installation).await? {
            check_quorum(channel, &node).await?;
            return Ok(pb::LeaveRequest { member_id: 0, node });
        }

        let status = wait_for_leader(self.connect_as_admin().await?).await?;
        let pb::ClusterStatusResponse { cluster_id, epoch, members, .. } = status;
        ensure!(cluster_id == installation.cluster_id, "the kubeconfig is for another cluster, {cluster_id}");
        ensure!(epoch >= installation.epoch, "the master that responded is in the earlier epoch {epoch}; stop it");
        // A member of an earlier epoch has been removed already, and its id may be another member's now.
        let member_id = match &installation.master {
            Some(master) if epoch == installation.epoch => master.member_id,
            _ => 0,
        };
        let mut others = members.iter().filter_map(|member| member.member.as_ref());
        let has_other_master = others.any(|member| member.id != member_id);
        ensure!(has_other_master, "this is the last master: removing it would destroy the cluster");
        Ok(pb::LeaveRequest { member_id, node })
    }

    async fn deregister(&self, installation: &Installation, request: pb::LeaveRequest) -> Result<()> {
        // The pods may have taken hours to stop, so an earlier connection is of no use.
        let mut client = match self.connect_as_node(installation).await? {
            Some(channel) => ClusterClient::new(channel),
            None => self.connect_as_admin().await?,
        };
        let progress = ProgressLine::start("leaving the cluster");
        match client.leave(admin::with_timeout(request)).await {
            Ok(_) => {}
            // A node certificate is valid only while its Node exists, so the Node is already deleted.
            Err(status)
                if status.code() == tonic::Code::PermissionDenied && self.uses_node_certificate(installation) =>
            {
                note(format!("this machine was already removed from the cluster: {}", status.message()));
            }
            Err(status) => return Err(admin::rpc_error(status)),
        }
        progress.done("left");
        Ok(())
    }

    fn own_kubeconfig(&self) -> std::path::PathBuf {
        self.data_dir.data_dir.join(ADMIN_KUBECONFIG)
    }

    /// Returns whether this machine is only a node, which deregisters itself with its node certificate.
    fn uses_node_certificate(&self, installation: &Installation) -> bool {
        self.kubeconfig.is_none() && installation.master.is_none() && !self.own_kubeconfig().exists()
    }

    async fn connect_as_admin(&self) -> Result<ClusterClient<Channel>> {
        let path = self.kubeconfig.clone().unwrap_or_else(|| self.own_kubeconfig());
        admin::connect(&KubeconfigFlags::from_path(path)).await
    }

    /// Connects with the node certificate, unless this machine has an administrator's credentials.
    async fn connect_as_node(&self, installation: &Installation) -> Result<Option<Channel>> {
        let node = match &installation.node {
            Some(node) if self.uses_node_certificate(installation) => node,
            _ => return Ok(None),
        };
        let data_dir = &self.data_dir.data_dir;
        let dir = pki::PkiDir::new(data_dir);
        let certificate = rpc::tls::ReloadableCertificate::new(&dir.credential(pki::files::NODE)?, "node")?;
        let tls = rpc::tls::api_client(&dir.bundles()?.client, Some(&certificate))?;
        let mut addresses = kubelet::checkpointed_masters(data_dir);
        addresses
            .extend(node.masters.iter().filter(|address| !addresses.contains(address)).cloned().collect::<Vec<_>>());
        let (_, channel) = rpc::client::FailoverClient::new(addresses, tls).connect().await?;
        Ok(Some(channel))
    }
}

/// Returns the status of the cluster once it has a leader.
async fn wait_for_leader(mut client: ClusterClient<Channel>) -> Result<pb::ClusterStatusResponse> {
    let since = Instant::now();
    loop {
        let response = client.status(admin::with_timeout(pb::ClusterStatusRequest {})).await;
        let status = response.map_err(admin::rpc_error)?.into_inner();
        if status.leader != 0 {
            return Ok(status);
        }
        ensure!(since.elapsed() < ELECTION_TIMEOUT, "the cluster has no leader");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails unless the masters have a quorum. A node may not read their status, but reading its Node needs one too.
async fn check_quorum(channel: Channel, node: &str) -> Result<()> {
    let request = http::Request::get(format!("/api/v1/nodes/{node}")).body(tonic::body::Body::empty())?;
    let response = tokio::time::timeout(ELECTION_TIMEOUT, channel.oneshot(request)).await;
    let status = response.context("the masters do not respond, or have no leader")??.status();
    // Any other error means that the Node is deleted already.
    ensure!(!status.is_server_error(), "the masters do not serve ({status})");
    Ok(())
}

/// Returns whether `status` shows that the installation's cluster serves, with a voter other than `own_id`. Without a
/// leader, the other members may lack writes that this one has.
fn shows_another_copy(status: &pb::ClusterStatusResponse, installation: &Installation, own_id: Option<u64>) -> bool {
    if status.cluster_id != installation.cluster_id || status.epoch < installation.epoch || status.leader == 0 {
        return false;
    }
    let voters = status.members.iter().filter(|member| member.voter && member.reachable);
    let mut ids = voters.filter_map(|member| member.member.as_ref()).map(|info| info.id);
    // A later epoch may have given the same ID to another machine.
    ids.any(|id| status.epoch > installation.epoch || Some(id) != own_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_voter_of_a_serving_cluster_counts_as_a_copy() {
        let installation = serde_json::json!({"cluster_id": "c", "epoch": 5, "name": "m"});
        let installation: Installation = serde_json::from_value(installation).expect("an installation");
        let member = |id, voter, reachable| pb::MemberStatus {
            member: Some(pb::MemberInfo { id, ..Default::default() }),
            voter,
            reachable,
            ..Default::default()
        };
        for (case, cluster, epoch, leader, member, expected) in [
            ("another voter", "c", 5, 2, member(2, true, true), true),
            ("a restored master", "c", 6, 1, member(1, true, true), true),
            ("only this master", "c", 5, 1, member(1, true, true), false),
            ("a learner", "c", 5, 1, member(2, false, true), false),
            ("an unreachable voter", "c", 5, 1, member(2, true, false), false),
            ("no leader", "c", 5, 0, member(2, true, true), false),
            ("an earlier epoch", "c", 4, 2, member(2, true, true), false),
            ("another cluster", "d", 5, 2, member(2, true, true), false),
        ] {
            let status = pb::ClusterStatusResponse {
                cluster_id: cluster.into(),
                epoch,
                leader,
                members: vec![member],
                ..Default::default()
            };
            assert_eq!(shows_another_copy(&status, &installation, Some(1)), expected, "{case}");
        }
    }
}
