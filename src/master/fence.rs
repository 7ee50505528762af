//! Keeps a data dir from taking part that must not: one of an epoch that is over, one of a member that was removed, a copy of
//! a member that runs, and an old copy of a member. Each of them would break a promise that the cluster has made.
//!
//! ```text
//!   before the ports are taken   does somebody answer at our own address?            a copy runs
//!   before they are served       what do the others say of us, our epoch, our log?   removed; overtaken; an old copy
//!   while running                whoever refuses us for our epoch, calls us from a
//!                                higher one, or proves one (nodes do); whoever has
//!                                a silent member's address; our own address          overtaken; a copy runs
//! ```
//!
//! An overtaken master ends, and writes that down. The machine's node keeps running (`Error::needs_replacement`).
//!
//! Members that come back together ask each other before they serve, so none of them can be elected before it has asked.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use consensus::Consensus;
use rpc::Identity;
use rpc::pb;
use rpc::peer::{Client, Lane, PeerClients, epoch_of, is_removed};
use rpc::pki::{files, inspect};
use tonic::Status;

use crate::service::Shared;
use crate::trust::Trust;
use crate::{Config, Error};

/// How long an answer is waited for before a start goes on: masters that start together do not answer each other yet.
const ASK_LIMIT: Duration = Duration::from_millis(300);
/// How often a running master looks who answers at its address.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How often a running master asks the members that it has not heard for so long for their epoch.
const EPOCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A machine that accepts no TCP connection within this counts as down. It is short because it delays a master's start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

async fn ask(mut client: Client, address: &str) -> Result<pb::MemberStatusResponse, Option<Status>> {
    tokio::select! {
        biased;
        answer = client.member_status(pb::MemberStatusRequest::default()) => answer.map(tonic::Response::into_inner).map_err(Some),
        () = response_timeout(address) => Err(None),
    }
}

/// Waits for [`ASK_LIMIT`], and then for the round trips that TCP, TLS and a call take. The kernel accepts a connection even if
/// its master does not serve yet, so the time of one tells a distant master from one that is starting.
async fn response_timeout(address: &str) {
    tokio::time::sleep(ASK_LIMIT).await;
    let start = tokio::time::Instant::now();
    let probe = tokio::time::timeout(PROBE_TIMEOUT, tokio::net::TcpStream::connect(address)).await;
    if probe.is_ok_and(|connected| connected.is_ok()) {
        tokio::time::sleep(3 * start.elapsed()).await;
    }
}

/// Nobody answers at our own address before we do.
///
/// # Errors
/// When a process of the same member id runs there.
pub async fn alone(peers: &PeerClients, config: &Config) -> Result<(), String> {
    if config.advertise_peer.ends_with(":0") {
        return Ok(());
    }
    let answer =
        ask(peers.client(config.member_id, &config.advertise_peer, Lane::General), &config.advertise_peer).await;
    // A connection to a process that ends just now must not be kept for later.
    peers.forget(config.member_id);
    match answer {
        Ok(_) => Err(copied(config, &config.advertise_peer)),
        Err(_) => Ok(()),
    }
}

/// What the other members say of us, before this one serves.
///
/// # Errors
/// When this data dir must not take part, with the cure.
pub async fn welcome(consensus: &Consensus, peers: &PeerClients, config: &Config) -> Result<(), String> {
    let recorded = consensus.members().into_iter().map(|known| known.member).find(|own| own.id == config.member_id);
    if let Some(former) = recorded.map(|own| own.peer_address).filter(|address| *address != config.advertise_peer)
        && ask(peers.client(config.member_id, &former, Lane::General), &former).await.is_ok()
    {
        return Err(copied(config, &former));
    }
    let others =
        consensus.members().into_iter().map(|known| known.member).filter(|member| member.id != config.member_id);
    let asked = others.map(|member| async move {
        // Another member may have that address by now; whoever it is, it knows the epoch.
        ask(peers.whoever(&member.peer_address), &member.peer_address).await
    });
    let answers = futures::future::join_all(asked).await;
    let own = consensus.status().await.map_err(|error| error.to_string())?;
    for answer in answers {
        match answer {
            Err(Some(status)) if is_removed(&status, config.member_id) => return Err(removed(config)),
            Err(Some(status)) => {
                if let Some(epoch) = epoch_of(&status).filter(|epoch| *epoch > config.epoch) {
                    remember(config, epoch);
                    return Err(overtaken(&config.data_dir, &config.cluster_id, config.epoch, epoch));
                }
            }
            // A leader of an earlier term may know of entries that a later one took back.
            Ok(said)
                if said.role == "leader" && said.term >= own.term && said.acknowledged_index > own.last_log_index =>
            {
                return Err(format!(
                    "{} had synced its log up to entry {} once, as {} knows, but the log in {} ends at {}: this is an old copy, which \
                     must not take part any more. A new member takes its place: `hactl cluster replace --data-dir {3}`",
                    config.name,
                    said.acknowledged_index,
                    said.name,
                    config.data_dir.display(),
                    own.last_log_index
                ));
            }
            Ok(_) | Err(None) => {}
        }
    }
    Ok(())
}

/// What this member shows of its epoch, and what others show it of theirs. The proof is a certificate of the peer issuer,
/// which only a master of that epoch was given: a node can hand it on, and nobody can invent one.
#[derive(Clone)]
pub struct Epochs {
    pub trust: Arc<Trust>,
    pub cluster_id: String,
    pub peers: PeerClients,
}

impl Epochs {
    /// Of our epoch.
    pub fn proof(&self) -> Vec<u8> {
        // Without it nothing is proved; the certificate itself is missed elsewhere.
        self.trust.dir().credential(files::PEER).map(|own| own.certificate_pem.into_bytes()).unwrap_or_default()
    }

    /// Somebody shows this.
    pub fn shown(&self, proof: &[u8]) {
        let Ok(pem) = std::str::from_utf8(proof) else { return };
        if pem.is_empty() {
            return;
        }
        match inspect::identity_of_pem(pem, &self.trust.bundles()) {
            Ok(Some(Identity::Peer { cluster_id, epoch, .. })) if cluster_id == self.cluster_id => {
                self.peers.heard_of_epoch(epoch);
            }
            _ => tracing::debug!("what was shown proves no epoch of this cluster"),
        }
    }
}

/// Written when this member was overtaken, so that it does not come back at the next start.
const MARK: &str = "overtaken.json";

#[derive(serde::Serialize, serde::Deserialize)]
struct Overtaken {
    epoch: u64,
}

/// A member that was told once stays away, also when nobody is there to tell it again.
///
/// # Errors
/// When it must not start.
pub fn remembered(config: &Config) -> Result<(), Error> {
    let known = known_epoch(&config.data_dir)?;
    // A recovery from this member began a later one.
    if known <= config.epoch {
        return Ok(());
    }
    Err(Error::Fenced(overtaken(&config.data_dir, &config.cluster_id, config.epoch, known)))
}

/// The epoch that overtook the master of this data dir, or 0 if it has not heard of one.
///
/// # Errors
/// When the record of it cannot be read.
pub fn known_epoch(data_dir: &Path) -> Result<u64, Error> {
    let path = data_dir.join(MARK);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(source) if source.kind() == std::io::ErrorKind::NotFound => return Ok(0),
        Err(source) => return Err(Error::File { path, source }),
    };
    let known: Overtaken = serde_json::from_slice(&bytes)
        .map_err(|cause| Error::Invalid(format!("{} is damaged: {cause}", path.display())))?;
    Ok(known.epoch)
}

fn remember(config: &Config, epoch: u64) {
    let path = config.data_dir.join(MARK);
    let written = serde_json::to_vec(&Overtaken { epoch })
        .map_err(|cause| cause.to_string())
        .and_then(|bytes| files::write_private(&path, &bytes).map_err(|cause| cause.to_string()));
    if let Err(cause) = written {
        tracing::error!("cannot write down in {} that epoch {epoch} has begun: {cause}", path.display());
    }
}

/// Waits until somebody shows that the cluster is in a higher epoch.
pub async fn overtaken_by(peers: &PeerClients, config: &Config) -> String {
    let epoch = peers.overtaken().wait_for(|epoch| *epoch > config.epoch).await.map(|epoch| *epoch);
    match epoch {
        Ok(epoch) => {
            remember(config, epoch);
            overtaken(&config.data_dir, &config.cluster_id, config.epoch, epoch)
        }
        // The sender lives as long as `peers`.
        Err(_) => std::future::pending().await,
    }
}

/// Runs until this master must not go on, and says why.
pub async fn watch(shared: Arc<Shared>) -> Error {
    tokio::select! {
        why = overtaken_by(&shared.peers, &shared.config) => Error::Fenced(why),
        why = watch_own_address(&shared) => Error::Invalid(why),
        never = check_epochs(&shared) => match never {},
    }
}

/// Returns when another process answers at this member's address.
async fn watch_own_address(shared: &Shared) -> String {
    let config = &shared.config;
    loop {
        // The recorded address is the one that counts for the others, also while this master asks for a new one.
        let own = shared.addresses.member(Some(config.member_id)).unwrap_or_else(|| config.member());
        if has_copy_at(shared, &own.peer_address).await {
            return copied(config, &own.peer_address);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Whether another process responds as this member at the peer address `address`.
pub async fn has_copy_at(shared: &Shared, address: &str) -> bool {
    let answer = ask(shared.peers.client(shared.config.member_id, address, Lane::General), address).await;
    answer.is_ok_and(|answer| answer.incarnation != shared.incarnation)
}

/// Finds a restored master at the address of a member. It has a new member id, so that Raft's own calls fail in the TLS
/// handshake and never learn its epoch; the remaining members could go on as a second cluster.
async fn check_epochs(shared: &Shared) -> std::convert::Infallible {
    let peers = &shared.peers;
    loop {
        tokio::time::sleep(EPOCH_CHECK_INTERVAL).await;
        let is_silent =
            |id| id != shared.config.member_id && peers.heard(id).is_none_or(|ago| ago > EPOCH_CHECK_INTERVAL);
        let silent =
            shared.consensus.members().into_iter().map(|known| known.member).filter(|member| is_silent(member.id));
        let checks = silent.map(|member| async move {
            // Followers do not hear each other; an open connection answers without a handshake.
            if ask(peers.client(member.id, &member.peer_address, Lane::General), &member.peer_address).await.is_err()
                && let Err(Some(status)) = ask(peers.whoever(&member.peer_address), &member.peer_address).await
            {
                peers.refused(&status);
            }
        });
        futures::future::join_all(checks).await;
    }
}

fn copied(config: &Config, address: &str) -> String {
    format!(
        "another process runs as member {} ({}) and answers at {address}: {} is a copy of its data dir. One member must never run \
         twice. Join this machine under an id of its own, with an empty data dir (`hactl cluster join`)",
        config.member_id,
        config.name,
        config.data_dir.display()
    )
}

fn removed(config: &Config) -> String {
    format!(
        "{} (member {}) was removed from cluster {} (`hactl cluster remove`, or another took its place); {} must not take part any \
         more. `hactl cluster replace --data-dir {3}` makes this machine a master again; `hactl cluster leave --force --data-dir {3}` \
         removes its keys and pods. Both keep volume data",
        config.name,
        config.member_id,
        config.cluster_id,
        config.data_dir.display()
    )
}

fn overtaken(data_dir: &Path, cluster_id: &str, epoch: u64, now: u64) -> String {
    format!(
        "cluster {cluster_id} went on in epoch {now} without this member, by `hactl cluster recover` or `snapshot restore`; {} is of \
         epoch {epoch} and must not take part any more. `hactl cluster replace --data-dir {0}` makes this machine a master \
         again, and keeps its node, pods and volumes",
        data_dir.display()
    )
}
