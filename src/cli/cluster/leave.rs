//! `hactl cluster leave`: undoes a join. The cluster is told first, while this machine's roles still run; then they are
//! stopped, the pods removed, and at last the keys and the database. The data of claims stays unless it is named.

use anyhow::{Result, ensure};
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pki;
use tonic::transport::Channel;

use super::super::credentials::{Access, FILE};
use super::super::installation::Installation;
use super::super::progress::{Progress, note};
use super::super::settings::Flags;
use super::super::{cleanup, run};
use super::{DataDir, unit};

/// Undo a join: take this machine out of its cluster and remove its pods and keys; volume data is kept
#[derive(Debug, clap::Args)]
pub struct Leave {
    /// Leave even if the cluster cannot be told or Docker does not answer; volume data is still kept
    #[arg(long)]
    force: bool,
    /// Also delete the data of local claims (`volumes` in the data dir), whatever their reclaim policy
    #[arg(long)]
    delete_volumes: bool,
    /// The kubeconfig of an administrator [default: this machine's own, or on a node its certificate]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<std::path::PathBuf>,
    #[command(flatten)]
    data_dir: DataDir,
}

impl Leave {
    pub async fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let installation = Installation::load(&data_dir)?;
        let has_copied_node = installation.node.is_some() && kubelet::is_copy(&data_dir);
        let is_copy = has_copied_node || super::super::advertise::is_copied_master(&data_dir);
        if is_copy {
            note(format!(
                "this data dir is a copy from another machine, so {0} stays in the cluster. If that machine is gone too, remove it \
                 with `kubectl delete node {0}`, or a master with `hactl cluster remove {0}`",
                installation.name
            ));
        } else if let Err(error) = self.tell(&installation).await {
            ensure!(
                self.force,
                "{error:#}; nothing was changed. --force removes this machine's pods, keys and database nevertheless"
            );
            note(format!(
                "{error:#}; continuing because of --force. If other masters exist, they may still list {}",
                installation.name
            ));
        }
        let progress = Progress::start("stopping");
        unit::remove(&data_dir)?;
        run::stop(&data_dir).await?;
        progress.done("stopped");
        if let Some(node) = &installation.node {
            let progress = Progress::start("removing the pods of this machine");
            let settings = Flags::default().resolve(&installation.settings)?;
            let docker = settings.text("docker-host").unwrap_or_default();
            run::remove_network(&data_dir, &installation, node).await?;
            match kubelet::teardown(docker, &installation.cluster_id, &node.uid, &data_dir).await {
                Ok(()) => progress.done("removed"),
                Err(error) if self.force => {
                    note(format!(
                        "the pods stay: {error}. Once Docker runs, remove them by hand: \
                         docker rm -f $(docker ps -aq --filter label=hactl.io/node-uid={})",
                        node.uid
                    ));
                }
                Err(error) => {
                    return Err(anyhow::Error::new(error).context(
                        "cannot remove the pods of this machine; run this again when Docker runs, or with --force to leave them",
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
        kept.print();
        if let Some(node) = installation.node.filter(|_| !is_copy && kept.volumes.is_some()) {
            println!(
                "Their claims find the data again if this machine joins as node {} with this data dir.",
                node.name
            );
        }
        Ok(())
    }

    async fn tell(&self, installation: &Installation) -> Result<()> {
        let mut client = self.connect(installation).await?;
        let mut member_id = 0;
        if let Some(master) = &installation.master {
            let status = client.status(super::timed(pb::ClusterStatusRequest {})).await.map_err(super::refused)?;
            let epoch = status.into_inner().epoch;
            ensure!(epoch >= installation.epoch, "the master that answered is of the earlier epoch {epoch}; stop it");
            // A member of an earlier epoch has been removed already, and its id may be another member's now.
            if epoch == installation.epoch {
                member_id = master.member_id;
            }
        }
        let request = pb::LeaveRequest {
            member_id,
            node: installation.node.as_ref().map(|node| node.name.clone()).unwrap_or_default(),
        };
        let progress = Progress::start("leaving the cluster");
        match client.leave(super::timed(request)).await {
            Ok(_) => {}
            // A certificate counts for as long as its Node is there: nothing is left to be told.
            Err(status) if status.code() == tonic::Code::PermissionDenied && self.by_certificate(installation) => {
                note(format!("the cluster has forgotten this machine already: {}", status.message()));
            }
            Err(status) => return Err(super::refused(status)),
        }
        progress.done("left");
        Ok(())
    }

    fn own_kubeconfig(&self) -> std::path::PathBuf {
        self.data_dir.data_dir.join(FILE)
    }

    /// Whether this machine is only a node, which may remove itself with the certificate it has.
    fn by_certificate(&self, installation: &Installation) -> bool {
        self.kubeconfig.is_none() && installation.master.is_none() && !self.own_kubeconfig().exists()
    }

    async fn connect(&self, installation: &Installation) -> Result<ClusterClient<Channel>> {
        let node = match &installation.node {
            Some(node) if self.by_certificate(installation) => node,
            _ => {
                let path = self.kubeconfig.clone().unwrap_or_else(|| self.own_kubeconfig());
                return super::connect(&Access::of(path)).await;
            }
        };
        let data_dir = &self.data_dir.data_dir;
        let dir = pki::Dir::of(data_dir);
        let certificate = rpc::tls::Certificate::new(&dir.credential(pki::files::NODE)?, "node")?;
        let tls = rpc::tls::api_client(&dir.bundles()?.client, Some(&certificate))?;
        let mut addresses = kubelet::known_masters_of(data_dir);
        addresses
            .extend(node.masters.iter().filter(|address| !addresses.contains(address)).cloned().collect::<Vec<_>>());
        let (_, channel) = rpc::client::Masters::new(addresses, tls).connect().await?;
        Ok(ClusterClient::new(channel))
    }
}
