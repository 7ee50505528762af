//! Internal records that masters store in the replicated state under the group `hactl.io`, which the API does not
//! expose: join tokens, the registry of member IDs, and the active keys and CAs. Token signing keys are stored in the
//! same group.
//!
//! A body has the form `{"metadata":{"name":…,"resourceVersion":…},"spec":…}` and is written only by this module.
//!
//! **Invariant:** a member ID is registered once and its record is never deleted, so IDs are never reused.

use control::object::master_memory::MEMBERS;
use replica::Replica;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use state::{
    Command, CommandOutcome, Key, Precondition, PutObjectOp, Record, RecordHeader, Resource, State, StoreTransactionOp,
};

use crate::snapshot::key::AuthenticationKey;

/// The API group of the masters' internal records.
pub const GROUP: &str = "hactl.io";
const TOKENS: Resource<'static> = Resource::new(GROUP, "jointokens");
const RECOVERY: Resource<'static> = Resource::new(GROUP, "recovery");
/// The header field that marks the record of a removed member.
const REMOVED_FIELD: &str = "removed";

/// A join token as stored in the replicated state, with a hash in place of its secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    /// The public ID of the join token, which is also the name of its record.
    #[serde(default)]
    pub id: String,
    /// Hash of the join token's secret, from `rpc::token::hash`.
    pub hash: String,
    /// Whether a machine may join as a master with this token.
    pub master: bool,
    /// Whether a machine may join as a node with this token.
    pub node: bool,
    /// Expiry time of the join token, in Unix seconds.
    pub expires: i64,
    /// Free-form description shown when join tokens are listed.
    pub description: String,
    /// Hash of the CA certificates that the join token pins. Empty in records that do not store it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pin: String,
    /// The only machine names that may join with this token. Set by the cloud controller; empty means any name.
    #[serde(default, skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub names: std::collections::BTreeSet<String>,
    /// Whether the join token is valid only together with a proof of the machine's cloud instance identity.
    #[serde(default)]
    pub instance_identity: bool,
    /// Maximum number of nodes that may join with this token; 0 means no limit.
    #[serde(default)]
    pub nodes_max: u32,
    /// The UIDs of the nodes that have joined with this token. Recorded only if `nodes_max` is set.
    #[serde(default, skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub node_uids: std::collections::BTreeSet<String>,
    /// Maximum number of masters that this token may add; 0 means no limit.
    #[serde(default)]
    pub masters_max: u32,
    /// The IDs of the members that this token has added. Recorded only if `masters_max` is set.
    #[serde(default, skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub member_ids: std::collections::BTreeSet<u64>,
    /// The only name under which a node may join, even if a master has it. Empty means any name that no master has.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node_name: String,
}

/// The registry entry of a Raft member ID that was allocated, including the IDs of removed members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMemberRecord {
    /// The master's name.
    pub name: String,
    /// Address (`host:port`) of the master's peer port.
    pub peer_address: String,
    /// Address (`host:port`) of the master's API port.
    pub api_address: String,
    /// Whether the member was removed, which revokes its peer certificate.
    pub removed: bool,
    /// Fingerprint of the nonce in the member's join request, so that a retried join gets the same member ID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub joiner: String,
    /// The memory that the master may use, in bytes; 0 until it has stored it. See [`control::object::master_memory`].
    #[serde(default)]
    pub memory_bytes: u64,
    /// Set if a restore or a recovery has removed the member, which may not know that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<Former>,
}

/// What the cluster expects of a master of an earlier epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Former {
    /// It should rejoin.
    Awaited,
    /// An operator has declared its machine lost.
    GivenUp,
}

/// What the cluster knows of its recovery key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotKeys {
    /// The public key to which snapshot files are encrypted.
    pub recipient: String,
    /// The key that authenticates them. It is not encrypted at rest.
    pub authentication_key: AuthenticationKey,
}

/// The status of the leader's automatic snapshots, stored in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutomaticSnapshotRecord {
    /// Time of the last attempt to save an automatic snapshot, in Unix seconds.
    pub tried: i64,
    /// Time at which an automatic snapshot was last saved, in Unix seconds.
    pub saved: i64,
    /// File name of the last saved automatic snapshot.
    pub name: String,
    /// The directory or S3 URL that holds that file.
    pub destination: String,
    /// Name of the master that saved that file.
    pub master: String,
    /// The URL of the S3 server that holds that file. Empty for Amazon S3 and for a directory.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub endpoint: String,
    /// A fingerprint of the cluster's keys when that file was saved. A change of keys makes the next one due.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub keys: String,
    /// A fingerprint of what users had configured then.
    #[serde(default)]
    pub configuration: u64,
    /// The times of the last automatic snapshots, in Unix seconds and ascending.
    #[serde(default)]
    pub recent: Vec<i64>,
}

/// The gRPC error returned when an internal record cannot be read or written.
type Status = tonic::Status;

/// Returns the storage key of the join token with the given ID.
pub fn token_key(id: &str) -> Key {
    TOKENS.key("", id)
}

/// Returns the storage key of the member record with the given ID.
pub fn member_key(id: u64) -> Key {
    // Zero-padded, so that keys sort by ID.
    MEMBERS.key("", format!("{id:020}"))
}

/// Returns a watch filter that matches the record of one member.
pub fn member_filter(id: u64) -> replica::watch::WatchFilter {
    let key = member_key(id);
    replica::watch::WatchFilter::resource(Resource::of(&key)).named(key.name)
}

/// Returns all stored join tokens, including expired ones.
pub fn tokens(state: &State) -> Vec<JoinTokenRecord> {
    state
        .list(TOKENS, None)
        .filter_map(|(key, record)| Some(JoinTokenRecord { id: key.name.clone(), ..spec(record)? }))
        .collect()
}

/// Returns the stored join token with the given ID.
pub fn token(state: &State, id: &str) -> Option<JoinTokenRecord> {
    Some(JoinTokenRecord { id: id.to_owned(), ..spec(state.get(&token_key(id))?)? })
}

/// Returns every member ID that was ever allocated, with its record.
pub fn members(state: &State) -> Vec<(u64, RaftMemberRecord)> {
    state.list(MEMBERS, None).filter_map(|(key, record)| Some((key.name.parse().ok()?, spec(record)?))).collect()
}

/// Returns whether the first master has yet to register itself, which it does after registering its machine's Node.
pub fn is_cluster_being_created(state: &State) -> bool {
    last_member_id(state) == 0
}

/// Returns the record of the member with the given ID, even if the member was removed.
pub fn member(state: &State, id: u64) -> Option<RaftMemberRecord> {
    spec(state.get(&member_key(id))?)
}

/// Returns whether a member was removed. It reads only the record's header, because it runs on every peer call.
pub fn is_removed(state: &State, id: u64) -> bool {
    state.get(&member_key(id)).is_some_and(|record| record.header.fields.contains_key(REMOVED_FIELD))
}

/// Stores a new join token.
///
/// # Errors
/// Fails if the leader cannot be reached or the token ID exists.
pub async fn put_token(replica: &Replica, token: &JoinTokenRecord, now: jiff::Timestamp) -> Result<(), Status> {
    let key = token_key(&token.id);
    let command = command(vec![Precondition::absent(key.clone())], put(key, token, false, now), now);
    check_applied(propose(replica, command).await?)
}

/// Deletes the join tokens with the given IDs.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub async fn delete_tokens(replica: &Replica, ids: &[String], now: jiff::Timestamp) -> Result<(), Status> {
    let ops = ids.iter().map(|id| StoreTransactionOp::delete(token_key(id))).collect();
    check_applied(propose(replica, Command { ops, time_ms: now.as_millisecond(), ..Command::default() }).await?)
}

/// Applies `change` to the record of a member, and stores the result if it differs. Does nothing if the member has no
/// record or was removed.
///
/// # Errors
/// Fails if the leader cannot be reached or the record changed concurrently.
pub async fn update_member(
    replica: &Replica,
    id: u64,
    change: impl FnOnce(&mut RaftMemberRecord),
    now: jiff::Timestamp,
) -> Result<(), Status> {
    let key = member_key(id);
    let Some(stored) = replica.local_state().get(&key).cloned() else { return Ok(()) };
    let Some(current) = spec::<RaftMemberRecord>(&stored) else { return Ok(()) };
    let revision = stored.revision;
    let mut updated = current.clone();
    change(&mut updated);
    if current.removed || updated == current {
        return Ok(());
    }
    let preconditions = vec![Precondition::revision(key.clone(), revision)];
    check_applied(propose(replica, command(preconditions, put(key, &updated, false, now), now)).await?)
}

/// Returns the highest member ID that was ever allocated, or 0 if there is none.
fn last_member_id(state: &State) -> u64 {
    state.list(MEMBERS, None).last().and_then(|(key, _)| key.name.parse().ok()).unwrap_or(0)
}

/// Marks a member as removed, which revokes its peer certificate.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub async fn remove_member(replica: &Replica, id: u64, now: jiff::Timestamp) -> Result<(), Status> {
    let mut state = replica.local_state();
    if member(&state, id).is_none() {
        state = replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
    }

    let Some(mut current) = member(&state, id) else { return Ok(()) };
    current.removed = true;
    let key = member_key(id);
    let command = command(vec![Precondition::exists(key.clone())], put(key, &current, true, now), now);
    check_applied(propose(replica, command).await?)
}

/// Returns a member's ID and the command that registers it. The ID is the next free one, unless an earlier attempt of
/// the same join has one that was not removed.
pub fn registration(state: &State, member: &RaftMemberRecord, now: jiff::Timestamp) -> (u64, Command) {
    let is_same =
        |known: &RaftMemberRecord| !known.removed && !known.joiner.is_empty() && known.joiner == member.joiner;
    if let Some((id, _)) = members(state).into_iter().find(|(_, known)| is_same(known))
        && let Some(stored) = state.get(&member_key(id))
    {
        // The revision keeps this write from undoing a concurrent removal.
        let preconditions = vec![Precondition::revision(member_key(id), stored.revision)];
        return (id, command(preconditions, put(member_key(id), member, false, now), now));
    }

    let id = last_member_id(state) + 1;
    (id, register_id(id, member, now))
}

/// Returns the command that registers a member under `id`. It is rejected if that ID was ever allocated.
pub fn register_id(id: u64, member: &RaftMemberRecord, now: jiff::Timestamp) -> Command {
    let key = member_key(id);
    command(vec![Precondition::absent(key.clone())], put(key, member, member.removed, now), now)
}

/// Returns a command that marks all members except `keep` as removed. Used offline, during a restore or recovery.
/// Unless they `are_awaited`, the new epoch has nothing to do with any former master.
pub fn remove_members(state: &State, keep: Option<u64>, are_awaited: bool, now: jiff::Timestamp) -> Command {
    let others = members(state).into_iter().filter(|(id, _)| Some(*id) != keep);
    let ops = others.map(|(id, record)| {
        let former = if record.removed { record.former } else { Some(Former::Awaited) };
        let removed = RaftMemberRecord { removed: true, former: former.filter(|_| are_awaited), ..record };
        StoreTransactionOp::put(put(member_key(id), &removed, true, now))
    });
    Command { ops: ops.collect(), time_ms: now.as_millisecond(), ..Command::default() }
}

/// Records that the former master `id` is no longer awaited.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub async fn give_up_former(replica: &Replica, id: u64, now: jiff::Timestamp) -> Result<(), Status> {
    let Some(record) = member(&replica.local_state(), id) else { return Ok(()) };
    let given_up = RaftMemberRecord { former: Some(Former::GivenUp), ..record };
    check_applied(propose(replica, command(Vec::new(), put(member_key(id), &given_up, true, now), now)).await?)
}

/// The changes that a restore or a recovery has lost without a trace: those after a revision of an epoch, until the
/// epoch `until_epoch` began.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GapRecord {
    /// The epoch of the last state before the gap.
    pub epoch: u64,
    /// The revision of that state.
    pub revision: state::Revision,
    /// The epoch that continued from that state.
    pub until_epoch: u64,
    /// Whether the nodes may bring back what they know of these changes.
    #[serde(default)]
    pub asks_nodes: bool,
}

impl GapRecord {
    /// Returns whether this revision of this epoch is among the lost changes.
    pub fn contains(&self, epoch: u64, revision: state::Revision) -> bool {
        (epoch, revision) > (self.epoch, self.revision) && epoch < self.until_epoch
    }
}

/// Returns the last gap in the cluster's history, if it has one.
pub fn gap(state: &State) -> Option<GapRecord> {
    spec(state.get(&RECOVERY.key("", "gap"))?)
}

/// Returns the command that records a gap.
pub fn record_gap(gap: &GapRecord, now: jiff::Timestamp) -> Command {
    command(Vec::new(), put(RECOVERY.key("", "gap"), gap, false, now), now)
}

fn recovery_key() -> Key {
    RECOVERY.key("", "key")
}

/// Returns a watch filter that matches changes of the recovery key.
pub fn recovery_key_filter() -> replica::watch::WatchFilter {
    replica::watch::WatchFilter::object(&recovery_key())
}

/// Returns the watch filter for the record that names the active encryption key.
pub fn active_key_filter() -> replica::watch::WatchFilter {
    replica::watch::WatchFilter::object(&active_key_key())
}

/// Returns the keys that protect snapshot files, or `None` if the cluster has no recovery key.
pub fn snapshot_keys(state: &State) -> Option<SnapshotKeys> {
    spec(state.get(&recovery_key())?)
}

/// Returns the ID of the active Secret encryption key, or `None` before the first rotation.
pub fn active_key(state: &State) -> Option<String> {
    spec::<ActiveKeyRecord>(state.get(&active_key_key())?).map(|active| active.id)
}

/// Returns the time at which the current encryption key became active, in Unix milliseconds.
pub fn active_key_since(state: &State) -> Option<i64> {
    state.get(&active_key_key()).map(|record| record.header.creation_ms)
}

#[derive(Serialize, Deserialize)]
struct ActiveCaRecord {
    trust: String,
    signs_with: String,
}

fn active_ca_key() -> Key {
    Key::new(GROUP, "issuers", "", "active")
}

/// Returns the hashes of the trusted CAs and of the signing CAs, or `None` before the first CA rotation.
pub fn active_cas(state: &State) -> Option<(String, String)> {
    spec::<ActiveCaRecord>(state.get(&active_ca_key())?).map(|active| (active.trust, active.signs_with))
}

/// Records the hashes of the trusted CAs and of the signing CAs.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub async fn set_active_cas(
    replica: &Replica,
    trust: &str,
    signs_with: &str,
    now: jiff::Timestamp,
) -> Result<(), Status> {
    let active = ActiveCaRecord { trust: trust.to_owned(), signs_with: signs_with.to_owned() };
    let put = put(active_ca_key(), &active, false, now);
    check_applied(propose(replica, command(Vec::new(), put, now)).await?)
}

#[derive(Serialize, Deserialize)]
struct ActiveKeyRecord {
    id: String,
}

fn active_key_key() -> Key {
    Key::new(GROUP, "datakeys", "", "active")
}

/// Stores the keys that protect snapshot files.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub async fn put_snapshot_keys(replica: &Replica, keys: &SnapshotKeys, now: jiff::Timestamp) -> Result<(), Status> {
    let command = command(Vec::new(), put(recovery_key(), keys, false, now), now);
    check_applied(propose(replica, command).await?)
}

fn automatic_key() -> Key {
    RECOVERY.key("", "automatic")
}

/// Returns the status of automatic snapshots, or `None` before the first attempt.
pub fn automatic_snapshot(state: &State) -> Option<AutomaticSnapshotRecord> {
    spec(state.get(&automatic_key())?)
}

/// Records the status of automatic snapshots as the leader of `term`. Returns `false` if that term has ended.
///
/// # Errors
/// Fails if a quorum cannot be reached.
pub async fn record_automatic_snapshot(
    replica: &Replica,
    term: replica::Term,
    snapshot: &AutomaticSnapshotRecord,
    now: jiff::Timestamp,
) -> Result<bool, Status> {
    let command = command(Vec::new(), put(automatic_key(), snapshot, false, now), now);
    match replica.propose_as_leader(term, command).await {
        Ok(outcome) => check_applied(outcome).map(|()| true),
        Err(replica::Error::Deposed(_)) => Ok(false),
        Err(error) => Err(Status::unavailable(error.to_string())),
    }
}

/// Makes the encryption key with the given ID the active one.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub async fn set_active_key(replica: &Replica, id: &str, now: jiff::Timestamp) -> Result<(), Status> {
    let put = put(active_key_key(), &ActiveKeyRecord { id: id.to_owned() }, false, now);
    check_applied(propose(replica, command(Vec::new(), put, now)).await?)
}

/// Proposes a command and converts errors to gRPC statuses.
///
/// # Errors
/// `UNAVAILABLE` without a leader, `DEADLINE_EXCEEDED` if the outcome is unknown, and `INVALID_ARGUMENT` if the command
/// is too large.
pub async fn propose(replica: &Replica, command: Command) -> Result<CommandOutcome, Status> {
    replica.propose(command).await.map_err(|error| match error {
        replica::Error::TooLarge(_) => Status::invalid_argument(error.to_string()),
        replica::Error::Unknown(_) => Status::deadline_exceeded(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    })
}

/// Checks that a command was applied.
///
/// # Errors
/// `ABORTED` if the state machine rejected it.
pub fn check_applied(outcome: CommandOutcome) -> Result<(), Status> {
    match outcome.rejection {
        None => Ok(()),
        Some(refusal) => Err(Status::aborted(format!("conflict with a concurrent change: {refusal:?}"))),
    }
}

/// Builds a system command that writes one internal record under the given preconditions.
pub fn command(preconditions: Vec<Precondition>, put: PutObjectOp, now: jiff::Timestamp) -> Command {
    let time_ms = now.as_millisecond();
    Command { preconditions, ops: vec![StoreTransactionOp::put(put)], time_ms, system: true, ..Command::default() }
}

/// Builds the write of an internal record. `removed` sets the header field that [`is_removed`] reads.
pub fn put(key: Key, spec: &impl Serialize, removed: bool, now: jiff::Timestamp) -> PutObjectOp {
    let name = serde_json::Value::from(key.name.as_str());
    let head = format!(r#"{{"metadata":{{"name":{name},"resourceVersion":"#);
    // These specs are plain structs of strings, numbers and booleans: they always serialize.
    let spec = serde_json::to_string(spec).unwrap_or_else(|_| "null".into());
    let mut header =
        RecordHeader { uid: format!("{key}"), creation_ms: now.as_millisecond(), ..RecordHeader::default() };
    if removed {
        header.fields.insert(REMOVED_FIELD, "true");
    }
    let split = u32::try_from(head.len()).unwrap_or(u32::MAX);
    PutObjectOp { key, header, body: format!(r#"{head}}},"spec":{spec}}}"#).into(), split, ..PutObjectOp::default() }
}

/// Parses the `spec` of an internal record. Returns `None` if it does not match `T`.
pub fn spec<T: DeserializeOwned>(record: &Record) -> Option<T> {
    #[derive(Deserialize)]
    struct RecordBody<T> {
        spec: T,
    }
    serde_json::from_slice::<RecordBody<T>>(&record.json()).ok().map(|body| body.spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_master_that_lags_revokes_a_new_member() {
        let (replica, controls) = replica::memory::start_controlled(State::default());
        let stale = replica.local_state();
        let member = RaftMemberRecord {
            name: "m".into(),
            peer_address: String::new(),
            api_address: String::new(),
            removed: false,
            joiner: String::new(),
            memory_bytes: 0,
            former: None,
        };
        let (id, command) = registration(&stale, &member, jiff::Timestamp::UNIX_EPOCH);
        replica.propose(command).await.expect("registered");

        controls.lag(stale);
        remove_member(&replica, id, jiff::Timestamp::UNIX_EPOCH).await.expect("removed");
        assert!(is_removed(&replica.read().await.expect("a leader"), id));
    }

    #[test]
    fn the_stored_form_of_the_snapshot_keys_never_changes() {
        let stored = serde_json::json!({"recipient": "age1x", "authentication_key": vec![7; 32]});
        let keys: SnapshotKeys = serde_json::from_value(stored.clone()).expect("readable");
        assert_eq!(serde_json::json!(keys), stored);
        assert!(!format!("{keys:?}").contains('7'), "the secret is not logged");
    }

    #[test]
    fn a_join_token_round_trips_through_its_record() {
        let token = JoinTokenRecord {
            id: "0a".into(),
            hash: "ff".into(),
            master: true,
            node: false,
            expires: 7,
            description: "for \"b\"".into(),
            pin: "ee".into(),
            ..JoinTokenRecord::default()
        };
        let put = put(token_key("0a"), &token, false, jiff::Timestamp::UNIX_EPOCH);
        let record = Record {
            header: put.header,
            body: put.body,
            split: put.split,
            managed_fields: put.managed_fields,
            created: 3,
            revision: 3,
        };
        assert_eq!(spec::<JoinTokenRecord>(&record), Some(token));
        let json: serde_json::Value = serde_json::from_slice(&record.json()).expect("JSON");
        assert_eq!(json["metadata"]["resourceVersion"], "3");
    }
}
