//! `hactl cluster …`: creates and administers a cluster of machines. The commands call any master over gRPC with the
//! administrator's certificate; the masters implement the operations.

pub mod init;
mod init_secrets;
mod join;
mod leave;
mod members;
mod preflight;
pub mod prepare;
mod readiness;
pub mod recovery;
pub mod security;
mod set_address;
pub(crate) mod status;
mod systemd;
mod systemd_env;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use tonic::transport::Channel;

use super::credentials::{DEFAULT_DATA_DIR, KubeconfigFlags, wrong_cluster_hint};

/// Timeout of one gRPC call to a master.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The subcommands of `hactl cluster`.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Create a new cluster with this machine as its first master
    Init(Box<init::ClusterInitArgs>),
    /// Add this machine to a cluster, as master, node or both
    Join(Box<join::ClusterJoinArgs>),
    /// Show the masters, the nodes, the leader and any problems
    Status(status::ClusterStatusArgs),
    /// Manage the tokens with which machines join
    #[command(subcommand)]
    Token(security::token::TokenCommand),
    /// Print the path of the kubeconfig that commands use, or write a new one
    Kubeconfig(security::kubeconfig::ClusterKubeconfigArgs),
    /// Save, verify and restore snapshots of the whole cluster
    #[command(subcommand)]
    Snapshot(recovery::snapshot::SnapshotCommand),
    /// Manage the key that snapshots are encrypted to
    #[command(subcommand)]
    RecoveryKey(recovery::recovery_key::RecoveryKeyCommand),
    /// Continue with only this master after a majority of masters is permanently lost
    Recover(recovery::recover::ClusterRecoverArgs),
    /// Remove a master from the cluster, whether it is running or not
    Remove(members::RemoveMasterArgs),
    /// Replace a failed master with this machine: after a lost disk, corrupt data, a recovery or a restore
    Replace(Box<recovery::replace::ReplaceMasterArgs>),
    /// Change the address of this master, or tell this node where the masters are now
    SetAddress(set_address::SetAddressArgs),
    /// Transfer leadership to another master
    TransferLeadership(members::TransferLeadershipArgs),
    /// Rotate the keys that encrypt Secrets and sign ServiceAccount tokens
    #[command(subcommand)]
    Secrets(security::secrets::SecretsCommand),
    /// Show and renew certificates, and rotate the certificate authorities
    #[command(subcommand)]
    Certs(security::certs::CertsCommand),
    /// Remove this machine from its cluster and delete its pods and keys; volume data is kept
    Leave(leave::ClusterLeaveArgs),
}

impl ClusterCommand {
    /// Runs the selected `hactl cluster` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            ClusterCommand::Init(command) => command.run().await,
            ClusterCommand::Join(command) => command.run().await,
            ClusterCommand::Status(command) => command.run().await,
            ClusterCommand::Token(command) => command.run().await,
            ClusterCommand::Kubeconfig(command) => command.run(),
            ClusterCommand::Snapshot(command) => command.run().await,
            ClusterCommand::RecoveryKey(command) => command.run().await,
            ClusterCommand::Recover(command) => command.run().await,
            ClusterCommand::Remove(command) => command.run().await,
            ClusterCommand::Replace(command) => command.run().await,
            ClusterCommand::TransferLeadership(command) => command.run().await,
            ClusterCommand::SetAddress(command) => command.run(),
            ClusterCommand::Secrets(command) => command.run().await,
            ClusterCommand::Certs(command) => command.run().await,
            ClusterCommand::Leave(command) => command.run().await,
        }
    }
}

/// The `--data-dir` flag of the commands that work on this machine's data directory.
#[derive(Clone, Debug, clap::Args)]
pub struct DataDirFlag {
    /// Directory in which this machine stores its data
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR, env = "HACTL_DATA_DIR", hide_env = true)]
    pub data_dir: PathBuf,
}

/// Returns a gRPC client for the cluster's masters that authenticates with the administrator's certificate.
pub async fn masters_client(access: &KubeconfigFlags) -> Result<rpc::client::MasterFailoverClient> {
    let (addresses, tls) = access.masters().await?.into_tls_config()?;
    Ok(rpc::client::MasterFailoverClient::with_transport(access.transport()?, addresses, tls))
}

/// Connects to any master.
pub async fn connect(access: &KubeconfigFlags) -> Result<ClusterClient<Channel>> {
    let (_, channel) = masters_client(access).await?.connect().await.map_err(|error| {
        let default_hint = "is `hactl run` running on the masters? (`systemctl status hactl`, `hactl local status`)";
        let remedy = wrong_cluster_hint(&error.to_string()).unwrap_or(default_hint);
        anyhow::Error::new(error).context(remedy)
    })?;
    Ok(ClusterClient::new(channel))
}

/// Returns the `host:port` of a master that accepts connections.
pub async fn reachable_master(access: &KubeconfigFlags) -> Result<String> {
    Ok(masters_client(access).await?.connect().await?.0)
}

/// Converts a master's gRPC error status into a user-facing error with a hint.
pub fn rpc_error(status: tonic::Status) -> anyhow::Error {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::DeadlineExceeded => {
            anyhow::anyhow!(
                "the masters are unavailable: {}; try again, or check `hactl cluster status`",
                status.message()
            )
        }
        _ => match wrong_cluster_hint(status.message()) {
            Some(remedy) => anyhow::anyhow!("{remedy}: {}", status.message()),
            None => anyhow::anyhow!("{}", status.message()),
        },
    }
}

/// Wraps a message in a gRPC request with the default call timeout.
pub fn with_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// Fetches the cluster status from any reachable master.
///
/// # Errors
/// Fails if no master responds or the credentials are rejected.
pub async fn fetch_status(access: &KubeconfigFlags) -> Result<pb::ClusterStatusResponse> {
    let mut client = connect(access).await?;
    Ok(client.status(with_timeout(pb::ClusterStatusRequest {})).await.map_err(rpc_error)?.into_inner())
}

/// Fetches the cluster status from each master that responds, with that master's `host:port`. The most authoritative
/// status comes first: the latest epoch, then one that reports a leader. A single master may be partitioned from a
/// healthy majority.
///
/// # Errors
/// Fails if the credentials cannot be used.
pub async fn all_statuses(access: &KubeconfigFlags) -> Result<Vec<(String, pb::ClusterStatusResponse)>> {
    let masters = &masters_client(access).await?;
    let addresses = masters.addresses();
    let calls = addresses.iter().map(|address| async move {
        // Masters that do not respond are skipped.
        let mut client = ClusterClient::new(masters.connect_to(address).await.ok()?);
        Some((address.clone(), client.status(with_timeout(pb::ClusterStatusRequest {})).await.ok()?.into_inner()))
    });
    let mut statuses: Vec<_> = futures::future::join_all(calls).await.into_iter().flatten().collect();
    statuses.sort_by_key(|(_, status)| std::cmp::Reverse((status.epoch, status.leader != 0)));
    Ok(statuses)
}

/// Fetches the cluster status like [`fetch_status`]. If that master reports no leader, prefers the status of another
/// master that does.
pub async fn status_with_leader(access: &KubeconfigFlags) -> Result<pb::ClusterStatusResponse> {
    let status = fetch_status(access).await?;
    if status.leader != 0 {
        return Ok(status);
    }
    let mut access = access.clone();
    access
        .extra_masters
        .extend(status.members.iter().filter_map(|member| Some(member.member.as_ref()?.api_address.clone())));
    let best = all_statuses(&access).await?.into_iter().map(|(_, other)| other).next();
    Ok(best.filter(|other| other.leader != 0 && other.epoch >= status.epoch).unwrap_or(status))
}

/// Returns the name of the leader in a cluster status, if there is one.
pub fn leader_name(status: &pb::ClusterStatusResponse) -> Option<String> {
    let info = status.members.iter().filter_map(|member| member.member.as_ref());
    info.into_iter().find(|info| status.leader != 0 && info.id == status.leader).map(|info| info.name.clone())
}

/// Revokes the join token with this ID.
pub async fn revoke_token(access: &KubeconfigFlags, id: &str) -> Result<()> {
    let mut client = connect(access).await?;
    client.revoke_token(with_timeout(pb::RevokeTokenRequest { id: id.to_owned() })).await.map_err(rpc_error)?;
    Ok(())
}

/// Creates a join token for the given roles that expires after `ttl`. `why` is stored as its description.
pub async fn create_token(
    access: &KubeconfigFlags,
    master: bool,
    node: bool,
    ttl: Duration,
    why: &str,
) -> Result<String> {
    let (ttl_seconds, description) = (ttl.as_secs(), why.to_owned());
    request_token(access, pb::CreateTokenRequest { master, node, ttl_seconds, description, nodes_max: 0 }).await
}

async fn request_token(access: &KubeconfigFlags, request: pb::CreateTokenRequest) -> Result<String> {
    let nodes_max = request.nodes_max;
    let created = connect(access).await?.create_token(with_timeout(request)).await.map_err(rpc_error)?.into_inner();
    if created.nodes_max != nodes_max {
        revoke_token(access, &created.id).await?;
        anyhow::bail!("the master does not support --max-nodes; upgrade all masters first");
    }
    Ok(created.token)
}
