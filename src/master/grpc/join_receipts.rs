//! Tells the retry of an interrupted join from the replay of a join whose Node or member has since been removed.
//!
//! A *receipt* records which Node a token admitted for a name and a nonce. It is written together with that Node, so a
//! receipt without its Node means that the Node was deleted. Members need none, because their records are permanent.
//!
//! **Invariant:** a Node's UID is never issued twice, whatever the request, so a revoked certificate stays revoked.

use std::collections::BTreeSet;

use replica::Replica;
use rpc::pb;
use rpc::pki::fingerprint;
use state::{Command, Key, Precondition, Resource, State, StoreTransactionOp};
use tonic::Status;

use crate::membership::join_checks::{INSTANCE_RETRY_MS, MAX_NODES, nonce_fingerprint};
use crate::storage::records::{self, JoinTokenRecord};

const RESOURCE: Resource<'static> = Resource::new(records::GROUP, "joinreceipts");
/// Maximum number of receipts of one token. A node could otherwise fill the store by joining and leaving.
const MAX_RECEIPTS: usize = 5 * MAX_NODES as usize;
/// Maximum number of receipts that one join deletes.
const MAX_PRUNED: usize = 256;
/// Length of the random first half of a UID, in characters.
const SALT_CHARS: usize = 18;

fn denied(reason: &str) -> Status {
    Status::permission_denied(format!("{reason}; make a new token with `hactl cluster token create`"))
}

fn hash_to_uid(text: &str) -> String {
    let hash = fingerprint(text.as_bytes());
    let mut bytes = [0; 16];
    // A fingerprint is 64 hex digits.
    let _ = hex::decode_to_slice(&hash[..32], &mut bytes);
    uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
}

/// Identifies all attempts of one node's join. Masters that write no receipts use it as the Node's UID.
pub(super) struct JoinId(String);

impl JoinId {
    /// Derives the ID from the request's name and nonce. A request without a nonce is never a retry.
    pub fn new(cluster_id: &str, request: &pb::JoinRequest) -> Self {
        if request.nonce.is_empty() {
            return Self(uuid::Uuid::new_v4().to_string());
        }
        Self(hash_to_uid(&format!("hactl node {cluster_id} {} {}", request.name, request.nonce)))
    }

    /// Returns a new UID. One half is random, and the other identifies this join, also to a retry with another token.
    pub fn new_uid(&self) -> String {
        self.salted_uid(&uuid::Uuid::new_v4().to_string()[..SALT_CHARS])
    }

    fn salted_uid(&self, salt: &str) -> String {
        let hash = hash_to_uid(&format!("{salt} {}", self.0));
        format!("{salt}{}", &hash[SALT_CHARS..])
    }

    /// Returns whether an attempt of this join created the Node with this UID.
    pub fn created(&self, uid: &str) -> bool {
        uid == self.0 || uid.get(..SALT_CHARS).is_some_and(|salt| self.salted_uid(salt) == uid)
    }
}

/// Adds to `command` the receipt for the Node `uid`. A retry adds nothing.
///
/// # Errors
/// `PERMISSION_DENIED` if the token is used up, or has admitted this join as a Node with another UID.
pub(super) fn record(
    state: &State,
    token: &JoinTokenRecord,
    join: &JoinId,
    uid: &str,
    now: jiff::Timestamp,
    command: &mut Command,
) -> Result<(), Status> {
    let key = RESOURCE.key("", format!("{}.{}", token.id, join.0));
    let admitted = match state.get(&key) {
        Some(receipt) => Some(records::spec(receipt).ok_or_else(|| Status::internal(format!("{key} is damaged")))?),
        None => token.node_uids.get(&join.0).cloned(),
    };
    match admitted {
        Some(admitted) if admitted == uid => return Ok(()),
        Some(_) => return Err(denied("this machine has joined with this token before, and its Node was deleted")),
        None => {}
    }

    let receipts = state.list(RESOURCE, None).filter(|(key, _)| token_id(key) == token.id);
    if receipts.count() >= MAX_RECEIPTS {
        return Err(denied(&format!("the token has reached the limit of {MAX_RECEIPTS} joins")));
    }
    command.preconditions.push(Precondition::absent(key.clone()));
    command.ops.push(StoreTransactionOp::put(records::put(key, &uid, false, now)));
    Ok(())
}

/// Adds to `command` the write that counts a Node's UID and an added member's ID against the token's limits. Neither
/// counts twice.
///
/// # Errors
/// `PERMISSION_DENIED` if the token is used up.
pub(super) fn charge(
    state: &State,
    token: &JoinTokenRecord,
    node_uid: Option<&str>,
    member_id: Option<u64>,
    now: jiff::Timestamp,
    command: &mut Command,
) -> Result<(), Status> {
    let mut counted = token.clone();
    if token.nodes_max > 0 {
        counted.node_uids.extend(node_uid.map(str::to_owned));
    }
    if token.masters_max > 0 {
        counted.member_ids.extend(member_id);
    }
    if counted == *token {
        return Ok(());
    }

    if counted.member_ids.len() > token.masters_max as usize {
        return Err(denied(&format!("the token is used up: it has reached --max-masters {}", token.masters_max)));
    }
    if counted.node_uids.len() > token.nodes_max as usize {
        return Err(denied(&format!("the token is used up: it has reached --max-nodes {}", token.nodes_max)));
    }

    let key = records::token_key(&token.id);
    let stored = state.get(&key).ok_or_else(|| denied("the token was revoked"))?;
    command.preconditions.push(Precondition::revision(key.clone(), stored.revision));
    command.ops.push(StoreTransactionOp::put(records::put(key, &counted, false, now)));
    Ok(())
}

fn token_id(receipt: &Key) -> &str {
    receipt.name.split('.').next().unwrap_or_default()
}

/// Checks that the request does not repeat the join of a removed master, unless an administrator has created its token
/// since the removal.
pub(super) fn check_not_removed(
    state: &State,
    token: &JoinTokenRecord,
    request: &pb::JoinRequest,
) -> Result<(), Status> {
    let joiner = nonce_fingerprint(request);
    let token_created = state.get(&records::token_key(&token.id)).map(|record| record.created);
    let is_cloud_token = !token.names.is_empty();

    for (id, member) in records::members(state) {
        if !member.removed || joiner.is_empty() || member.joiner != joiner {
            continue;
        }
        let removed = state.get(&records::member_key(id)).map(|record| record.revision);
        if is_cloud_token || token_created < removed {
            return Err(denied(&format!("this machine has joined before as member {id}, which was removed")));
        }
    }
    Ok(())
}

/// Deletes some receipts that no request can match any more. The token of a cloud's pool comes and goes under one ID,
/// so its receipts are kept for as long as an instance may retry.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub(super) async fn prune(replica: &Replica, now: jiff::Timestamp) -> Result<(), Status> {
    let state = replica.local_state();
    let time_ms = now.as_millisecond();
    let tokens = records::tokens(&state).into_iter().filter(|token| token.names.is_empty());
    let in_use: BTreeSet<String> = tokens.map(|token| token.id).collect();

    let ops: Vec<_> = state
        .list(RESOURCE, None)
        .filter(|(_, receipt)| time_ms - receipt.header.creation_ms > 2 * INSTANCE_RETRY_MS)
        .filter(|(key, _)| !in_use.contains(token_id(key)))
        .take(MAX_PRUNED)
        .map(|(key, _)| StoreTransactionOp::delete(key.clone()))
        .collect();
    if ops.is_empty() {
        return Ok(());
    }
    // After a conflict, the next join tries again.
    records::propose(replica, Command { ops, time_ms, system: true, ..Command::default() }).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: jiff::Timestamp = jiff::Timestamp::UNIX_EPOCH;

    fn join() -> JoinId {
        JoinId::new("c", &pb::JoinRequest { name: "n".into(), nonce: "x".into(), ..Default::default() })
    }

    #[test]
    fn a_join_without_a_receipt_can_be_retried_but_not_replayed() {
        let old_uid = "ac81958e-6256-451d-bd54-54a6c28ec105";
        let token = JoinTokenRecord { nodes_max: 2, node_uids: [old_uid.to_owned()].into(), ..Default::default() };
        let admit = |uid: &str| record(&State::default(), &token, &join(), uid, NOW, &mut Command::default());

        assert!(join().created(old_uid));
        admit(old_uid).expect("a retry");
        assert!(admit(&join().new_uid()).expect_err("a replay").message().contains("was deleted"));
    }

    #[tokio::test]
    async fn a_receipt_is_kept_while_its_token_can_be_used() {
        let replica = replica::memory::start();
        let token = JoinTokenRecord { id: "a".into(), ..Default::default() };
        records::put_token(&replica, &token, NOW).await.expect("stored");
        let mut command = Command::default();
        record(&replica.local_state(), &token, &join(), "u", NOW, &mut command).expect("admitted");
        records::propose(&replica, command).await.expect("stored");
        let remaining_after = async |hours| {
            prune(&replica, NOW + jiff::SignedDuration::from_hours(hours)).await.expect("prunes");
            replica.local_state().list(RESOURCE, None).count()
        };

        assert_eq!(remaining_after(24).await, 1);
        records::delete_tokens(&replica, &[token.id], NOW).await.expect("deleted");
        assert_eq!(remaining_after(1).await, 1, "the token of a pool can return");
        assert_eq!(remaining_after(24).await, 0);
    }
}
