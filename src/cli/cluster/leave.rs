//! `hactl cluster leave`: undoes a join. It first notifies the cluster while this machine's roles still run, then stops
//! them, removes the pods, and finally deletes the keys and the database. Volume data is kept unless `--delete-volumes`
//! is given.
//!
//! **Invariant:** a master's database and keys are deleted only if another master is known to have them, or with
//! `--delete-last-copy`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use daemon::installation::{ADMIN_KUBECONFIG, Installation};
use daemon::{advertise, cleanup, lock, roles, uninstall};
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pki;
use tonic::transport::Channel;

use super::recovery::replace;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::flags::DataDirFlag;
use crate::cli::output::{ProgressLine, note};

/// How long masters that respond are given to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LAST_COPY: &str = "nothing was changed, because this master may hold the last copy of the cluster's database and \
    keys. To repair the cluster, see docs/runbooks/README.md. To destroy this copy for good, use --force \
    --delete-last-copy";

/// Remove this machine from its cluster and delete its pods and keys; volume data is kept
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Leave the cluster and keep the data of volumes
  sudo hactl cluster leave

  # Also delete the data of volumes
  sudo hactl cluster leave --delete-volumes")]
pub struct ClusterLeaveArgs {
    /// Leave even if the cluster or Docker is unreachable; volume data is still kept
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
    /// Deregisters this machine, stops hactl, and removes its pods, network rules and files.
    pub async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let installation = Installation::load_for_removal(&data_dir)?;
        let has_copied_node = installation.node.is_some() && kubelet::is_copy(&data_dir);
        let is_copy = has_copied_node || advertise::is_copied_master(&data_dir);
        if is_copy {
            self.reject_last_copy(&data_dir, &installation).await?;
            note(format!(
                "this data dir is a copy from another machine, so {0} stays in the cluster. If that machine is gone \
                 too, remove it with `kubectl delete node {0}`, or a master with `hactl cluster remove {0}`",
                installation.name
            ));
        } else if let Err(error) = self.deregister(&installation).await {
            self.reject_last_copy(&data_dir, &installation).await.with_context(|| format!("{error:#}"))?;
            ensure!(
                self.force,
                "{error:#}; nothing was changed. --force removes this machine's pods, keys and database nevertheless"
            );
            note(format!(
                "{error:#}; continuing because of --force. If other masters exist, they may still list {}",
                installation.name
            ));
        }
        let progress = ProgressLine::start("stopping");
        uninstall::remove_unit(&data_dir)?;
        lock::stop_daemon(&data_dir).await?;
        progress.done("stopped");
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
                "Their claims find the data again if this machine joins as node {} with this data dir.",
                node.name
            );
        }
        Ok(())
    }

    /// Fails if this machine is a master and no other machine is known to have the cluster's database.
    async fn reject_last_copy(&self, data_dir: &Path, installation: &Installation) -> Result<()> {
        let Some(role) = installation.master.as_ref().filter(|_| !self.delete_last_copy) else { return Ok(()) };
        let mut access = replace::known_masters(data_dir, installation).await?;
        access.kubeconfig = self.kubeconfig.clone().or(access.kubeconfig);

        let since = Instant::now();
        loop {
            let statuses = admin::all_statuses(&access).await.context(LAST_COPY)?;
            // A member that responds under this ID is another machine only if this is a copy that does not run.
            let is_stopped_copy = advertise::is_copied_master(data_dir) && !lock::is_daemon_running(data_dir)?;
            let own_id = (!is_stopped_copy).then_some(role.member_id);
            if statuses.iter().any(|(_, status)| shows_another_copy(status, installation, own_id)) {
                return Ok(());
            }

            let may_elect = statuses.iter().any(|(_, status)| status.leader == 0);
            ensure!(may_elect && since.elapsed() < ELECTION_TIMEOUT, "{LAST_COPY}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn deregister(&self, installation: &Installation) -> Result<()> {
        let mut client = self.connect(installation).await?;
        let mut member_id = 0;
        if let Some(master) = &installation.master {
            let status =
                client.status(admin::with_timeout(pb::ClusterStatusRequest {})).await.map_err(admin::rpc_error)?;
            let pb::ClusterStatusResponse { cluster_id, epoch, .. } = status.into_inner();
            ensure!(cluster_id == installation.cluster_id, "the kubeconfig is for another cluster, {cluster_id}");
            ensure!(epoch >= installation.epoch, "the master that responded is in the earlier epoch {epoch}; stop it");
            // A member of an earlier epoch has been removed already, and its id may be another member's now.
            if epoch == installation.epoch {
                member_id = master.member_id;
            }
        }
        let request = pb::LeaveRequest {
            member_id,
            node: installation.node.as_ref().map(|node| node.name.clone()).unwrap_or_default(),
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

    async fn connect(&self, installation: &Installation) -> Result<ClusterClient<Channel>> {
        let node = match &installation.node {
            Some(node) if self.uses_node_certificate(installation) => node,
            _ => {
                let path = self.kubeconfig.clone().unwrap_or_else(|| self.own_kubeconfig());
                return admin::connect(&KubeconfigFlags::from_path(path)).await;
            }
        };
        let data_dir = &self.data_dir.data_dir;
        let dir = pki::PkiDir::new(data_dir);
        let certificate = rpc::tls::ReloadableCertificate::new(&dir.credential(pki::files::NODE)?, "node")?;
        let tls = rpc::tls::api_client(&dir.bundles()?.client, Some(&certificate))?;
        let mut addresses = kubelet::checkpointed_masters(data_dir);
        addresses
            .extend(node.masters.iter().filter(|address| !addresses.contains(address)).cloned().collect::<Vec<_>>());
        let (_, channel) = rpc::client::FailoverClient::new(addresses, tls).connect().await?;
        Ok(ClusterClient::new(channel))
    }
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
