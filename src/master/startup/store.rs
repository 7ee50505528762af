//! Opens the databases, starts Raft, and checks that this member may take part in it.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use base::task;
use consensus::RaftMemberHandle;
use control::registry::KindRegistry;
use replica::Replica;
use rpc::peer::PeerPool;
use tokio_util::sync::CancellationToken;

use super::identity::Identity;
use crate::Error;
use crate::config::Config;
use crate::membership::fence;
use crate::peers::addresses::{MasterAddresses, member_from_proto, raft_members};
use crate::peers::members::Members;
use crate::peers::peer_transport::GrpcPeerTransport;
use crate::storage::ranges;

/// The replicated state, and the members that replicate it.
pub struct Store {
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub kinds: Arc<KindRegistry>,
    pub peers: PeerPool,
    pub addresses: MasterAddresses,
    pub members: Members,
}

impl Store {
    /// Starts this Raft member. Returns `None` if `shutdown` comes first.
    ///
    /// # Errors
    /// Fails if the databases cannot be opened, or this member is fenced.
    pub async fn open(
        config: &Arc<Config>,
        identity: &Identity,
        peers: PeerPool,
        shutdown: &CancellationToken,
    ) -> Result<Option<Self>, Error> {
        make_private(&config.data_dir)?;
        let addresses = MasterAddresses::new(Vec::new());
        let transport = Arc::new(GrpcPeerTransport::with_current_addresses(peers.clone(), addresses.clone()));

        // Starting may wait for a state snapshot from another member, so keep renewing certificates meanwhile.
        let consensus = tokio::select! {
            started = consensus::start(consensus_config(config), transport) => Arc::new(started?),
            reason = fence::wait_until_superseded(&peers, config) => return Err(Error::Fenced(reason)),
            () = identity.trust.clone().run(shutdown.clone()) => return Ok(None),
        };

        if identity.file.started && consensus.members().is_empty() {
            consensus.shutdown().await;
            return Err(Error::Fenced(format!(
                "{0} holds no log, though this master took part in the cluster before: its data was lost, and its id \
                 must not come back with an empty log. If the other masters serve, a new member takes its place: \
                 `hactl cluster replace --data-dir {0}`. If not, run `hactl cluster recover --from-this-member` on one \
                 that has its data, or else `hactl cluster snapshot restore FILE --data-dir {0}`",
                config.data_dir.display()
            )));
        }
        if let Err(error) = fence::check_with_peers(&consensus, &peers, config).await {
            consensus.shutdown().await;
            return Err(error);
        }

        let replica = consensus.replica();
        let state = replica.local_state();
        let channel = &config.cluster_settings;
        if let Some(stored) = crate::settings::read(&state).or_else(|| ranges::adopt(&channel.current(), &state)) {
            channel.publish(stored);
        }
        identity.keys.attach_replica(replica.clone());
        let kinds = load_kinds(&replica).await;

        addresses.set(raft_members(&consensus));
        if addresses.api().is_empty() {
            addresses.set(vec![config.member()]);
        }
        let members =
            Members::new(config.clone(), consensus.clone(), replica.clone(), peers.clone(), addresses.clone());
        Ok(Some(Self { consensus, replica, kinds, peers, addresses, members }))
    }

    /// Transfers leadership if this master leads and has a successor.
    pub async fn resign(&self) {
        let leads = self.replica.leadership().borrow().leading.is_some();
        let own_id = self.members.own_id();
        let has_successor = self.consensus.members().iter().any(|known| known.voter && known.member.id != own_id);
        if leads
            && has_successor
            && let Err(error) = self.consensus.transfer_leader(0).await
        {
            tracing::warn!(%error, "failed to transfer leadership before shutdown");
        }
    }
}

/// Parses all CustomResourceDefinitions now, so that their first use does not stall an async thread.
async fn load_kinds(replica: &Replica) -> Arc<KindRegistry> {
    let registry = Arc::new(KindRegistry::default());
    let loading = registry.clone();
    let state = replica.local_state();

    let load = task::blocking(move || drop(loading.kinds(&state)));
    if let Err(error) = task::catch_panic("kind_registry", "load", load).await {
        tracing::error!(%error, "failed to load the CustomResourceDefinitions");
    }
    registry
}

/// Restricts the log, state and snapshot directories to their owner, because they hold Secrets and RocksDB creates
/// world-readable files.
fn make_private(data_dir: &std::path::Path) -> Result<(), Error> {
    for name in ["log", "state", "snapshots"] {
        let dir = data_dir.join(name);
        let made = std::fs::create_dir_all(&dir)
            .and_then(|()| std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700)));
        made.map_err(|source| Error::File { path: dir, source })?;
    }
    Ok(())
}

fn consensus_config(config: &Config) -> consensus::Config {
    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let member = member_from_proto(config.member());
    consensus::Config {
        heartbeat_ms: milliseconds(config.timing.heartbeat),
        election_ms_min: milliseconds(config.timing.election_min),
        election_ms_max: milliseconds(config.timing.election_max),
        snapshot_entries: config.store_limits.log_entries,
        snapshot_bytes: config.store_limits.log_bytes,
        batch_bytes: usize::try_from(config.store_limits.batch_bytes).unwrap_or(usize::MAX),
        disk_reserve: config.store_limits.disk_reserve,
        disk: config.disk.clone(),
        repairing: config.started.clone(),
        keep_entries: (config.store_limits.log_entries / 10).max(1),
        ..consensus::Config::new(&config.data_dir, &config.cluster_id, member, rand::random())
    }
}
