//! `hactl cluster …`: creates and administers a cluster of machines. The commands call any master over gRPC with the
//! administrator's certificate; the masters implement the operations.

mod enable;
pub mod init;
mod init_secrets;
mod join;
mod leave;
mod members;
mod node_role;
mod preflight;
mod readiness;
mod rebalance;
mod recovery;
mod security;
mod set_address;
pub mod status;
mod undo;
pub mod upgrade;

use anyhow::Result;

use super::recovery_key::RecoveryKeyCommand;

/// The subcommands of `hactl cluster`.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Create a new cluster with this machine as its first master
    Init(Box<init::ClusterInitArgs>),
    /// Add this machine to a cluster, as master, node or both
    Join(Box<join::ClusterJoinArgs>),
    /// Show the masters, the nodes, the leader and any problems
    Status(status::ClusterStatusArgs),
    Upgrade(upgrade::ClusterUpgradeArgs),
    Reboot(upgrade::RebootArgs),
    Rebalance(rebalance::RebalanceArgs),
    Enable(enable::EnableArgs),
    /// Manage the tokens with which machines join
    #[command(subcommand)]
    Token(security::token::JoinTokenCommand),
    /// Print the path of the kubeconfig that commands use, or write a new one for an administrator or a colleague
    Kubeconfig(security::kubeconfig::ClusterKubeconfigArgs),
    Undo(undo::UndoArgs),
    DeletedVolumes(undo::deleted_volumes::DeletedVolumesArgs),
    /// Save, verify and restore snapshots of the whole cluster
    #[command(subcommand)]
    Snapshot(recovery::snapshot::SnapshotCommand),
    /// Manage the key that snapshots are encrypted to
    #[command(subcommand)]
    RecoveryKey(RecoveryKeyCommand),
    /// Continue with only this master after a majority of masters is permanently lost
    Recover(recovery::recover::ClusterRecoverArgs),
    GiveUp(recovery::give_up::GiveUpArgs),
    /// Remove a master from the cluster, whether it is running or not
    Remove(members::RemoveMasterArgs),
    /// Replace a failed master with this machine: after a lost disk or corrupt data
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
    RotateCredentials(security::rotate_credentials::RotateCredentialsArgs),
    /// Stop this machine's pods, remove it from its cluster and delete its keys; only PersistentVolumes are kept
    Leave(leave::ClusterLeaveArgs),
}

impl ClusterCommand {
    /// Runs the selected `hactl cluster` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            ClusterCommand::Init(command) => command.run().await,
            ClusterCommand::Join(command) => command.run().await,
            ClusterCommand::Status(command) => command.run().await,
            ClusterCommand::Upgrade(command) => command.run().await,
            ClusterCommand::Reboot(command) => command.run().await,
            ClusterCommand::Rebalance(command) => command.run().await,
            ClusterCommand::Enable(command) => Box::pin(command.run()).await,
            ClusterCommand::Token(command) => command.run().await,
            ClusterCommand::Kubeconfig(command) => Box::pin(command.run()).await,
            ClusterCommand::Undo(command) => Box::pin(command.run()).await,
            ClusterCommand::DeletedVolumes(command) => command.run().await,
            ClusterCommand::Snapshot(command) => command.run().await,
            ClusterCommand::RecoveryKey(command) => command.run().await,
            ClusterCommand::Recover(command) => command.run().await,
            ClusterCommand::GiveUp(command) => command.run().await,
            ClusterCommand::Remove(command) => command.run().await,
            ClusterCommand::Replace(command) => command.run().await,
            ClusterCommand::TransferLeadership(command) => command.run().await,
            ClusterCommand::SetAddress(command) => command.run(),
            ClusterCommand::Secrets(command) => command.run().await,
            ClusterCommand::Certs(command) => command.run().await,
            ClusterCommand::RotateCredentials(command) => Box::pin(command.run()).await,
            ClusterCommand::Leave(command) => command.run().await,
        }
    }
}
