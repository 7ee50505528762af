//! The masters that a restore or a recovery has left behind. The leader calls them, so that one which still runs or
//! returns later stops serving its old state, and learns where to rejoin.
//!
//! **Invariant:** such a master is called until it has rejoined. If it was given up, or another machine has its name,
//! it is called until the epoch is [`GIVEN_UP_DAYS`] old, because its address may pass to a stranger.

use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use problem::{Code, Problem, Subject};
use replica::Replica;
use rpc::pb;
use rpc::peer::PeerPool;
use rpc::pki::unix_now;
use state::State;

use crate::Config;
use crate::storage::records::{self, Former, RaftMemberRecord};

const GIVEN_UP_DAYS: u64 = 30;
/// The delay between two rounds of calls grows from the first to the second.
const MIN_CALL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CALL_INTERVAL: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the record of each name that was registered last, with its member ID.
fn latest(state: &State) -> Vec<(u64, RaftMemberRecord)> {
    let by_name = records::members(state).into_iter().map(|(id, record)| (record.name.clone(), (id, record)));
    std::collections::BTreeMap::from_iter(by_name).into_values().collect()
}

/// Returns the former masters that have neither rejoined nor been given up, with their former member IDs.
pub fn awaited(state: &State) -> Vec<(u64, RaftMemberRecord)> {
    latest(state).into_iter().filter(|(_, record)| record.former == Some(Former::Awaited)).collect()
}

/// Returns the names of the masters that an operator has removed or given up. They must not rejoin by themselves.
pub fn removed_names(state: &State) -> Vec<String> {
    let removed = latest(state).into_iter().filter(|(_, one)| one.removed && one.former != Some(Former::Awaited));
    removed.map(|(_, record)| record.name).collect()
}

/// Returns a problem for each awaited master, because the cluster has fewer copies of its state than before.
pub fn problems(state: &State) -> impl Iterator<Item = Problem> {
    awaited(state).into_iter().map(|(_, RaftMemberRecord { name, .. })| {
        let message = format!("master {name} has not rejoined since the restore or recovery");
        let remedy = format!(
            "Start its machine; it rejoins by itself, or `hactl doctor` there says why not. If it is gone for good, run \
             `hactl cluster give-up {name}`"
        );
        Problem::new(Code::MasterUnreachable, message, remedy).about(Subject::master(&name))
    })
}

/// Returns the peer addresses at which a master of an earlier epoch may run. Every later epoch is the Unix time at
/// which it began, like `now`.
fn addresses_to_call(state: &State, epoch: u64, now: i64) -> Vec<String> {
    let members = records::members(state);
    let awaited = awaited(state);
    let is_recent = u64::try_from(now).unwrap_or(0).saturating_sub(epoch) < GIVEN_UP_DAYS * 24 * 3600;
    let is_taken = |address: &str| members.iter().any(|(_, one)| !one.removed && one.peer_address == address);

    let former = members.iter().filter(|(_, record)| record.former.is_some() && !is_taken(&record.peer_address));
    let called = former.filter(|(id, _)| is_recent || awaited.iter().any(|(other, _)| other == id));
    let addresses = std::collections::BTreeSet::from_iter(called.map(|(_, record)| record.peer_address.clone()));
    addresses.into_iter().collect()
}

/// Calls the former masters until none is left.
pub(crate) async fn notify(config: Arc<Config>, replica: Replica, peers: PeerPool) {
    let mut backoff = Backoff::new(MIN_CALL_INTERVAL, MAX_CALL_INTERVAL);
    loop {
        let addresses = addresses_to_call(&replica.local_state(), config.epoch, unix_now());
        if addresses.is_empty() {
            return std::future::pending().await;
        }

        let calls = addresses.iter().map(|address| {
            let request = pb::MemberStatusRequest { fencing_only: true, ..Default::default() };
            let request = rpc::peer::with_api_address(request, &config.advertise_api);
            let mut client = peers.client_by_address(address);
            async move { tokio::time::timeout(CALL_TIMEOUT, client.member_status(request)).await }
        });
        // The call is rejected either way. If the other master's epoch is the later one, this one stops.
        for response in futures::future::join_all(calls).await {
            if let Ok(Err(status)) = response {
                peers.record_rejection(&status);
            }
        }
        backoff.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use state::RaftEntryId;

    use super::*;

    #[test]
    fn a_former_master_is_awaited_and_called_until_it_returns_or_is_given_up() {
        const EPOCH: i64 = 1_800_000_000;
        let mut state = State::default();
        let records = [
            ("rejoined", "a", true, Some(Former::Awaited)),
            ("absent", "b", true, Some(Former::Awaited)),
            ("given-up", "c", true, Some(Former::GivenUp)),
            ("removed", "d", true, None),
            ("moved", "e", true, Some(Former::Awaited)),
            ("rejoined", "a", false, None),
            ("moved", "f", false, None),
        ];
        for (id, (name, address, removed, former)) in (1..).zip(records) {
            let record = RaftMemberRecord {
                name: name.into(),
                peer_address: address.into(),
                removed,
                former,
                ..Default::default()
            };
            state.apply(RaftEntryId::default(), &records::register_id(id, &record, jiff::Timestamp::UNIX_EPOCH));
        }

        assert_eq!(Vec::from_iter(problems(&state).map(|problem| problem.subject)), [Subject::master("absent")]);
        assert_eq!(removed_names(&state), ["given-up", "removed"]);
        assert_eq!(addresses_to_call(&state, EPOCH as u64, EPOCH + 60), ["b", "c", "e"]);
        assert_eq!(addresses_to_call(&state, EPOCH as u64, EPOCH + 31 * 24 * 3600), ["b"]);
    }
}
