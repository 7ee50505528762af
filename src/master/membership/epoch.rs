//! Disaster recovery: starts a new epoch with a single master, from a snapshot file or from a surviving master's data.
//! No process may use the data directory meanwhile.
//!
//! ```text
//!   snapshot file ─▶ restore ─┐
//!                             ├─▶ new epoch: old members removed, revision bumped, history compacted ─▶ log/, state/, pki/
//!   log/, state/  ─▶ recover ─┘
//! ```
//!
//! **Invariant:** a new epoch is higher than all that this machine knows. If the clocks were right, it is higher than
//! all earlier ones, even if the same snapshot is restored twice. Nodes and masters follow the highest epoch.

use std::collections::BTreeMap;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensus::recovery;
use control::failover::fence::lease;
use futures::future::BoxFuture;
use rpc::pki::{ApiServerSubject, CertificateLifetimes, NodeSubject, PeerSubject, PkiDir, files, kubeconfig, unix_now};
use serde::{Deserialize, Serialize};
use state::{Command, Key, RaftEntryId, Revision, State, StoreTransactionOp};

use crate::config::{BootstrapFile, api_hosts, shared_ips};
use crate::membership::bootstrap::write_kubeconfig;
use crate::peers::port_probe;
use crate::pki::key_files::{self, MasterKeys};
use crate::pki::{local_certificates, trust};
use crate::snapshot::{DecryptedSnapshot, SnapshotFileHeader, content};
use crate::storage::records::{self, GapRecord, RaftMemberRecord};
use crate::{Error, sessions};

pub use consensus::RaftMember;
pub use consensus::recovery::StoppedMember;

/// An upper bound on the number of revisions that a cluster can create per second.
const MAX_REVISIONS_PER_SECOND: u64 = 100_000;
/// Name of the marker file that exists in the data directory while a recovery is in progress.
const RECOVERY_MARKER_FILE: &str = "recovery.json";

/// Returns the next epoch: the current Unix time in seconds, so that two recoveries from the same epoch differ, or
/// `epoch + 1` if the clock is behind.
fn next_epoch(epoch: u64, now: i64) -> u64 {
    (epoch + 1).max(u64::try_from(now).unwrap_or(0))
}

/// Returns the epoch for a snapshot of the epoch `saved` that is `age` seconds old. The age keeps two restores apart
/// if `saved` is in the future, because it began while a clock was ahead.
fn restored_epoch(saved: u64, age: u64, known: u64, now: i64) -> u64 {
    next_epoch(saved.max(known), now).max(saved.saturating_add(age))
}

/// Returns an increase of the revision that exceeds what a cluster can have used in the time `lost` since a state.
fn revision_bump(lost: Duration) -> Revision {
    let millis = u64::try_from(lost.as_millis()).unwrap_or(u64::MAX);
    state::EPOCH_REVISION_BUMP.saturating_add(millis.saturating_mul(MAX_REVISIONS_PER_SECOND / 1000))
}

/// Options for restoring a master from a snapshot file.
#[derive(Clone, Debug)]
pub struct SnapshotRestoreOptions {
    /// The data directory to restore into. It must not contain a database.
    pub data_dir: PathBuf,
    /// Path at which the administrator's kubeconfig is written.
    pub kubeconfig: PathBuf,
    /// Name of the restored master.
    pub name: String,
    /// Address (`host:port`) at which users and nodes reach the restored master.
    pub advertise_api: String,
    /// Address (`host:port`) at which other masters reach the restored master.
    pub advertise_peer: String,
    /// Additional DNS names and IP addresses for the API serving certificate.
    pub api_names: Vec<String>,
    /// Name of the Node on this machine, if the machine also runs pods.
    pub node: Option<String>,
    /// The uid that this machine's node has now, if it has one. It is kept, because the node's containers carry it.
    pub node_uid: Option<String>,
    /// The highest epoch that this machine knows of; 0 for an empty machine.
    pub known_epoch: u64,
    /// Cluster settings, which determine the shared IP addresses in the API serving certificate.
    pub settings: control::Settings,
    /// The settings of the restored cluster, by name. They replace those in the snapshot.
    pub cluster_settings: BTreeMap<String, String>,
    /// Validity periods of the certificates issued during the restore.
    pub lifetimes: CertificateLifetimes,
    /// Whether the original cluster lives on, so that its masters must not be told of the new epoch.
    pub is_rehearsal: bool,
    /// Whether nodes may bring back their pods and volumes if the cluster's last state is not known.
    pub asks_nodes: bool,
}

/// The result of a restore or recovery: the identity and initial state of the new epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterRecoverySummary {
    /// Unique ID of the cluster, which a restore or recovery does not change.
    pub cluster_id: String,
    /// Number of the new epoch.
    pub epoch: u64,
    /// Raft member ID of the only master of the new epoch.
    pub member_id: u64,
    /// UID of the Node on this machine, if the restore registered one.
    pub node_uid: Option<String>,
    /// Store revision at which the new epoch starts.
    pub revision: Revision,
    /// Number of objects in the store at the start of the new epoch.
    pub objects: usize,
    /// The names of the Nodes.
    pub nodes: Vec<String>,
    /// The directory that keeps the files of a damaged master, if a recovery has salvaged one.
    pub damaged_files: Option<PathBuf>,
}

/// Returns whether `state`, of `epoch`, has seen everything that the snapshot with this header has. It has not if it
/// is older, or if a restore or a recovery has skipped the time at which the snapshot was saved.
pub fn is_later_than(state: &State, epoch: u64, saved: &SnapshotFileHeader) -> bool {
    let is_skipped = records::gap(state).is_some_and(|gap| gap.contains(saved.epoch, saved.revision));
    (epoch, state.revision()) >= (saved.epoch, saved.revision) && !is_skipped
}

/// Writes a snapshot file of `state`, as its cluster would. Does nothing if that has no recovery key. Blocks.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save_offline(file: &Path, cluster_id: &str, epoch: u64, state: &State, keys: &MasterKeys) -> Result<(), Error> {
    let Some(snapshot_keys) = records::snapshot_keys(state) else { return Ok(()) };
    let header = content::header(state, cluster_id, epoch, unix_now(), &snapshot_keys.recipient);
    let manifest =
        content::manifest(&header, &snapshot_keys.authentication_key, &keys.issuers()?, keys.data_keys.to_json()?);

    let write = || {
        let replacement = base::fs::Replacement::create(file, 0o600)?;
        content::write(state, &header, manifest, BufWriter::new(replacement.file()))?.flush()?;
        replacement.commit()
    };
    write().map_err(|source| Error::File { path: file.to_owned(), source })
}

/// Restores a snapshot into a data directory without a database, as the only master of a new epoch. If its state has
/// been merged with the cluster's last one, `kept_keys` are the keys of that. Blocks.
///
/// # Errors
/// Fails if the snapshot is inconsistent, or if the data directory cannot be written.
pub fn restore(
    options: &SnapshotRestoreOptions,
    opened: DecryptedSnapshot,
    kept_keys: Option<MasterKeys>,
) -> Result<ClusterRecoverySummary, Error> {
    let DecryptedSnapshot { header, manifest, mut state, .. } = opened;
    let now = jiff::Timestamp::now();
    let seconds = now.as_second();
    let age = u64::try_from(seconds.saturating_sub(header.created)).unwrap_or(0);
    let epoch = restored_epoch(header.epoch, age, options.known_epoch, seconds);

    let mut commands = vec![records::remove_members(&state, None, !options.is_rehearsal, now)];
    let saved_keys = MasterKeys::from_manifest(&manifest)?;
    let keys = if let Some(mut keys) = kept_keys {
        keys.data_keys.merge(&saved_keys.data_keys);
        keys
    } else {
        let gap = GapRecord {
            epoch: header.epoch,
            revision: header.revision,
            until_epoch: epoch,
            asks_nodes: options.asks_nodes,
        };
        commands.push(records::record_gap(&gap, now));
        saved_keys
    };

    let record = RaftMemberRecord {
        name: options.name.clone(),
        peer_address: options.advertise_peer.clone(),
        api_address: options.advertise_api.clone(),
        ..RaftMemberRecord::default()
    };
    commands.extend(assume_leases_extended(&state, now)?);
    let (member_id, registered) = records::registration(&state, &record, now);
    commands.push(registered);
    let node_uid = match &options.node {
        None => None,
        Some(name) => Some(register_local_node(&state, name, options.node_uid.as_deref(), now, &mut commands)?),
    };
    if crate::settings::read(&state).is_some_and(|saved| *saved.texts() != options.cluster_settings) {
        commands.push(crate::settings::seed::command(&state, &options.cluster_settings, now)?);
    }
    crate::settings::cache::save(&options.data_dir, &options.cluster_settings)?;

    let dir = PkiDir::new(&options.data_dir);
    key_files::write(&dir, &keys.cas, &keys.data_keys)?;
    let (issuers, serving_issuers) = trust::read_cas(&dir)?;
    let peer = PeerSubject { cluster_id: header.cluster_id.clone(), epoch, member: member_id };
    dir.write_credential(files::PEER, &local_certificates::issue_peer(&issuers, &peer, &options.lifetimes, seconds)?)?;
    let api = ApiServerSubject {
        member: member_id,
        hosts: api_hosts(&options.advertise_api, &options.api_names),
        shared_ips: shared_ips(&options.settings),
    };
    dir.write_credential(
        files::API,
        &local_certificates::issue_api(&serving_issuers, &api, &options.lifetimes, seconds)?,
    )?;
    if let (Some(name), Some(uid)) = (&options.node, &node_uid) {
        let name = NodeSubject { cluster_id: header.cluster_id.clone(), name: name.clone(), uid: uid.clone() };
        dir.write_credential(
            files::NODE,
            &local_certificates::issue_node(&issuers, &name, &options.lifetimes, seconds)?,
        )?;
    }

    // A second restore of the same file must not reuse the revisions of the first.
    let ahead = revision_bump(Duration::from_secs(age));
    let at = RaftEntryId { term: state.applied().term + 1, index: state.applied().index + 1 };
    state.discard_history(0);
    let member = RaftMember {
        id: member_id,
        name: record.name,
        peer_address: record.peer_address,
        api_address: record.api_address,
    };
    let state = recovery::start_new_epoch(
        &options.data_dir,
        &header.cluster_id,
        member,
        state,
        recovery::EpochStart { at, revision_bump: ahead },
        &commands,
    )?;
    let file = BootstrapFile { cluster_id: header.cluster_id.clone(), member_id, members: Vec::new(), started: true };
    file.save(&options.data_dir)?;
    super::fence::remove_damaged_marker(&options.data_dir)?;
    let server = kubeconfig::KubeconfigServer {
        context: "hactl".to_owned(),
        url: format!("https://{}", options.advertise_api),
        tls_name: None,
    };
    write_kubeconfig(&options.data_dir, &options.kubeconfig, &[server], &options.lifetimes)?;
    Ok(ClusterRecoverySummary {
        cluster_id: header.cluster_id,
        epoch,
        member_id,
        node_uid,
        revision: state.revision(),
        objects: state.len(),
        nodes: node_names(&state),
        damaged_files: None,
    })
}

fn node_names(state: &State) -> Vec<String> {
    state.list(state::resource::NODES, None).map(|(key, _)| key.name.clone()).collect()
}

/// Returns the API addresses of the masters that belong to the cluster in `state`, or that it awaits.
pub fn master_addresses(state: &State) -> Vec<String> {
    let members = records::members(state).into_iter().filter(|(_, member)| !member.removed);
    members.chain(super::former::awaited(state)).map(|(_, member)| member.api_address).collect()
}

/// Returns the UID for this machine's Node and appends the commands that register it. An existing UID is kept, so that
/// the kubelet still owns its containers.
fn register_local_node(
    state: &State,
    name: &str,
    current_uid: Option<&str>,
    now: jiff::Timestamp,
    commands: &mut Vec<Command>,
) -> Result<String, Error> {
    if let Some(node) = state.get(&Key::node(name)) {
        if current_uid.is_none_or(|uid| uid == node.header.uid) {
            return Ok(node.header.uid.clone());
        }
        // The machine has left and joined again since the snapshot was saved.
        let ops = vec![StoreTransactionOp::delete(Key::node(name))];
        commands.push(Command { ops, time_ms: now.as_millisecond(), ..Command::default() });
    }
    let uid = current_uid.map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned);
    let command = sessions::new_node(name, &uid, sessions::NodeOrigin::Master, now);
    commands.push(command.map_err(|rejected| Error::Invalid(rejected.1))?);
    Ok(uid)
}

/// Reads what is readable of the state and membership in the data directory of a stopped master. Blocks.
///
/// # Errors
/// Fails if the directory belongs to another member, or nothing is readable.
pub fn read_offline_state(data_dir: &Path, cluster_id: &str, member_id: u64) -> Result<StoppedMember, Error> {
    Ok(recovery::read_offline_state(data_dir, cluster_id, member_id)?)
}

#[derive(Serialize, Deserialize)]
struct ClusterRecoveryMarker {
    epoch: u64,
    /// The API addresses of the masters before the recovery, which removes them from the database.
    #[serde(default)]
    masters: Vec<String>,
}

/// Returns the masters' API addresses from before an interrupted recovery, or an empty list if there is no readable
/// marker. Blocks.
pub fn masters_before_recovery(data_dir: &Path) -> Vec<String> {
    let marker = std::fs::read(data_dir.join(RECOVERY_MARKER_FILE))
        .ok()
        .and_then(|bytes| serde_json::from_slice::<ClusterRecoveryMarker>(&bytes).ok());
    marker.map(|marker| marker.masters).unwrap_or_default()
}

/// Returns whether a recovery of this data directory was interrupted. No master may start on it until the recovery is
/// complete.
pub fn is_recovery_interrupted(data_dir: &Path) -> bool {
    data_dir.join(RECOVERY_MARKER_FILE).exists()
}

/// Makes a surviving master the only member of a new epoch, keeping every readable entry of its log. Blocks.
///
/// The call can be repeated until `complete_recovery`, which the caller invokes after it has also recorded the new
/// epoch.
///
/// # Errors
/// Fails on a disk error; calling it again resumes the recovery.
pub fn recover(
    data_dir: &Path,
    epoch: u64,
    member: RaftMember,
    offline: StoppedMember,
    cluster_id: &str,
    lifetimes: &CertificateLifetimes,
) -> Result<ClusterRecoverySummary, Error> {
    let now = jiff::Timestamp::now();
    let last_epoch = epoch;
    let epoch = next_epoch(epoch.max(super::fence::known_epoch(data_dir)?), now.as_second());
    let mut masters = masters_before_recovery(data_dir);
    if masters.is_empty() {
        masters.extend(offline.members.iter().map(|member| member.api_address.clone()));
    }
    let marker = serde_json::to_vec(&ClusterRecoveryMarker { epoch, masters })
        .map_err(|cause| Error::Invalid(cause.to_string()))?;
    let path = data_dir.join(RECOVERY_MARKER_FILE);
    base::fs::replace_private(&path, marker).map_err(|source| Error::File { path, source })?;

    let dir = PkiDir::new(data_dir);
    let peer = PeerSubject { cluster_id: cluster_id.to_owned(), epoch, member: member.id };
    dir.write_credential(
        files::PEER,
        &local_certificates::issue_peer(&dir.authorities()?, &peer, lifetimes, now.as_second())?,
    )?;

    // The lost end of the log has used revisions since the last change, and so may an epoch that began without it.
    let lost_ms =
        if offline.changed_at_ms > 0 { now.as_millisecond().saturating_sub(offline.changed_at_ms) } else { 0 };
    let revision_bump = revision_bump(Duration::from_millis(u64::try_from(lost_ms).unwrap_or(0)));
    let beginning = recovery::EpochStart { at: offline.next_position(), revision_bump };
    let gap = GapRecord { epoch: last_epoch, revision: offline.state.revision(), until_epoch: epoch, asks_nodes: true };
    let mut commands =
        vec![records::remove_members(&offline.state, Some(member.id), true, now), records::record_gap(&gap, now)];
    // What is readable may end before this master joined, and its ID must not be given to another.
    if records::member(&offline.state, member.id).is_none() {
        let record = RaftMemberRecord {
            name: member.name.clone(),
            peer_address: member.peer_address.clone(),
            api_address: member.api_address.clone(),
            ..RaftMemberRecord::default()
        };
        commands.push(records::register_id(member.id, &record, now));
    }
    commands.extend(assume_leases_extended(&offline.state, now)?);

    let member_id = member.id;
    recovery::keep_damaged_files(data_dir, &offline)?;
    let state = recovery::start_new_epoch(data_dir, cluster_id, member, offline.state, beginning, &commands)?;
    let archive = unused_archive(data_dir, epoch);
    let is_archived = recovery::archive_damaged_files(data_dir, &archive)?;
    let file = BootstrapFile { cluster_id: cluster_id.to_owned(), member_id, members: Vec::new(), started: true };
    file.save(data_dir)?;
    super::fence::remove_damaged_marker(data_dir)?;
    Ok(ClusterRecoverySummary {
        cluster_id: cluster_id.to_owned(),
        epoch,
        member_id,
        node_uid: None,
        revision: state.revision(),
        objects: state.len(),
        nodes: node_names(&state),
        damaged_files: is_archived.then_some(archive),
    })
}

/// Returns the directory for the damaged files from which `epoch` began. An interrupted attempt may have used its name.
fn unused_archive(data_dir: &Path, epoch: u64) -> PathBuf {
    let mut name = format!("damaged-{epoch}");
    while data_dir.join(&name).exists() {
        name.push_str("-again");
    }
    data_dir.join(name)
}

/// Completes a recovery by removing its marker file.
///
/// # Errors
/// Fails if the marker cannot be removed or the directory cannot be synced.
pub fn complete_recovery(data_dir: &Path) -> Result<(), Error> {
    let path = data_dir.join(RECOVERY_MARKER_FILE);
    std::fs::remove_file(&path).and_then(|()| base::fs::sync(data_dir)).map_err(|source| Error::File { path, source })
}

/// The result of probing another member before a recovery.
pub struct PeerProbe {
    /// The member that was probed.
    pub member: RaftMember,
    /// Whether the probed member is a Raft voter.
    pub voter: bool,
    /// Whether the probed member is running. A member that rejects the probe counts as running.
    pub alive: bool,
    /// The reason why the probe failed or was rejected; empty on success.
    pub message: String,
    /// What the probed member holds, if it has said so.
    pub copy: Option<rpc::pb::StoredCopy>,
}

/// Probes whether the other members are running. Uses a newly issued peer certificate, because the one on disk may have
/// expired.
///
/// # Errors
/// Fails if the data directory does not hold a master's CA keys.
pub fn probe_other_members<'a>(
    data_dir: &'a Path,
    me: &'a PeerSubject,
    offline: &'a StoppedMember,
    lifetimes: &'a CertificateLifetimes,
) -> BoxFuture<'a, Result<Vec<PeerProbe>, Error>> {
    Box::pin(async move {
        key_files::check(data_dir)?;
        let issuers = PkiDir::new(data_dir).authorities()?;
        let credential = local_certificates::issue_peer(&issuers, me, lifetimes, unix_now())?;
        let certificate = rpc::tls::ReloadableCertificate::new(&credential, files::PEER)?;
        let tls = rpc::tls::peer_client(&certificate, &issuers.bundles())?;
        let peers = rpc::peer::PeerPool::new(std::sync::Arc::new(rpc::transport::TcpTransport), tls, me.clone());
        let client_issuer = &issuers.bundles().client;
        let others = offline.members.iter().filter(|member| member.id != me.member).map(|member| {
            let peers = peers.clone();
            async move {
                let mut client = peers.client(member.id, &member.peer_address, rpc::peer::TrafficClass::General);
                let requested = client.member_status(rpc::pb::MemberStatusRequest::default());
                let response = tokio::time::timeout(PROBE_TIMEOUT, requested).await;
                let copy = if let Ok(Ok(status)) = &response { status.get_ref().copy.clone() } else { None };
                let (alive, message) = match response {
                    Ok(Ok(_)) => (true, String::new()),
                    Ok(Err(status)) if rpc::channel::NeverConnectedError::is_cause_of(&status) => {
                        (false, "cannot be reached".into())
                    }
                    Ok(Err(status)) if status.code() == tonic::Code::Unavailable => {
                        (false, status.message().to_owned())
                    }
                    Ok(Err(status)) => (true, status.message().to_owned()),
                    Err(_) => (false, format!("does not answer within {} s", PROBE_TIMEOUT.as_secs())),
                };
                let (alive, message) = if !alive && port_probe::serves_api(client_issuer, &member.api_address).await {
                    (true, port_probe::peer_port_closed(&member.peer_address))
                } else {
                    (alive, message)
                };
                PeerProbe { voter: offline.voters.contains(&member.id), member: member.clone(), alive, message, copy }
            }
        });
        Ok(futures::future::join_all(others).await)
    })
}

const PROBE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Returns the commands that record a restart on every Node with a fenced pod; see [`lease::assume_extended`].
fn assume_leases_extended(state: &State, now: jiff::Timestamp) -> Result<Vec<Command>, Error> {
    let failed =
        |cause: &dyn std::fmt::Display| Error::Invalid(format!("failed to extend the fencing leases: {cause}"));
    let services = control::Services::default().without_dynamic_admission();
    let cx = services.context(state, now, 0, Default::default());
    let intents = lease::assume_extended(state, &cx).map_err(|cause| failed(&cause))?;
    let admit = |intent| {
        let command = control::admission::admit_now(intent, state, &cx, &services).map_err(|cause| failed(&cause))?;
        Ok(Command { time_ms: cx.now_ms(), system: true, ..command })
    };
    intents.into_iter().map(admit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_epoch_is_always_higher() {
        assert_eq!(next_epoch(1, 1_700_000_000), 1_700_000_000);
        assert_eq!(next_epoch(1_700_000_000, 1_700_000_000), 1_700_000_001, "within a second");
        assert_eq!(next_epoch(1_700_000_000, -5), 1_700_000_001, "the clock is behind");
    }

    #[test]
    fn a_state_knows_the_snapshots_of_its_own_past() {
        let mut state = State::default();
        let gap = GapRecord { epoch: 1, revision: 50, until_epoch: 7, asks_nodes: true };
        state.apply(RaftEntryId::default(), &records::record_gap(&gap, jiff::Timestamp::UNIX_EPOCH));
        state.discard_history(99);
        for (epoch, revision, expected) in
            [(1, 50, true), (1, 51, false), (3, 1, false), (7, 100, true), (7, 101, false), (8, 1, false)]
        {
            let saved = SnapshotFileHeader { epoch, revision, ..Default::default() };
            assert_eq!(is_later_than(&state, 7, &saved), expected, "{epoch} {revision}");
        }
    }

    #[test]
    fn restores_stay_ordered_after_an_epoch_from_the_future() {
        assert_eq!(restored_epoch(500, 100, 0, 1000), 1000, "the clocks were right");
        assert_eq!(restored_epoch(500, 100, 9000, 1000), 9001, "a node has shown the later epoch");
        assert!(restored_epoch(9000, 100, 0, 1000) < restored_epoch(9000, 160, 0, 1060), "the same file twice");
    }
}
