//! Detects that this member's disk went back in time, as when a VM snapshot is restored, and lets it rejoin safely.
//!
//! The leader records which term and which committed entry each member has synced. That table travels in both
//! directions of every vote, heartbeat and new append stream, and every member stores it. A member checks its own row
//! before openraft sees the message.
//!
//! ```text
//!   Intact ──holds less than its row──▶ Waiting ──enough witnesses──▶ CatchingUp ──has all that they had──▶ Intact
//!      └──────the same as a leader────▶ Resumed ──log reopened──▶ Waiting
//! ```
//!
//! A member whose log is damaged goes on with an empty one (`recovery::damaged`). That is a rollback too, and it starts
//! as `Waiting`.
//!
//! **Invariant:** a row names only what Raft never takes back, a synced term and a synced, committed entry. So neither
//! a power cut, a truncation by a new leader nor a delayed message looks like a rollback.

mod rejoin;
pub mod report;
mod rules;
mod transport;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use problem::{Code, Problem, Severity};
use prost::Message as _;
use replica::MemberId;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Status;

use crate::log::RaftLogStore;
use crate::raft::types::{LogId, RaftTypes, RaftVote, SnapshotMeta, StoredMembership, newer_membership};
use crate::raft::wire;
use crate::recovery::damaged::{self, Damage};
use crate::state_machine::PublishedState;
use crate::storage::StorageBackend;
use crate::{Config, Error, RaftMemberHandle};
use report::{Acknowledged, Report, ReportFile};
use rules::{Phase, Position};

pub use rejoin::Rejoin;
pub use transport::GuardedTransport;

const MESSAGE: &str = "was rolled back: its disk holds less than it once acknowledged, so it does not vote. It \
    catches up by itself once the other masters form a majority";
const REMEDY: &str = "Start the masters that are down. If no intact majority is left, `hactl cluster status` names the \
    master on which to run `hactl cluster recover --from-this-member`. If the others have a leader and this lasts, run \
    `hactl cluster replace` on this machine";
const DAMAGE_REMEDY: &str = "Check its disk. It repairs itself once the others have a leader. If they have one and \
    this lasts, run `hactl cluster replace` on its machine";
/// Time for which a member reports a rollback from which it has recovered.
const NOTICE_PERIOD: Duration = Duration::from_secs(24 * 3600);

impl RaftMemberHandle {
    /// Describes a rollback or a damaged log from which this member has recovered within the last day, unless it has
    /// restarted since. The message follows the member's name.
    pub fn rollback_notice(&self) -> Option<Problem> {
        let inner = self.supervisor.current();
        let recovery = *inner.rollback.recovery.lock();
        let recovery = recovery.filter(|recovery| recovery.at.elapsed() < NOTICE_PERIOD)?;

        let minutes = recovery.at.elapsed().as_secs() / 60;
        let caught_up = format!("and caught up with the other masters {minutes} min ago");
        let problem = if recovery.was_damaged {
            let remedy = "Check its disk and the kernel log (`dmesg`), and that the disk does not lose synced writes";
            Problem::new(Code::MasterDamaged, format!("had a damaged Raft log, {caught_up}"), remedy)
        } else {
            let remedy = "If nobody restored its disk from an image, check that the disk does not lose synced writes";
            Problem::new(Code::MasterRolledBack, format!("was rolled back, {caught_up}"), remedy)
        };
        Some(problem.with_severity(Severity::Notice))
    }
}

/// Returns false under the injected bugs that lose synced data, which the simulation must see unrepaired.
pub fn is_enabled() -> bool {
    !state::mutants::is_chosen("unsynced-ack") && !state::mutants::is_chosen("forgotten-vote")
}

/// Forgets what the members have acknowledged, because a new epoch begins. Blocks.
pub fn reset(storage: &dyn StorageBackend, data_dir: &Path) -> Result<(), Error> {
    ReportFile::open(storage, data_dir)?.store(&Report::default())
}

/// Keeps a rolled-back member out of elections and quorums.
pub struct Guard {
    id: MemberId,
    log: RaftLogStore,
    published: Arc<PublishedState>,
    /// Set once openraft runs.
    metrics: OnceLock<WatchReceiverOf<RaftTypes, RaftMetrics<RaftTypes>>>,
    table: Mutex<Table>,
    table_changed: Notify,
    phase: watch::Sender<Phase>,
    /// Set until this member has caught up, if it has lost its log to damage.
    damage: Mutex<Option<Damage>>,
    recovery: Mutex<Option<Recovery>>,
    file: Mutex<ReportFile>,
    storage: Arc<dyn StorageBackend>,
    data_dir: PathBuf,
}

/// The end of a rollback.
#[derive(Clone, Copy)]
struct Recovery {
    at: Instant,
    was_damaged: bool,
}

struct Table {
    rows: BTreeMap<MemberId, Position>,
    /// The last term in which this instance has led.
    led_term: Option<u64>,
}

impl Table {
    fn get(&self, member: MemberId) -> Position {
        self.rows.get(&member).copied().unwrap_or_default()
    }

    fn has_created(&self, entry: Option<LogId>) -> bool {
        entry.is_some_and(|entry| Some(entry.leader_id.term) == self.led_term)
    }
}

fn rows(report: &Report) -> impl Iterator<Item = (MemberId, Position)> {
    report.acknowledged.iter().map(|row| (row.member, Position { term: row.term, entry: row.entry.map(LogId::from) }))
}

impl Guard {
    /// Loads the table and an earlier finding, before openraft reads the log. `applied` is the last entry in the state
    /// or its snapshot.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn open(
        config: &Config,
        storage: Arc<dyn StorageBackend>,
        mut log: RaftLogStore,
        published: Arc<PublishedState>,
        applied: Option<LogId>,
    ) -> Result<Arc<Self>, Error> {
        let id = config.member.id;
        let files = storage.clone();
        let member = config.clone();
        let executor = storage.executor();
        let opened = executor.call(move || {
            let file = ReportFile::open(files.as_ref(), &member.data_dir)?;
            Ok::<_, Error>((file.load()?, file, Damage::load(files.as_ref(), &member, applied)?))
        });
        let (stored, file, damage) = opened.await??;
        let stored = stored.filter(|_| !state::mutants::is_chosen("rolled-back-vote"));
        // A file of another member says nothing about this one.
        let stored = stored.filter(|stored| stored.author == id).unwrap_or_default();
        let is_damaged = damage.is_some();

        let guard = Arc::new(Self {
            id,
            log: log.clone(),
            published,
            metrics: OnceLock::new(),
            table: Mutex::new(Table { rows: rows(&stored).collect(), led_term: None }),
            table_changed: Notify::new(),
            phase: watch::Sender::new(if stored.rolled_back || is_damaged { Phase::Waiting } else { Phase::Intact }),
            damage: Mutex::new(damage),
            recovery: Mutex::default(),
            file: Mutex::new(file),
            storage,
            data_dir: config.data_dir.clone(),
        });
        if stored.resumed {
            log.drop_uncommitted(applied).await?;
        }
        if stored.resumed || is_damaged {
            guard.save().await?;
        }
        Ok(guard)
    }

    /// Writes the table and the finding to disk.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn save(self: &Arc<Self>) -> Result<(), Error> {
        let guard = self.clone();
        let executor = self.storage.executor();
        let saved = executor.call(move || {
            // Locking first keeps an older report from overwriting a newer one.
            let mut file = guard.file.lock();
            file.store(&guard.report())
        });
        saved.await?
    }

    fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Returns whether this member holds everything that it is known to have acknowledged.
    pub fn is_intact(&self) -> bool {
        self.phase() == Phase::Intact
    }

    /// Returns whether this member has lost its log to damage, and has not caught up yet.
    pub fn is_damaged(&self) -> bool {
        self.damage.lock().is_some()
    }

    /// Returns the last entry that a recovery from this member would keep.
    pub fn last_readable(&self) -> Option<LogId> {
        let kept = self.damage.lock().as_ref().and_then(|damage| damage.last_readable);
        kept.max(self.log.last())
    }

    /// Returns the newest membership that this member knows. After damage, openraft may know only an older one.
    pub fn membership(&self, metrics: &RaftMetrics<RaftTypes>) -> StoredMembership {
        let effective = StoredMembership::clone(&metrics.membership_config);
        let kept = self.damage.lock().as_ref().map(|damage| damage.membership.clone());
        kept.into_iter().fold(effective, newer_membership)
    }

    /// Makes this member intact, because it has caught up.
    ///
    /// # Errors
    /// Fails if its damaged files, which would mark it as damaged again, cannot be deleted.
    async fn finish_rejoin(&self) -> Result<(), Error> {
        let was_damaged = self.is_damaged();
        if was_damaged {
            let storage = self.storage.clone();
            let data_dir = self.data_dir.clone();
            let executor = storage.executor();
            executor.call(move || damaged::remove(storage.as_ref(), &data_dir)).await??;
        }
        *self.recovery.lock() = Some(Recovery { at: Instant::now(), was_damaged });
        self.phase.send_replace(Phase::Intact);
        self.damage.lock().take();
        Ok(())
    }

    /// Describes the rollback and its remedy until this member has caught up. The message follows the member's name.
    pub fn problem(&self) -> Option<Problem> {
        if self.is_intact() {
            return None;
        }
        let Some(reason) = self.damage.lock().as_ref().map(|damage| damage.reason.clone()) else {
            return Some(Problem::new(Code::MasterRolledBack, MESSAGE, REMEDY));
        };
        let message = format!("has a damaged Raft log, so it does not vote: {reason}");
        Some(Problem::new(Code::MasterDamaged, message, DAMAGE_REMEDY))
    }

    /// Fails with `FAILED_PRECONDITION` if this member must not acknowledge the leader of `term`.
    pub fn check_leader(&self, term: u64) -> Result<(), Status> {
        self.require(self.phase().may_follow(term))
    }

    /// Fails with `FAILED_PRECONDITION` if this member must not acknowledge any leader.
    pub fn check_any_leader(&self) -> Result<(), Status> {
        self.check_leader(u64::MAX)
    }

    /// Returns the denial of a vote or pre-vote that this member must not grant, or `None` if openraft may decide.
    pub fn deny(&self, request: &VoteRequest<RaftTypes>) -> Option<VoteResponse<RaftTypes>> {
        if self.phase().may_vote(Position { term: request.vote.leader_id.term, entry: request.last_log_id }) {
            return None;
        }
        let own = self.log.vote().unwrap_or_else(|| RaftVote::new(0, self.id));
        Some(VoteResponse::new(own, self.log.last(), false))
    }

    fn require(&self, is_allowed: bool) -> Result<(), Status> {
        if is_allowed {
            return Ok(());
        }
        Err(Status::failed_precondition(format!("member {} was rolled back and has not caught up yet", self.id)))
    }

    /// Returns the encoded Raft message `body` with this member's report.
    pub fn attach(&self, body: &[u8]) -> Bytes {
        self.report().append_to(body)
    }

    /// Like [`Self::attach`], but also tells a rolled-back `caller` the current members, which it may not know.
    /// `impaired` is [`Report::impaired`].
    pub fn attach_for(&self, caller: &Report, impaired: bool, body: &[u8]) -> Bytes {
        let membership = self.metrics.get().filter(|_| caller.rolled_back).map(|metrics| {
            let last_membership = StoredMembership::clone(&metrics.borrow_watched().membership_config);
            wire::encode_snapshot_meta(&SnapshotMeta { last_log_id: None, last_membership }, None)
        });
        Report { membership, impaired, ..self.report() }.append_to(body)
    }

    /// Takes in the report of a received Raft message and returns it. It is empty if the message has none.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the message is malformed.
    pub fn receive(&self, body: &Bytes) -> Result<Report, Status> {
        let report = Report::decode(body.clone()).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut table = self.table.lock();
        for (member, acknowledged) in rows(&report) {
            if member == self.id && self.is_intact() && self.has_lost(&table, acknowledged) && is_enabled() {
                let last = self.log.last();
                self.phase.send_replace(if table.has_created(last) { Phase::Resumed } else { Phase::Waiting });
                tracing::error!(?acknowledged, ?last, reported_by = report.author, "this master was rolled back");
            }
            self.raise(&mut table, member, acknowledged);
        }
        Ok(report)
    }

    fn has_lost(&self, table: &Table, acknowledged: Position) -> bool {
        let term = self.log.vote().map_or(0, |vote| vote.leader_id.term);
        // An installed snapshot reaches the state before the log.
        let applied_next = self.published.applied.borrow().next;
        let lacks_entry =
            acknowledged.entry.is_some_and(|entry| self.log.last() < Some(entry) && applied_next <= entry.index);

        // A resumed leader may have filled its log again, but it is the only source of the rows of its term.
        let is_own_row = table.led_term == Some(acknowledged.term) && table.has_created(acknowledged.entry);
        let forgot_row = is_own_row && table.get(self.id).entry < acknowledged.entry;

        term < acknowledged.term || lacks_entry || forgot_row
    }

    fn raise(&self, table: &mut Table, member: MemberId, position: Position) {
        let merged = table.get(member).merge(position);
        if table.rows.insert(member, merged) != Some(merged) {
            self.table_changed.notify_one();
        }
    }

    /// Drops the rows of removed members, and adds the replication progress if this member leads.
    fn refresh(&self, metrics: &RaftMetrics<RaftTypes>) {
        let mut table = self.table.lock();
        table.rows.retain(|id, _| *id == self.id || metrics.membership_config.get_node(id).is_some());
        if metrics.state != ServerState::Leader {
            return;
        }

        let term = metrics.current_term;
        table.led_term = Some(term);
        for (member, matched) in metrics.replication.iter().flatten().filter(|(_, matched)| matched.is_some()) {
            let entry = std::cmp::min(*matched, metrics.local_committed);
            self.raise(&mut table, *member, Position { term, entry });
        }
    }

    fn report(&self) -> Report {
        if let Some(metrics) = self.metrics.get() {
            self.refresh(&metrics.borrow_watched());
        }

        let table = self.table.lock();
        let phase = self.phase();
        let acknowledged = table.rows.iter().map(|(member, position)| Acknowledged {
            member: *member,
            term: position.term,
            entry: position.entry.map(Into::into),
        });
        Report {
            acknowledged: acknowledged.collect(),
            author: self.id,
            rolled_back: phase != Phase::Intact,
            resumed: phase == Phase::Resumed,
            membership: None,
            damaged: self.is_damaged(),
            impaired: false,
        }
    }
}
