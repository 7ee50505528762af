//! Raft membership: the status of each member, membership changes and leadership transfer. The leader performs all
//! changes; other members forward them to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use problem::Problem;
use replica::MemberId;
use tokio::time::Instant;
use tonic::Code;

use crate::Error;
use crate::node::RaftInstance;
use crate::raft::transport::MembershipChange;
use crate::raft::types::{LogId, RaftHandle, RaftMember, RaftTypes, StoredMembership, entry_id};
use crate::supervisor::stopped_problem;
use openraft::async_runtime::watch::WatchReceiver as _;

/// Timeout for a learner to catch up before its promotion, and for a membership change to be committed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(25);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time within which a member must respond to the leader to count as alive when a membership change is validated.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a membership change is retried at one leader. The timeout restarts when the leader changes.
const RETRY_TIMEOUT_PER_LEADER: Duration = Duration::from_secs(10);
const TOTAL_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of retries of a leadership transfer after another member won the election. Each retry costs the
/// cluster an election.
const MAX_TRANSFER_RETRIES: u32 = 2;
/// A learner at most this many entries behind is caught up.
const MAX_PROMOTION_LAG_ENTRIES: u64 = 100;

/// The Raft role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    /// The member is the Raft leader.
    Leader,
    /// The member is a voter that replicates the leader's log.
    Follower,
    /// The member replicates the log but does not vote.
    Learner,
    /// The member is campaigning in an election.
    Candidate,
    /// Raft has shut down or failed on this member.
    Stopped,
}

impl std::fmt::Display for RaftRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Candidate => "candidate",
            Self::Stopped => "stopped",
        })
    }
}

/// The membership and replication progress of one Raft member, as seen by the local member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member's id, name and addresses.
    pub member: RaftMember,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
    /// The last log index known to be on the member's disk (Raft's `matchIndex`). Known only on the leader.
    pub matched: Option<u64>,
    /// Number of entries by which the member is behind. Known only on the leader.
    pub lag: Option<u64>,
    /// Time since the member last responded to a heartbeat. Known only on the leader.
    pub last_contact: Option<Duration>,
}

/// The Raft and storage status of the local member, and its view of the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// Raft id of this member.
    pub id: MemberId,
    /// Current Raft role of this member.
    pub role: RaftRole,
    /// Current Raft term.
    pub term: u64,
    /// Id of the leader, if one is known.
    pub leader: Option<MemberId>,
    /// Index of the last entry in the local log.
    pub last_log_index: u64,
    /// The last entry that a recovery from this member would keep. After damage, it may be ahead of the log.
    pub last_readable: state::RaftEntryId,
    /// Index of the last entry applied to the local state.
    pub applied_index: u64,
    /// Index of the last entry covered by the latest snapshot, or 0 if there is none.
    pub snapshot_index: u64,
    /// Revision of the local state.
    pub revision: state::Revision,
    /// Hash of the local state, in hexadecimal. All members have the same hash at the same revision.
    pub state_hash: String,
    /// All members, sorted by id.
    pub members: Vec<MemberProgress>,
    /// Disk usage of the Raft log, in bytes.
    pub log_bytes: u64,
    /// Disk usage of the state database, in bytes, including files shared with snapshots.
    pub state_bytes: u64,
    /// Disk usage of the snapshots, in bytes, excluding files shared with the state database.
    pub snapshot_bytes: u64,
    /// Set if this member rejects writes because its disk is full.
    pub disk_full: Option<Problem>,
    /// Latency of the recent fsync calls on the Raft log.
    pub syncs: Option<base::disk_latency::SyncStats>,
    /// The reason why this member has stopped, or why it cannot commit writes as the leader.
    pub problem: Option<Problem>,
}

fn role(state: ServerState) -> RaftRole {
    match state {
        ServerState::Leader => RaftRole::Leader,
        ServerState::Follower => RaftRole::Follower,
        ServerState::Learner => RaftRole::Learner,
        ServerState::Candidate => RaftRole::Candidate,
        ServerState::Shutdown => RaftRole::Stopped,
    }
}

fn members(metrics: &RaftMetrics<RaftTypes>, membership: &StoredMembership) -> Vec<MemberProgress> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let nodes = membership.nodes();
    let last = metrics.last_log_index.unwrap_or(0);
    let mut members: Vec<MemberProgress> = nodes
        .map(|(id, member)| {
            let own = *id == metrics.id;
            let matched = match &metrics.replication {
                Some(_) if own => metrics.last_log_index,
                Some(replication) => replication.get(id).and_then(|matched| matched.map(|id| id.index)),
                None => None,
            };
            let lag = metrics.replication.is_some().then(|| last.saturating_sub(matched.unwrap_or(0)));
            let last_contact = metrics
                .heartbeat
                .as_ref()
                .and_then(|last_contact| last_contact.get(id))
                .and_then(|last_contact| *last_contact);
            let last_contact = last_contact.map(|instant| instant.age());
            MemberProgress { member: member.clone(), voter: voters.contains(id), matched, lag, last_contact }
        })
        .collect();
    members.sort_by_key(|member| member.member.id);
    members
}

type RaftWriteError = RaftError<RaftTypes, ClientWriteError<RaftTypes>>;

/// Returns whether a membership change can be retried: another change is in progress or came first, or the leader is
/// new. Changes are idempotent because they describe the desired membership.
fn is_retriable(error: &RaftWriteError) -> bool {
    match error {
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            matches!(error, ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_))
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => true,
        _ => false,
    }
}

/// Waits for a membership change to be committed, with a timeout in case there is no quorum.
async fn wait_committed<T>(change: impl Future<Output = T>) -> Result<T, Error> {
    let changed = tokio::time::timeout(CATCH_UP_TIMEOUT, change).await;
    changed.map_err(|_| {
        Error::Timeout(format!(
            "no majority of the masters took the change within {CATCH_UP_TIMEOUT:?}; it may still happen. Start the missing masters"
        ))
    })
}

impl RaftInstance {
    /// Returns the status of this member. `sizes` is the disk usage of the log, the state and the snapshots, in bytes.
    pub(crate) fn status(&self, sizes: [u64; 3]) -> RaftStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let state = self.published.state.load_full();
        let [log_bytes, state_bytes, snapshot_bytes] = sizes;
        RaftStatus {
            id: metrics.id,
            role: if metrics.running_state.is_ok() { role(metrics.state) } else { RaftRole::Stopped },
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            last_readable: self.rollback.last_readable().map(entry_id).unwrap_or_default(),
            applied_index: self.published.applied.borrow().next.saturating_sub(1),
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
            revision: state.revision(),
            state_hash: format!("{:032x}", state.hash()),
            members: self.members(),
            log_bytes,
            state_bytes,
            snapshot_bytes,
            disk_full: self.disk.full_problem(),
            syncs: self.disk.log.stats(),
            problem: match &metrics.running_state {
                Ok(()) => self.rollback.problem().or_else(|| self.insufficient_space_problem()),
                Err(error) => Some(stopped_problem(error)),
            },
        }
    }

    fn insufficient_space_problem(&self) -> Option<Problem> {
        let message = self.insufficient_space_reason()?;
        let remedy = "Free space on the masters whose disks are full, and start those that are down";
        Some(Problem::new(problem::Code::WritesFailing, message, remedy))
    }

    pub(crate) fn members(&self) -> Vec<MemberProgress> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        members(&metrics, &self.rollback.membership(&metrics))
    }

    fn leader(&self) -> Option<RaftMember> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.current_leader.and_then(|id| metrics.membership_config.get_node(&id).cloned())
    }

    fn not_leader(&self) -> Error {
        Error::NotLeader { leader: self.raft.metrics().borrow_watched().current_leader }
    }

    /// Performs a membership change locally or on the leader, and retries when the leader changes.
    pub(crate) async fn change(&self, change: MembershipChange) -> Result<(), Error> {
        let latest = Instant::now() + TOTAL_RETRY_TIMEOUT;
        let mut deadline = Instant::now() + RETRY_TIMEOUT_PER_LEADER;
        let mut asked = None;
        let mut moves = 0;
        loop {
            let mut metrics = self.raft.metrics();
            let before = metrics.borrow_and_update().current_leader;
            let outcome = match self.leader() {
                None => Err(self.not_leader()),
                // Leadership has moved to another member, which is all that was requested.
                Some(leader)
                    if matches!(change, MembershipChange::Transfer(to) if to == 0 || to == leader.id)
                        && asked.is_some_and(|asked| asked != leader.id) =>
                {
                    return Ok(());
                }
                Some(leader) => {
                    // A new leader gets a fresh timeout.
                    let previous_leader = asked.replace(leader.id);
                    if previous_leader != Some(leader.id) {
                        deadline = latest.min(Instant::now() + RETRY_TIMEOUT_PER_LEADER);
                        moves += u32::from(previous_leader.is_some());
                    }
                    if matches!(change, MembershipChange::Transfer(_)) && moves > MAX_TRANSFER_RETRIES {
                        return Err(Error::Timeout(format!(
                            "leadership went to other members {moves} times instead (member {} leads now); try again when \
                             it is at rest",
                            leader.id
                        )));
                    }
                    if leader.id == self.id {
                        self.change_as_leader(change.clone()).await
                    } else {
                        self.forward_change(&leader, change.clone()).await
                    }
                }
            };
            // If the leader has changed in the meantime, try the new one even after the per-leader timeout.
            let moved = asked.is_some() && self.leader().is_some_and(|leader| asked != Some(leader.id));
            let over = Instant::now() >= if moved { latest } else { deadline };
            if !matches!(outcome, Err(Error::NotLeader { .. })) || over {
                return outcome;
            }
            let until = latest.min(Instant::now() + RETRY_INTERVAL);
            // Wait for a new leader, not for any metrics change: the request itself changes the metrics, and a leader
            // that is transferring leadership rejects at once.
            let moved = metrics.wait_until(|metrics| metrics.current_leader != before);
            let has_stopped = matches!(tokio::time::timeout_at(until, moved).await, Ok(Err(_)));
            if has_stopped {
                // After a storage failure the wait ends at once, and this loop would spin.
                tokio::time::sleep_until(until).await;
            }
        }
    }

    async fn forward_change(&self, leader: &RaftMember, change: MembershipChange) -> Result<(), Error> {
        let outcome = self.transport.change_membership(leader, change).await;
        outcome.map_err(|status| match status.code() {
            // The leader may have died before or after the change. Changes are idempotent, so retry at the next leader.
            Code::FailedPrecondition | Code::Unavailable | Code::Cancelled | Code::Unknown => self.not_leader(),
            Code::InvalidArgument => Error::Invalid(status.message().to_string()),
            _ => Error::Timeout(status.message().to_string()),
        })
    }

    fn ensure_leader(&self) -> Result<(), Error> {
        match self.raft.metrics().borrow_watched().current_leader {
            Some(leader) if leader == self.id => Ok(()),
            leader => Err(Error::NotLeader { leader }),
        }
    }

    /// Performs a membership change on this member, which must be the leader.
    pub(crate) async fn change_as_leader(&self, change: MembershipChange) -> Result<(), Error> {
        self.ensure_leader()?;
        match change {
            MembershipChange::AddLearner(member) => self.add_learner_as_leader(member).await,
            MembershipChange::Promote(id) => self.promote_as_leader(id).await,
            MembershipChange::Remove(id) => self.remove_as_leader(id).await,
            MembershipChange::Transfer(0) => self.transfer_to_best_voter().await,
            MembershipChange::Transfer(id) => self.transfer_to(id).await,
        }
    }

    /// Completes a membership change that a previous leader left in joint consensus, where the cluster needs majorities
    /// of both the old and the new voters. Called whenever this member becomes leader.
    pub(crate) async fn leave_joint_consensus(&self) -> Result<(), Error> {
        let is_joint = || {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().get_joint_config().len() > 1
        };
        if !is_joint() {
            return Ok(());
        }
        tracing::warn!("completing a membership change that a previous leader left in joint consensus");
        // An empty change only replaces the joint configuration by the new voters.
        self.propose_membership(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn add_learner_as_leader(&self, member: RaftMember) -> Result<(), Error> {
        if member.id == 0 {
            return Err(Error::Invalid("0 is no member id".into()));
        }
        if let Some(known) = self.members().into_iter().find(|known| known.member.id == member.id) {
            if known.member == member {
                return Ok(());
            }
            self.check_address(&member)?;
            let nodes = BTreeMap::from([(member.id, member.clone())]);
            self.propose_membership(ChangeMembers::SetNodes(nodes)).await?;
            let now = self.members().into_iter().find(|known| known.member.id == member.id);
            return match now {
                Some(now) if now.member == member => Ok(()),
                _ => Err(Error::Timeout(format!("another change of member {} came in between; try again", member.id))),
            };
        }
        self.check_address(&member)?;
        self.propose(move |raft| {
            let member = member.clone();
            async move { raft.add_learner(member.id, member, false).await }
        })
        .await
    }

    /// Rejects a peer address that another member already has, because neither would be reliably reachable.
    fn check_address(&self, member: &RaftMember) -> Result<(), Error> {
        let taken =
            |known: &MemberProgress| known.member.id != member.id && known.member.peer_address == member.peer_address;
        match self.members().into_iter().find(taken) {
            None => Ok(()),
            Some(other) => Err(Error::Invalid(format!(
                "member {} ({}) has the peer address {} already",
                other.member.id, other.member.name, member.peer_address
            ))),
        }
    }

    async fn promote_as_leader(&self, id: MemberId) -> Result<(), Error> {
        let find = || self.members().into_iter().find(|member| member.member.id == id);
        match find() {
            None => return Err(Error::Invalid(format!("member {id} is not known; it must join as a learner first"))),
            Some(member) if member.voter => return Ok(()),
            Some(_) => {}
        }
        let caught_up = async {
            let mut metrics = self.raft.metrics();
            loop {
                metrics.borrow_and_update();
                if find().is_none_or(|member| {
                    member.matched.is_some() && member.lag.is_some_and(|lag| lag <= MAX_PROMOTION_LAG_ENTRIES)
                }) {
                    return;
                }
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err() {
            return Err(Error::Timeout(format!(
                "member {id} has not caught up within {CATCH_UP_TIMEOUT:?}; it stays a learner"
            )));
        }
        self.propose_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    async fn remove_as_leader(&self, id: MemberId) -> Result<(), Error> {
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.member.id == id) else { return Ok(()) };
        if !member.voter {
            return self.propose_membership(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await;
        }
        if members.iter().filter(|member| member.voter).count() == 1 {
            return Err(Error::Invalid("the last master cannot be removed".into()));
        }
        self.check_majority(id).await?;
        if id == self.id {
            self.transfer_to_best_voter().await?;
            return Err(self.not_leader());
        }
        self.propose_membership(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    /// Returns the voters that respond to this leader after the call begins, including the leader itself. Waits briefly
    /// until the set satisfies `enough`. Earlier responses do not count: the member may have died since, and a change
    /// that depends on it would hang.
    async fn live_voters(&self, enough: impl Fn(&BTreeSet<MemberId>) -> bool + Send + Sync) -> BTreeSet<MemberId> {
        let since = Instant::now();
        let live = |metrics: &RaftMetrics<RaftTypes>| -> BTreeSet<MemberId> {
            let answered =
                |one: &MemberProgress| one.last_contact.is_some_and(|last_contact| last_contact < since.elapsed());
            let all = members(metrics, &metrics.membership_config).into_iter();
            all.filter(|one| one.voter && (one.member.id == self.id || answered(one)))
                .map(|one| one.member.id)
                .collect()
        };
        let mut metrics = self.raft.metrics();
        let found = metrics.wait_until(|metrics| enough(&live(metrics)));
        // This times out when members are down; the caller sees that in the result.
        let _ = tokio::time::timeout(LIVENESS_TIMEOUT, found).await;
        live(&self.raft.metrics().borrow_watched().clone())
    }

    /// Checks that a majority of the voters is alive both before and after removing a member. Otherwise the change
    /// would hang in joint consensus or leave a cluster that cannot write.
    async fn check_majority(&self, removed: MemberId) -> Result<(), Error> {
        let voters: Vec<MemberProgress> = self.members().into_iter().filter(|member| member.voter).collect();
        let ids: BTreeSet<MemberId> = voters.iter().map(|one| one.member.id).collect();
        let rest: BTreeSet<MemberId> = ids.iter().copied().filter(|id| *id != removed).collect();
        let majority =
            |of: &BTreeSet<MemberId>, live: &BTreeSet<MemberId>| of.intersection(live).count() > of.len() / 2;
        let live = self.live_voters(|live| majority(&ids, live) && majority(&rest, live)).await;
        // Missing responses mean nothing if this member is no longer the leader.
        self.ensure_leader()?;
        for (who, of) in [("present", &ids), ("remaining", &rest)] {
            if !majority(of, &live) {
                let unresponsive =
                    voters.iter().filter(|one| of.contains(&one.member.id) && !live.contains(&one.member.id));
                let unresponsive: Vec<&str> = unresponsive.map(|one| one.member.name.as_str()).collect();
                return Err(Error::Invalid(format!(
                    "without member {removed} the cluster would lose its majority: of the {who} {} voting masters it needs \
                     {} and hears {}; start {} first",
                    of.len(),
                    of.len() / 2 + 1,
                    of.intersection(&live).count(),
                    unresponsive.join(", ")
                )));
            }
        }
        Ok(())
    }

    async fn propose_membership(&self, change: ChangeMembers<u64, RaftMember>) -> Result<(), Error> {
        self.propose(move |raft| {
            let change = change.clone();
            async move { raft.change_membership(change, false).await }
        })
        .await
    }

    /// Proposes a membership change as soon as no other one is in progress.
    async fn propose<F>(&self, change: impl Fn(RaftHandle) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<ClientWriteResponse<RaftTypes>, RaftWriteError>> + Send + 'static,
    {
        let deadline = Instant::now() + RETRY_TIMEOUT_PER_LEADER;
        loop {
            // A change of voters can take two log entries. Spawn it so that cancelling the caller does not leave
            // joint consensus behind.
            let changed = base::task::spawn("membership-change", change(self.raft.clone()));
            match wait_committed(changed).await?.map_err(|error| Error::Stopped(error.to_string()))? {
                Ok(changed) => return self.wait_for_metrics(changed.log_id).await,
                Err(error) if is_retriable(&error) && Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                Err(error) => return Err(self.convert_write_error(error)),
            }
        }
    }

    /// Waits until openraft's metrics reflect an applied membership change, because later queries read the metrics.
    async fn wait_for_metrics(&self, change: LogId) -> Result<(), Error> {
        let mut metrics = self.raft.metrics();
        let seen = metrics.wait_until(move |metrics| *metrics.membership_config.log_id() >= Some(change)).await;
        seen.map(drop).map_err(|_| Error::Stopped("while a member changed".into()))
    }

    fn convert_write_error(&self, error: RaftWriteError) -> Error {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => self.not_leader(),
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
                Error::Timeout("the leader changed before the change was committed".into())
            }
            RaftError::APIError(error) => Error::Invalid(error.to_string()),
            RaftError::Fatal(error) => Error::Stopped(error.to_string()),
        }
    }

    /// Transfers leadership to the most up-to-date live voter and waits until another member leads.
    pub(crate) async fn transfer_to_best_voter(&self) -> Result<(), Error> {
        let is_fit = |id: MemberId| self.fitness.follower(id).is_some_and(|report| !report.is_unfit);
        let has_fit_voter = self.members().iter().any(|one| one.voter && is_fit(one.member.id));
        let is_successor = |id: MemberId| id != self.id && (is_fit(id) || !has_fit_voter);
        let live = self.live_voters(|live| live.iter().any(|id| is_successor(*id))).await;
        self.ensure_leader()?;
        let members = self.members();
        let others = members.iter().filter(|one| live.contains(&one.member.id) && one.member.id != self.id);
        let is_steady = |id: MemberId| self.fitness.follower(id).is_some_and(|report| report.is_steady());
        let best = others.max_by_key(|one| {
            (is_fit(one.member.id), is_steady(one.member.id), one.matched, std::cmp::Reverse(one.last_contact))
        });
        let best = best.ok_or_else(|| Error::Invalid("no other voting master answers".into()))?;
        match self.transfer_and_wait(best.member.id).await {
            // A different member won the election, which is good enough.
            Err(Error::NotLeader { leader: Some(_) }) => Ok(()),
            outcome => outcome,
        }
    }

    /// Transfers leadership to member `to`. Rejects a target that does not respond, because the cluster would have no
    /// leader until the next election.
    pub(crate) async fn transfer_to(&self, to: MemberId) -> Result<(), Error> {
        self.ensure_leader()?;
        let members = self.members();
        let target = members.iter().find(|one| one.member.id == to && one.voter);
        if to == self.id || target.is_none() {
            // No other member takes part in these results, so a deposed leader would return them too.
            self.reads.leader_index().await.map_err(|_| self.not_leader())?;
        }
        if to == self.id {
            return Ok(());
        }

        let target = target.ok_or_else(|| Error::Invalid(format!("member {to} is no voter")))?;
        let live = self.live_voters(|live| live.contains(&to)).await;
        // Missing responses mean nothing if this member is no longer the leader.
        self.ensure_leader()?;
        if !live.contains(&to) {
            return Err(Error::Invalid(format!(
                "{} (member {to}) does not answer, so it cannot lead; start it first, or name another master",
                target.member.name
            )));
        }
        if self.fitness.is_follower_unfit(to) {
            return Err(Error::Invalid(format!(
                "{} (member {to}) is not healthy enough to lead; `hactl cluster status` shows why",
                target.member.name
            )));
        }
        self.transfer_and_wait(to).await
    }

    /// Transfers leadership to a voter that is known to be alive, and waits until it leads.
    async fn transfer_and_wait(&self, to: MemberId) -> Result<(), Error> {
        let mut metrics = self.raft.metrics();
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        loop {
            let term = metrics.borrow_and_update().current_term;
            self.raft.trigger().transfer_leader(to).await.map_err(|error| Error::Stopped(error.to_string()))?;
            let moved = metrics.wait_until(|metrics| match metrics.current_leader {
                Some(leader) if leader == self.id => metrics.current_term > term,
                leader => leader.is_some(),
            });
            let moved = tokio::time::timeout_at(deadline, moved).await;
            // If the target lost its election and this member won the next one, try again.
            match (moved, self.ensure_leader()) {
                (Ok(_), Ok(())) => {}
                (Ok(_), Err(Error::NotLeader { leader: Some(leader) })) if leader == to => return Ok(()),
                // A third member won. The caller can repeat the request there.
                (Ok(_), Err(error)) => return Err(error),
                (Err(_), Ok(())) => {
                    return Err(Error::Timeout(format!("member {to} does not lead after {TRANSFER_TIMEOUT:?}")));
                }
                (Err(_), Err(error)) => return Err(error),
            }
        }
    }
}
