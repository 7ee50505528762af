//! Fences a master whose data directory must not participate in Raft: its epoch was superseded, its member was removed,
//! or it is a copy of a running member. Any of these could break the cluster's consistency.
//!
//! ```text
//!   before binding the ports     does a process respond at our own address?          duplicate
//!   before serving               ask the others about our ID and epoch               removed; superseded
//!   while running                a peer rejects our epoch or calls from a higher
//!                                one; a node proves a higher one; probe the
//!                                addresses of unresponsive members and our own       superseded; duplicate
//! ```
//!
//! Consensus itself detects and repairs an outdated copy.
//!
//! A superseded master records the new epoch on disk and stops, and the daemon then rejoins it. The machine's node
//! keeps running (`Error::needs_repair`).
//!
//! Members that restart together query each other before they serve, so none can be elected before it has run these
//! checks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use consensus::RaftMemberHandle;
use rpc::pb;
use rpc::peer::{PeerPool, PeerRpcClient, TrafficClass, epoch_of, is_removed};
use tonic::Status;

use crate::peers::addresses::MasterAddresses;
use crate::{Config, Error};

/// Base timeout for a member's status response. It is short, because masters that start together do not serve each
/// other yet.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval at which a running master checks for a duplicate of itself at its own address.
const DUPLICATE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a running master requests the epoch of members from which it received nothing during that
/// interval.
const EPOCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a TCP connection, after which a machine counts as down. It is short because it delays a master's start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Requests the part of a member's status that fencing needs: its `id`, `incarnation` and `crash_log`.
async fn request_status(mut client: PeerRpcClient, address: &str) -> Result<pb::MemberStatusResponse, Option<Status>> {
    let crash_log = crate::peers::crash_logs::local();
    let request = pb::MemberStatusRequest { fencing_only: true, crash_log, ..Default::default() };
    tokio::select! {
        biased;
        response = client.member_status(request) => Ok(response.map_err(Some)?.into_inner()),
        () = response_timeout(address) => Err(None),
    }
}

/// Waits for `STATUS_TIMEOUT`, and then for the round trips that TCP, TLS and a call take. The kernel accepts a
/// connection even if its master does not serve yet, so the connect time distinguishes a distant master from one that
/// is starting.
async fn response_timeout(address: &str) {
    tokio::time::sleep(STATUS_TIMEOUT).await;
    let start = tokio::time::Instant::now();
    let probe = tokio::time::timeout(PROBE_TIMEOUT, tokio::net::TcpStream::connect(address)).await;
    if probe.is_ok_and(|connected| connected.is_ok()) {
        tokio::time::sleep(3 * start.elapsed()).await;
    }
}

/// Checks that no process responds as this member at its own advertised peer address.
///
/// # Errors
/// Fails if a process with the same member ID runs there.
pub async fn check_no_duplicate(peers: &PeerPool, config: &Config) -> Result<(), Error> {
    if config.advertise_peer.ends_with(":0") {
        return Ok(());
    }
    let response = request_status(
        peers.client(config.member_id, &config.advertise_peer, TrafficClass::General),
        &config.advertise_peer,
    )
    .await;
    // Do not cache a connection to a process that may be shutting down.
    peers.forget(config.member_id);
    match response {
        Ok(_) => Err(Error::Invalid(duplicate_message(config, &config.advertise_peer))),
        Err(_) => Ok(()),
    }
}

/// Asks the other members, before serving, whether this member was removed, superseded or duplicated.
///
/// # Errors
/// Returns [`Error::Fenced`] if this data directory must not participate in Raft.
pub async fn check_with_peers(consensus: &RaftMemberHandle, peers: &PeerPool, config: &Config) -> Result<(), Error> {
    let recorded = consensus.members().into_iter().map(|known| known.member).find(|own| own.id == config.member_id);
    if let Some(former) = recorded.map(|own| own.peer_address).filter(|address| *address != config.advertise_peer)
        && request_status(peers.client(config.member_id, &former, TrafficClass::General), &former).await.is_ok()
    {
        return Err(Error::Fenced(duplicate_message(config, &former)));
    }
    let others =
        consensus.members().into_iter().map(|known| known.member).filter(|member| member.id != config.member_id);
    let requested = others.map(|member| async move {
        // Another member may have that address by now, but any member knows the epoch.
        request_status(peers.client_by_address(&member.peer_address), &member.peer_address).await
    });
    let responses = futures::future::join_all(requested).await;
    for response in responses {
        match response {
            Err(Some(status)) if is_removed(&status, config.member_id) => {
                return Err(Error::Fenced(removed_message(config)));
            }
            Err(Some(status)) => {
                if let Some(epoch) = epoch_of(&status).filter(|epoch| *epoch > config.epoch) {
                    record_superseding_epoch(config, epoch, None);
                    return Err(Error::Fenced(superseded_message(
                        &config.data_dir,
                        &config.cluster_id,
                        config.epoch,
                        epoch,
                    )));
                }
            }
            // A master that starts learns of quarantined objects here, before it processes any.
            Ok(status) if status.id != 0 => {
                crate::peers::crash_logs::record(config.member_id, status.id, &status.crash_log);
            }
            Ok(_) | Err(None) => {}
        }
    }
    Ok(())
}

/// Name of the marker file written when a higher epoch supersedes this member, so that it does not start again.
const SUPERSEDED_MARKER_FILE: &str = "overtaken.json";

#[derive(serde::Serialize, serde::Deserialize)]
struct StaleEpochMarker {
    epoch: u64,
    /// The API address of a master of that epoch, if it has named it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    successor: Option<String>,
}

/// What the marker file says.
enum Marker {
    Absent,
    Epoch(u64),
    /// There is a later epoch, whose number is lost.
    Damaged,
}

fn read_marker(data_dir: &Path) -> Result<Marker, Error> {
    let path = data_dir.join(SUPERSEDED_MARKER_FILE);
    match std::fs::read(&path) {
        Ok(bytes) => match serde_json::from_slice::<StaleEpochMarker>(&bytes) {
            Ok(known) => Ok(Marker::Epoch(known.epoch)),
            Err(_) => Ok(Marker::Damaged),
        },
        Err(source) if source.kind() == std::io::ErrorKind::NotFound => Ok(Marker::Absent),
        Err(source) => Err(Error::File { path, source }),
    }
}

fn remove_marker(data_dir: &Path) -> Result<(), Error> {
    let path = data_dir.join(SUPERSEDED_MARKER_FILE);
    std::fs::remove_file(&path).and_then(|()| base::fs::sync(data_dir)).map_err(|source| Error::File { path, source })
}

/// Checks the marker file, so that a superseded member stays fenced even when no other member is reachable. Removes a
/// marker that no longer applies, because its damage would fence this member.
///
/// # Errors
/// Fails if a higher epoch is recorded, or the marker is damaged or cannot be read.
pub fn check_not_superseded(config: &Config) -> Result<(), Error> {
    let data_dir = &config.data_dir;
    match read_marker(data_dir)? {
        Marker::Absent => Ok(()),
        Marker::Epoch(known) if known > config.epoch => {
            Err(Error::Fenced(superseded_message(data_dir, &config.cluster_id, config.epoch, known)))
        }
        Marker::Epoch(_) => {
            if let Err(error) = remove_marker(data_dir) {
                tracing::warn!(%error, "failed to remove the record of an epoch that this master has reached");
            }
            Ok(())
        }
        Marker::Damaged => Err(Error::Fenced(format!(
            "{0}/{SUPERSEDED_MARKER_FILE} is damaged. It recorded that the cluster moved to a later epoch without this \
             member. `hactl cluster replace --data-dir {0}` makes this machine a master again. If all other masters \
             are lost, remove that file to start this one with its old data",
            data_dir.display()
        ))),
    }
}

/// Returns the epoch that superseded the master of this data directory, or 0 if none is recorded or readable.
///
/// # Errors
/// Fails if the marker file cannot be read.
pub fn known_epoch(data_dir: &Path) -> Result<u64, Error> {
    match read_marker(data_dir)? {
        Marker::Epoch(known) => Ok(known),
        Marker::Absent | Marker::Damaged => Ok(0),
    }
}

/// Returns the API address of the master that has superseded the one of this data directory, if it is recorded.
pub fn successor(data_dir: &Path) -> Option<String> {
    let bytes = std::fs::read(data_dir.join(SUPERSEDED_MARKER_FILE)).ok()?;
    serde_json::from_slice::<StaleEpochMarker>(&bytes).ok()?.successor
}

/// Removes a damaged marker from a data directory that has entered another epoch. An intact one ends by its number.
pub(super) fn remove_damaged_marker(data_dir: &Path) -> Result<(), Error> {
    match read_marker(data_dir)? {
        Marker::Damaged => remove_marker(data_dir),
        Marker::Absent | Marker::Epoch(_) => Ok(()),
    }
}

fn record_superseding_epoch(config: &Config, epoch: u64, successor: Option<String>) {
    let path = config.data_dir.join(SUPERSEDED_MARKER_FILE);
    let written = serde_json::to_vec(&StaleEpochMarker { epoch, successor })
        .map_err(|cause| cause.to_string())
        .and_then(|bytes| base::fs::replace_private(&path, bytes).map_err(|cause| cause.to_string()));
    if let Err(cause) = written {
        tracing::error!("failed to record in {} that epoch {epoch} has begun: {cause}", path.display());
    }
}

/// Waits until a higher epoch is observed, records it on disk and returns the error message.
pub async fn wait_until_superseded(peers: &PeerPool, config: &Config) -> String {
    let epoch = peers.highest_epoch().wait_for(|epoch| *epoch > config.epoch).await.map(|epoch| *epoch);
    match epoch {
        Ok(epoch) => {
            record_superseding_epoch(config, epoch, peers.successor());
            superseded_message(&config.data_dir, &config.cluster_id, config.epoch, epoch)
        }
        // The sender lives as long as `peers`.
        Err(_) => std::future::pending().await,
    }
}

/// The checks of a running master.
#[derive(Clone)]
pub struct Fence {
    pub config: Arc<Config>,
    /// The random ID of this process.
    pub incarnation: u64,
    pub consensus: Arc<RaftMemberHandle>,
    pub peers: PeerPool,
    pub addresses: MasterAddresses,
}

impl Fence {
    /// Runs the fencing checks until this master must stop, and returns the reason.
    pub async fn run(&self) -> Error {
        tokio::select! {
            reason = wait_until_superseded(&self.peers, &self.config) => Error::Fenced(reason),
            reason = self.watch_own_address() => Error::Invalid(reason),
            never = self.check_epochs() => match never {},
        }
    }

    /// Returns an error message once another process responds as this member at its address.
    async fn watch_own_address(&self) -> String {
        let config = &self.config;
        loop {
            // The other members use the recorded address, even while this master requests a new one.
            let own = self.addresses.member(Some(config.member_id)).unwrap_or_else(|| config.member());
            if self.has_duplicate_at(&own.peer_address).await {
                return duplicate_message(config, &own.peer_address);
            }
            tokio::time::sleep(DUPLICATE_CHECK_INTERVAL).await;
        }
    }

    /// Returns whether another process responds as this member at the peer address `address`.
    pub async fn has_duplicate_at(&self, address: &str) -> bool {
        let response =
            request_status(self.peers.client(self.config.member_id, address, TrafficClass::General), address).await;
        response.is_ok_and(|response| response.incarnation != self.incarnation)
    }

    /// Detects a restored master at the address of an unresponsive member. It has a new member ID, so Raft's own calls
    /// fail in the TLS handshake and never learn its epoch; the remaining members could continue as a second cluster.
    async fn check_epochs(&self) -> std::convert::Infallible {
        let peers = &self.peers;
        loop {
            tokio::time::sleep(EPOCH_CHECK_INTERVAL).await;
            let is_silent = |id| {
                id != self.config.member_id && peers.since_last_contact(id).is_none_or(|ago| ago > EPOCH_CHECK_INTERVAL)
            };
            let silent =
                self.consensus.members().into_iter().map(|known| known.member).filter(|member| is_silent(member.id));
            let checks = silent.map(|member| async move {
                // Followers exchange no Raft traffic. Try the open connection first, which needs no handshake.
                if request_status(
                    peers.client(member.id, &member.peer_address, TrafficClass::General),
                    &member.peer_address,
                )
                .await
                .is_err()
                    && let Err(Some(status)) =
                        request_status(peers.client_by_address(&member.peer_address), &member.peer_address).await
                {
                    peers.record_rejection(&status);
                }
            });
            futures::future::join_all(checks).await;
        }
    }
}

fn duplicate_message(config: &Config, address: &str) -> String {
    format!(
        "another process runs as member {} ({}) and responds at {address}: {} is a copy of its data dir. A member must \
         never run twice. Join this machine as a new member, with an empty data dir (`hactl cluster join`)",
        config.member_id,
        config.name,
        config.data_dir.display()
    )
}

fn removed_message(config: &Config) -> String {
    format!(
        "{} (member {}) was removed from cluster {} (by `hactl cluster remove`, `give-up` or `replace`); {} can no longer be used \
         for a master. `hactl cluster replace --data-dir {3}` makes this machine a master again; `hactl cluster leave \
         --force --data-dir {3}` removes its keys and pods. Both keep volume data",
        config.name,
        config.member_id,
        config.cluster_id,
        config.data_dir.display()
    )
}

fn superseded_message(data_dir: &Path, cluster_id: &str, epoch: u64, now: u64) -> String {
    format!(
        "cluster {cluster_id} moved to epoch {now} without this member, after `hactl cluster recover` or `snapshot \
         restore`; {} belongs to epoch {epoch} and can no longer be used for a master. This machine rejoins by \
         itself, and keeps its node, pods and volumes. If the log says that it cannot, run `hactl cluster replace \
         --data-dir {0}`. If all masters of \
         epoch {now} are lost, run `hactl cluster snapshot restore` here, even if you have just done so; without a \
         snapshot of that epoch, run `hactl cluster recover --from-this-member --discard-epoch {now}`",
        data_dir.display()
    )
}
