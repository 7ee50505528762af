//! Checks of a join beyond the token's secret: the shape of the request, the machine's name, the limits on the number
//! of nodes, and the identity of a cloud's instance.
//!
//! **Invariant:** an instance is admitted with one nonce in its whole life. A `hostNetwork` pod can read the pool's
//! token and obtain a valid proof, but it runs only after its machine has joined, and it does not know that nonce.

use std::collections::BTreeSet;

use cloud::attestation::VerifyIdentityError;
use cloud::identity::InstanceIdentityVerifier;
use control::object::header::NodeHeader;
use replica::Replica;
use rpc::pb;
use serde::{Deserialize, Serialize};
use state::resource::NODES;
use state::{Command, Key, Precondition, Resource, State, StoreTransactionOp};
use tonic::Status;

use crate::server::request::invalid_argument;
use crate::storage::records;

/// Maximum length of a name, address, version, nonce or token part in a join request, in bytes.
const MAX_FIELD_BYTES: usize = 300;
/// Maximum length of a PEM certificate signing request, in bytes.
const MAX_CSR_BYTES: usize = 4 * 1024;
/// The number of Nodes beyond which no further machine joins. Kubernetes supports 5,000.
pub const MAX_NODES: u32 = 10_000;
/// Time for which an instance may repeat its join, in milliseconds.
pub const INSTANCE_RETRY_MS: i64 = 60 * 60_000;
const JOINED_INSTANCES: Resource<'static> = Resource::new(records::GROUP, "joinedinstances");
/// Minimum time for which the record of a joined instance is kept, in milliseconds, because the cloud's instance lists
/// lag.
const MIN_JOINED_INSTANCE_AGE_MS: i64 = 60 * 60_000;

/// The record of a cloud instance that has joined the cluster, stored under the instance's name.
#[derive(PartialEq, Serialize, Deserialize)]
struct JoinedInstance {
    unique_id: String,
    /// The fingerprint of the nonce with which the instance joined.
    joiner: String,
}

fn joined_instance_key(name: &str) -> Key {
    JOINED_INSTANCES.key("", name)
}

/// Rejects fields that are too long, or that could forge lines in a log or on a terminal. No error repeats a value.
pub fn check_fields(request: &pb::JoinRequest) -> Result<(), Status> {
    for (field, value) in [
        ("token_id", &request.token_id),
        ("token_secret", &request.token_secret),
        ("name", &request.name),
        ("member_name", &request.member_name),
        ("peer_address", &request.peer_address),
        ("api_address", &request.api_address),
        ("tunnel_probe_address", &request.tunnel_probe_address),
        ("version", &request.version),
        ("nonce", &request.nonce),
        ("replaces", &request.replaces),
    ] {
        if value.len() > MAX_FIELD_BYTES || value.chars().any(char::is_control) {
            return Err(invalid_argument(format!(
                "{field} must have at most {MAX_FIELD_BYTES} bytes and no control characters"
            )));
        }
    }
    if [&request.peer_csr_pem, &request.api_csr_pem, &request.node_csr_pem].iter().any(|csr| csr.len() > MAX_CSR_BYTES)
    {
        return Err(invalid_argument(format!("a certificate signing request must have at most {MAX_CSR_BYTES} bytes")));
    }
    Ok(())
}

/// Checks that a joining node does not take the name of another machine's master, nor a joining master that of another
/// machine's Ready Node. A master and a Node with one name count as one machine.
pub fn check_name(state: &State, token: &records::JoinTokenRecord, request: &pb::JoinRequest) -> Result<(), Status> {
    let name = &request.name;
    if request.node && !token.node_name.is_empty() && token.node_name != *name {
        return Err(Status::permission_denied(format!("this token admits only the node {}", token.node_name)));
    }

    let own = nonce_fingerprint(request);
    let has_name = |member: &records::RaftMemberRecord| {
        let is_joiner = !own.is_empty() && member.joiner == own;
        member.name == *name && !member.removed && !is_joiner
    };
    let is_new_node = request.node && state.get(&Key::node(name)).is_none();
    if is_new_node && token.node_name.is_empty() && records::members(state).iter().any(|(_, member)| has_name(member)) {
        return Err(Status::already_exists(format!(
            "a master named {name} exists already and is another machine; give this one another --node-name, or take \
             its place with `hactl cluster replace {name}` if it is dead"
        )));
    }

    // A master that is repaired or replaced keeps its Node.
    let is_new_master = request.master && !request.node && request.replaces.is_empty() && request.epoch == 0;
    let name = &request.member_name;
    if is_new_master && state.get(&Key::node(name)).is_some_and(|node| NodeHeader::new(node).is_ready()) {
        return Err(Status::already_exists(format!(
            "a node named {name} is Ready and is another machine; give this one another --node-name"
        )));
    }
    Ok(())
}

/// Checks that a Node that does not exist yet may be created by the holder of `token`.
pub fn check_new_node(state: &State, token: &records::JoinTokenRecord, name: &str) -> Result<(), Status> {
    // The Node would get the instance's provider id, labels and disks, and lock the instance out.
    let is_reserved = || {
        records::tokens(state).iter().any(|other| other.names.contains(name))
            || state.get(&joined_instance_key(name)).is_some()
            || control::cloud_resources::journal::get(state, name).is_some()
    };
    if !token.names.contains(name) && is_reserved() {
        return Err(Status::permission_denied(format!("the name {name} is reserved for a machine of the cloud")));
    }
    if state.list(NODES, None).count() >= MAX_NODES as usize {
        return Err(Status::resource_exhausted(format!("the cluster has reached its limit of {MAX_NODES} nodes")));
    }
    Ok(())
}

/// Verifies that the request comes from the instance that it names, and binds that instance to the request's nonce.
///
/// # Errors
/// `PERMISSION_DENIED` for a missing or wrong proof, and for an instance that has joined with another nonce or
/// more than an hour ago. `UNAVAILABLE` if the cloud provider cannot be reached.
pub async fn admit_instance(
    verifier: Option<&InstanceIdentityVerifier>,
    replica: &Replica,
    token: &records::JoinTokenRecord,
    request: &pb::JoinRequest,
    now: jiff::Timestamp,
) -> Result<(), Status> {
    let denied = |reason: &str| Status::permission_denied(format!("the instance identity is rejected: {reason}"));
    let verifier = verifier.ok_or_else(|| denied("this master has no cloud provider that can verify it"))?;
    if request.instance_identity.is_empty() || request.nonce.is_empty() {
        return Err(denied("this token is valid only with a proof from the cloud's metadata server"));
    }
    let name = if request.master { &request.member_name } else { &request.name };
    let challenge = cloud::identity::challenge(&token.pin, &request.nonce);
    let instance = verifier.verify(&request.instance_identity, &challenge).await.map_err(|error| match error {
        VerifyIdentityError::Rejected(reason) => denied(reason),
        VerifyIdentityError::Provider(problem) => {
            tracing::warn!(name, %problem, "failed to verify an instance identity");
            Status::unavailable("the instance identity cannot be verified now; the master's log says why")
        }
    })?;
    if instance.name != *name || instance.pool.is_empty() != request.master {
        return Err(denied("it is that of another machine"));
    }
    let key = joined_instance_key(name);
    let joined = JoinedInstance { unique_id: instance.unique_id, joiner: nonce_fingerprint(request) };
    let state = replica.local_state();
    let may_retry =
        state.get(&key).is_some_and(|record| now.as_millisecond() - record.header.creation_ms <= INSTANCE_RETRY_MS);
    let expect = match state.get(&key).map(|record| (record.revision, records::spec::<JoinedInstance>(record))) {
        None => Precondition::absent(key.clone()),
        Some((_, Some(earlier))) if earlier == joined && may_retry => return Ok(()),
        // The cloud has reused the name of a terminated instance.
        Some((revision, Some(earlier))) if earlier.unique_id != joined.unique_id => {
            Precondition::revision(key.clone(), revision)
        }
        Some(_) => {
            tracing::warn!(name, "rejected a second join with the identity of an instance; a pod on it may be hostile");
            return Err(denied("the instance has joined before"));
        }
    };
    let command = records::command(vec![expect], records::put(key, &joined, false, now), now);
    match records::propose(replica, command).await?.rejection {
        None => Ok(()),
        Some(_) => Err(Status::unavailable("another join of this instance is in progress")),
    }
}

/// Deletes the records of instances that the cloud no longer lists and that have no Node.
///
/// # Errors
/// Fails if the leader cannot be reached.
pub async fn prune_joined_instances(
    replica: &Replica,
    listed: &BTreeSet<String>,
    now: jiff::Timestamp,
) -> Result<(), Status> {
    let state = replica.local_state();
    let time_ms = now.as_millisecond();
    let mut command = Command { time_ms, system: true, ..Command::default() };
    for (key, record) in state.list(JOINED_INSTANCES, None) {
        let is_in_use = listed.contains(&key.name) || state.get(&Key::node(&key.name)).is_some();
        if !is_in_use && time_ms - record.header.creation_ms > MIN_JOINED_INSTANCE_AGE_MS {
            command.preconditions.push(Precondition::revision(key.clone(), record.revision));
            command.ops.push(StoreTransactionOp::delete(key.clone()));
        }
    }
    if command.ops.is_empty() {
        return Ok(());
    }
    // After a conflict, the next list tries again.
    records::propose(replica, command).await.map(drop)
}

/// Returns the fingerprint of a join request's nonce as it is stored, or an empty string if the request has no nonce.
pub fn nonce_fingerprint(request: &pb::JoinRequest) -> String {
    if request.nonce.is_empty() {
        return String::new();
    }
    rpc::pki::fingerprint(format!("hactl joiner {}", request.nonce).as_bytes())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cloud::attestation::{InstanceAttestationScheme, VerifiedCloudInstance};
    use cloud::identity::{MAX_PROOF_BYTES, challenge};
    use cloud::metadata::CloudMetadataClient;
    use jiff::Timestamp;
    use tonic::Code;

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    /// Accepts proofs of the form `challenge,unique id,name,pool`.
    struct FakeInstanceAttestation;

    #[tonic::async_trait]
    impl InstanceAttestationScheme for FakeInstanceAttestation {
        async fn prove(&self, _: &CloudMetadataClient, _: &str) -> cloud::Result<String> {
            unreachable!("the tests write their own proofs")
        }

        async fn verify(&self, proof: &str, challenge: &str) -> Result<VerifiedCloudInstance, VerifyIdentityError> {
            match Vec::from_iter(proof.split(','))[..] {
                [signed, id, name, pool] if signed == challenge => {
                    Ok(VerifiedCloudInstance { unique_id: id.into(), name: name.into(), pool: pool.into() })
                }
                _ => Err(VerifyIdentityError::Rejected("wrong")),
            }
        }
    }

    fn token(id: &str) -> records::JoinTokenRecord {
        records::JoinTokenRecord { id: id.into(), node: true, pin: "pin".into(), ..Default::default() }
    }

    /// Returns a request to join as the node `n1` with the identity of `instance`.
    fn request(nonce: &str, instance: &str) -> pb::JoinRequest {
        let instance_identity = format!("{},{instance}", challenge("pin", nonce));
        pb::JoinRequest { node: true, name: "n1".into(), nonce: nonce.into(), instance_identity, ..Default::default() }
    }

    async fn admit(replica: &Replica, request: pb::JoinRequest) -> Result<(), Code> {
        let verifier = InstanceIdentityVerifier::new(Arc::new(FakeInstanceAttestation));
        admit_instance(Some(&verifier), replica, &token("a"), &request, NOW).await.map_err(|status| status.code())
    }

    #[tokio::test]
    async fn a_proof_admits_only_its_instance_in_its_role_and_with_its_nonce() {
        let (replica, _controls) = replica::memory::start_controlled(State::default());
        let valid = request("first", "1,n1,pool");
        for wrong in [
            pb::JoinRequest { instance_identity: String::new(), ..valid.clone() },
            pb::JoinRequest { nonce: "stolen".into(), ..valid.clone() },
            pb::JoinRequest { master: true, node: false, member_name: "n1".into(), ..valid.clone() },
            request("", "1,n1,pool"),
            request("first", "2,n2,pool"),
            request("first", "1,n1,"),
            request("first", &format!("1,n1,{}", "p".repeat(MAX_PROOF_BYTES))),
        ] {
            assert_eq!(admit(&replica, wrong).await, Err(Code::PermissionDenied));
        }
        assert_eq!(admit(&replica, valid).await, Ok(()));
    }

    #[tokio::test]
    async fn an_instance_joins_once_for_as_long_as_it_exists() {
        let (replica, _controls) = replica::memory::start_controlled(State::default());
        assert_eq!(admit(&replica, request("boot", "1,n1,pool")).await, Ok(()));
        assert_eq!(admit(&replica, request("boot", "1,n1,pool")).await, Ok(()), "the response was lost");
        let next_day = NOW + jiff::SignedDuration::from_hours(24);
        for (listed, now) in [(BTreeSet::new(), NOW), (BTreeSet::from(["n1".to_owned()]), next_day)] {
            prune_joined_instances(&replica, &listed, now).await.expect("prunes");
            assert_eq!(admit(&replica, request("pod", "1,n1,pool")).await, Err(Code::PermissionDenied));
        }
        assert_eq!(admit(&replica, request("successor", "2,n1,pool")).await, Ok(()), "the name is used again");
        prune_joined_instances(&replica, &BTreeSet::new(), next_day).await.expect("prunes");
        assert_eq!(replica.local_state().list(JOINED_INSTANCES, None).count(), 0);
    }

    #[tokio::test]
    async fn an_instance_cannot_replay_its_join_later() {
        let replica = replica::memory::start();
        let join = request("boot", "1,n1,pool");
        assert_eq!(admit(&replica, join.clone()).await, Ok(()));

        let verifier = InstanceIdentityVerifier::new(Arc::new(FakeInstanceAttestation));
        let later = NOW + jiff::SignedDuration::from_millis(INSTANCE_RETRY_MS + 1);
        admit_instance(Some(&verifier), &replica, &token("a"), &join, later).await.expect_err("a replay");
    }

    #[tokio::test]
    async fn another_token_cannot_take_the_name_of_an_expected_instance() {
        let (replica, _controls) = replica::memory::start_controlled(State::default());
        let pool = records::JoinTokenRecord { names: ["n1".to_owned()].into(), ..token("pool") };
        records::put_token(&replica, &pool, NOW).await.expect("stored");
        let allowed =
            |token: &records::JoinTokenRecord, name| check_new_node(&replica.local_state(), token, name).is_ok();
        assert_eq!([allowed(&pool, "n1"), allowed(&token("a"), "n1"), allowed(&token("a"), "n2")], [true, false, true]);
        assert_eq!(admit(&replica, request("boot", "1,n1,pool")).await, Ok(()));
        records::delete_tokens(&replica, &["pool".to_owned()], NOW).await.expect("deleted");
        assert!(!allowed(&token("a"), "n1"), "the name stays reserved while the instance exists");
    }

    /// Returns a state with the masters `master` and `removed`, and the Nodes `ready` and `silent`.
    fn machines() -> State {
        let mut commands = Vec::new();
        for (id, name, removed) in [(1, "master", false), (2, "removed", true)] {
            let member = records::RaftMemberRecord {
                name: name.into(),
                peer_address: String::new(),
                api_address: String::new(),
                removed,
                joiner: nonce_fingerprint(&request(name, "")),
                memory_bytes: 0,
                former: None,
            };
            commands.push(records::register_id(id, &member, NOW));
        }
        for (name, ready) in [("ready", "True"), ("silent", "Unknown")] {
            let status = serde_json::json!({"conditions": [{"type": "Ready", "status": ready}]});
            let node = serde_json::json!({"metadata": {"name": name, "uid": name}, "status": status});
            let put = control::object::record::put(&objects::kinds::builtin::NODE, &node).expect("a Node");
            commands.push(Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() });
        }

        let mut state = State::default();
        for (index, command) in (1..).zip(commands) {
            assert_eq!(state.apply(state::RaftEntryId { term: 1, index }, &command).outcome.rejection, None);
        }
        state
    }

    #[test]
    fn a_master_and_a_node_share_a_name_only_on_one_machine() {
        let state = machines();
        let node = |name: &str| pb::JoinRequest { name: name.into(), ..request("other", "") };
        let master = |name: &str| pb::JoinRequest { master: true, node: false, member_name: name.into(), ..node(name) };
        for (case, node_name, join, expected) in [
            ("a free name", "", node("free"), Ok(())),
            ("a master's name", "", node("master"), Err(Code::AlreadyExists)),
            ("both roles", "", pb::JoinRequest { node: true, ..master("master") }, Err(Code::AlreadyExists)),
            ("the master's own retry", "", pb::JoinRequest { nonce: "master".into(), ..node("master") }, Ok(())),
            ("a removed master's name", "", node("removed"), Ok(())),
            ("the token for that name", "master", node("master"), Ok(())),
            ("the token for another name", "free", node("master"), Err(Code::PermissionDenied)),
            ("a node's name", "", master("ready"), Err(Code::AlreadyExists)),
            ("a silent node's name", "", master("silent"), Ok(())),
            ("a replacement", "", pb::JoinRequest { replaces: "ready".into(), ..master("ready") }, Ok(())),
            ("a master of an earlier epoch", "", pb::JoinRequest { epoch: 1, ..master("ready") }, Ok(())),
        ] {
            let token = records::JoinTokenRecord { node_name: node_name.into(), ..token("a") };
            assert_eq!(check_name(&state, &token, &join).map_err(|status| status.code()), expected, "{case}");
        }
    }

    #[test]
    fn long_fields_and_control_characters_are_rejected() {
        let valid = request("nonce", "");
        check_fields(&valid).expect("valid");
        for wrong in [
            pb::JoinRequest { member_name: "m\u{1b}[2J".into(), ..valid.clone() },
            pb::JoinRequest { api_address: "a".repeat(MAX_FIELD_BYTES + 1), ..valid.clone() },
            pb::JoinRequest { node_csr_pem: "a".repeat(MAX_CSR_BYTES + 1), ..valid.clone() },
        ] {
            assert_eq!(check_fields(&wrong).expect_err("rejected").code(), Code::InvalidArgument);
        }
    }
}
