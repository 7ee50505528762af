//! The reasons not to restore, recover or replace. Each message names the remedy.

use std::path::PathBuf;

/// What follows from restoring other certificate authorities than the cluster has now.
pub const REJOIN_WARNING: &str = "The snapshot has other issuers than the cluster had last, so present certificates \
    and kubeconfigs may be rejected. Every other machine must rejoin: `hactl cluster leave --force` there, which \
    removes its pods and keeps volume data, `kubectl delete node NAME`, and `hactl cluster join` under the same name. A \
    former master cannot verify the restored one: once that serves, add --delete-last-copy there";

/// Why a command does nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each message says what the variant means")]
pub enum Refusal {
    #[error(
        "{} already belongs to cluster {own} as `{name}`, and the snapshot is of cluster {saved}; give another --data-dir",
        .dir.display()
    )]
    SnapshotOfOtherCluster { dir: PathBuf, own: String, name: String, saved: String },
    #[error(
        "the snapshot has state version {0}, this hactl supports {supported}; use the hactl that saved it. Nothing was \
         changed",
        supported = state::VERSION
    )]
    StateVersion(u32),
    #[error(
        "{leader} is the leader, so the cluster has kept serving since the interruption, and completing this would \
         undo its changes. Rejoin it with `hactl cluster replace --data-dir {}`; a snapshot can be restored after \
         that. Nothing was changed",
        .dir.display()
    )]
    ServedSinceInterruption { leader: String, dir: PathBuf },
    #[error(
        "the cluster still serves at {0}. Restore on one of its masters, which know what has changed since, or stop \
         hactl there first. To try the snapshot beside that cluster, add --rehearsal. Nothing was changed"
    )]
    StillServes(String),
    #[error(
        "the cluster is already restored or recovered at {0}. This master rejoins it by itself, or with `hactl cluster \
         replace`; a snapshot can be restored after that. Nothing was changed"
    )]
    AlreadyRestored(String),
    #[error(
        "the masters at {0} would not notice the restore and would keep serving: stop hactl there first. \
         {REJOIN_WARNING}. Nothing was changed"
    )]
    WouldNotNotice(String),
    #[error("--rehearsal needs a machine that belongs to no cluster. Nothing was changed")]
    RehearsalInPlace,

    #[error("this machine is not a master; run this on one that survived")]
    NoSurvivor,
    #[error(
        "the cluster moved to epoch {epoch} without this member, and a recovery would undo all changes since. Rejoin \
         it with `hactl cluster replace --data-dir {}`. If its masters are all lost, restore its newest snapshot; if \
         it has none, run this again with `--discard-epoch {epoch}`. Nothing was changed",
        .dir.display()
    )]
    Superseded { epoch: u64, dir: PathBuf },
    #[error("the master of {} is running but does not respond; stop it, then run this again", .0.display())]
    NotResponding(PathBuf),
    #[error("{0} is the leader, so a majority of the masters is alive and no recovery is needed. Nothing was changed")]
    HasLeader(String),
    #[error(
        "{leader} is the leader, so the cluster serves, and a recovery would undo its changes. Rejoin it with `hactl \
         cluster replace --data-dir {}`. Nothing was changed",
        .dir.display()
    )]
    AnotherLeads { leader: String, dir: PathBuf },
    #[error(
        "{alive} can be reached: with this member that is a majority of the {voters} masters, which can continue \
         without data loss. Start this one (`hactl run`, `systemctl start hactl`), {}. Nothing was changed",
        if *.is_intact {
            "and replace only what is lost"
        } else {
            "and it repairs itself. If it does not, run `hactl cluster replace` here"
        }
    )]
    QuorumReachable { alive: String, voters: usize, is_intact: bool },
    #[error(
        "this is the only master of its cluster: there is nothing to recover from. Start it (`hactl run`). Nothing was \
         changed"
    )]
    OnlyMaster,

    #[error(
        "{} belongs to a machine that is only a node. To make it a master too, run `hactl cluster leave`, which removes \
         its pods and keeps volume data, then `hactl cluster join … --master --node`",
        .0.display()
    )]
    OnlyNode(PathBuf),
    #[error(
        "the master of {} is running and healthy; `hactl cluster leave` removes it from the cluster. Nothing was changed",
        .0.display()
    )]
    Healthy(PathBuf),
    #[error(
        "no other master responds, and nothing was changed; give --from <host:port> and --token (`hactl cluster token \
         create --master` on another master)"
    )]
    NoMaster,
    #[error("nothing was changed, because the cluster has no leader; `hactl cluster status` says how to get one")]
    NoLeader,
    #[error("{address} is a master of another cluster, {cluster_id}. Nothing was changed")]
    MasterOfOtherCluster { address: String, cluster_id: String },
    #[error("the master {0} was removed or given up")]
    Removed(String),
    #[error("another machine is the master {0} now")]
    NameTaken(String),
}

impl Refusal {
    /// Returns whether the refusal may end by itself, as when an election does.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::NoMaster | Self::NoLeader)
    }
}
