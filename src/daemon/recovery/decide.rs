//! Decides whether a restore, a recovery or a replacement may go ahead, and with what. Pure.

use std::path::PathBuf;

use control::recovery::{self, Changes};
use jiff::Timestamp;
use master::membership::{copies, epoch};
use master::snapshot::SnapshotFileHeader;
use problem::{Code, Problem};
use state::State;

use super::Refusal;
use super::masters::Answer;
use crate::installation::{Installation, InstalledMasterConfig};

/// What is known about this machine, and what the masters say.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The data directory.
    pub data_dir: PathBuf,
    /// `None` on a machine that belongs to no cluster.
    pub installation: Option<Installation>,
    /// The highest epoch that this machine has belonged to or heard of.
    pub known_epoch: u64,
    /// Whether hactl runs on the data directory.
    pub is_running: bool,
    /// Whether its master has stopped with an error. The process of a node outlives it.
    pub has_master_failed: bool,
    /// Whether a restore has begun to replace the database, and has not finished.
    pub is_restore_interrupted: bool,
    /// The same for a recovery.
    pub is_recovery_interrupted: bool,
    /// The masters that respond, this one included. The most authoritative comes first.
    pub answers: Vec<Answer>,
}

impl Facts {
    /// Returns this machine's installation and its master, if it has one.
    pub fn master(&self) -> Option<(&Installation, &InstalledMasterConfig)> {
        self.installation.as_ref().and_then(|installation| Some((installation, installation.master.as_ref()?)))
    }

    /// Returns the answers of the other machines.
    pub fn others(&self) -> impl Iterator<Item = &Answer> {
        let own = self.master().map(|(_, role)| role.advertise_api.as_str());
        self.answers.iter().filter(move |answer| Some(answer.address.as_str()) != own)
    }

    fn epoch(&self) -> u64 {
        self.installation.as_ref().map_or(0, |installation| installation.epoch)
    }

    /// Returns the leader that other masters of this or a later epoch follow.
    fn other_leader(&self) -> Option<String> {
        self.others().filter(|answer| answer.status.epoch >= self.epoch()).find_map(Answer::leader).map(str::to_owned)
    }

    fn reject_served_since_interruption(&self) -> Result<(), Refusal> {
        let dir = self.data_dir.clone();
        self.other_leader().map_or(Ok(()), |leader| Err(Refusal::ServedSinceInterruption { leader, dir }))
    }

    fn reject_other_leader(&self) -> Result<(), Refusal> {
        let dir = self.data_dir.clone();
        self.other_leader().map_or(Ok(()), |leader| Err(Refusal::AnotherLeads { leader, dir }))
    }
}

/// A state that the cluster had before the restore.
#[derive(Clone)]
pub struct KnownState {
    /// The state.
    pub state: State,
    /// Its epoch.
    pub epoch: u64,
    /// Whether no master can have had a later one.
    pub is_latest: bool,
}

/// How a snapshot relates to the cluster as it is now.
#[derive(Default)]
pub struct SnapshotFacts {
    /// Whether the snapshot has other CAs than this machine.
    pub has_other_issuers: bool,
    /// The addresses of other masters that run and trust this machine's CAs.
    pub running: Vec<String>,
    /// The addresses at which the cluster has a leader, if this machine is no master.
    pub serving: Vec<String>,
    /// The cluster's current state, if it can be read without stopping hactl.
    pub known: Option<KnownState>,
}

/// What the operator is shown before a restore.
#[derive(Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// What it takes back, or `None` if the current state is not known.
    pub changes: Option<Changes>,
    /// Whether the CAs may go back, so that every other machine must rejoin.
    pub reverts_issuers: bool,
}

/// Decides whether the snapshot with this header and `saved` state may be restored here.
///
/// # Errors
/// Fails if it does not fit this machine, or another part of the cluster would go on beside the restored one.
pub fn restore(
    facts: &Facts,
    (header, saved): (&SnapshotFileHeader, &State),
    snapshot: &SnapshotFacts,
    is_rehearsal: bool,
    now: Timestamp,
) -> Result<RestorePlan, Refusal> {
    if let Some(Installation { cluster_id, name, .. }) = &facts.installation {
        if *cluster_id != header.cluster_id {
            let dir = facts.data_dir.clone();
            let saved = header.cluster_id.clone();
            return Err(Refusal::SnapshotOfOtherCluster { dir, own: cluster_id.clone(), name: name.clone(), saved });
        }
        if is_rehearsal {
            return Err(Refusal::RehearsalInPlace);
        }
    }
    if saved.is_obsolete() || saved.version() > state::VERSION {
        return Err(Refusal::StateVersion(saved.version()));
    }
    if facts.is_restore_interrupted {
        facts.reject_served_since_interruption()?;
    }
    if !snapshot.serving.is_empty() && !is_rehearsal {
        return Err(Refusal::StillServes(snapshot.serving.join(", ")));
    }
    if let Some(later) = facts.others().find(|answer| answer.status.epoch > facts.epoch() && answer.leader().is_some())
    {
        return Err(Refusal::AlreadyRestored(later.address.clone()));
    }

    let known = snapshot.known.as_ref().filter(|known| is_usable(known, header));
    // A master can be told of the new epoch only under its own CAs.
    let reverts_issuers = snapshot.has_other_issuers && known.is_none();
    if reverts_issuers && !snapshot.running.is_empty() {
        return Err(Refusal::WouldNotNotice(snapshot.running.join(", ")));
    }
    let changes = known.map(|known| Changes::new(saved, &known.state, &restored_state(saved, Some(known), now)));
    Ok(RestorePlan { changes, reverts_issuers })
}

/// Returns whether a state can tell what has happened since the snapshot with this header.
pub fn is_usable(known: &KnownState, header: &SnapshotFileHeader) -> bool {
    epoch::is_later_than(&known.state, known.epoch, header)
}

/// Returns the state with which the new epoch begins. `known` must be [usable](is_usable).
pub fn restored_state(saved: &State, known: Option<&KnownState>, now: Timestamp) -> State {
    let seed = now.as_nanosecond() as u64;
    let mut cx = control::Services::default().context(saved, now, seed, Default::default());
    let mut state = known.map_or_else(|| saved.clone(), |known| recovery::merge(saved, &known.state, &mut cx));
    if !known.is_some_and(|known| known.is_latest) {
        recovery::release_locks(&mut state, &cx);
    }
    state
}

/// Decides whether a recovery may stop this machine's master and read its data. The operator may give up the later
/// epoch `discarded`.
///
/// # Errors
/// Fails if this machine is no master, or the cluster has gone on without it, or still works.
pub fn begin_recovery(facts: &Facts, discarded: Option<u64>) -> Result<(), Refusal> {
    let (installation, _) = facts.master().ok_or(Refusal::NoSurvivor)?;
    if facts.known_epoch > installation.epoch {
        if discarded != Some(facts.known_epoch) {
            return Err(Refusal::Superseded { epoch: facts.known_epoch, dir: facts.data_dir.clone() });
        }
        facts.reject_other_leader()?;
    }
    if !facts.is_running {
        return Ok(());
    }

    let Some(answer) = facts.answers.iter().find(|answer| answer.status.epoch >= installation.epoch) else {
        return if facts.has_master_failed { Ok(()) } else { Err(Refusal::NotResponding(facts.data_dir.clone())) };
    };
    // The operator may know of a rollback that no node can prove.
    let is_ahead = |problem: &Problem| matches!(problem.code, Code::DatabaseRolledBack | Code::NodeAhead);
    let problems = rpc::problem::decode(&answer.status.problems);
    let is_rolled_back = answer.status.members.len() == 1 && problems.iter().flat_map(Problem::flatten).any(is_ahead);
    match answer.leader() {
        Some(leader) if !is_rolled_back => Err(Refusal::HasLeader(leader.to_owned())),
        _ => Ok(()),
    }
}

/// This machine's stopped master, as far as its data can be read.
#[derive(Clone, Debug, Default)]
pub struct Survivor {
    /// The number of voters that it knows, itself included.
    pub voters: usize,
    /// Whether it would vote if it was started.
    pub is_intact: bool,
    /// Whether it does not start.
    pub is_quarantined: bool,
    /// Whether any of its files is damaged.
    pub is_damaged: bool,
    /// Whether a node has followed a revision that it lacks.
    pub is_rolled_back: bool,
    /// The other members that it knows.
    pub others: Vec<OtherMember>,
}

/// Another member, as a recovery has probed it.
#[derive(Clone, Debug, Default)]
pub struct OtherMember {
    /// Its name.
    pub name: String,
    /// Whether it votes.
    pub is_voter: bool,
    /// Whether it runs.
    pub is_alive: bool,
    /// Whether it is not known to have lost data.
    pub is_intact: bool,
}

/// Why a recovery is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryCause {
    /// An earlier one has not finished.
    Interrupted,
    /// The only master has gone back in time.
    RolledBack,
    /// No intact majority is left.
    QuorumLost,
}

/// Decides whether this machine's stopped master may become the only member of a new epoch.
///
/// # Errors
/// Fails if that is unsafe or unnecessary.
pub fn recover(facts: &Facts, survivor: &Survivor) -> Result<RecoveryCause, Refusal> {
    if facts.is_recovery_interrupted {
        return facts.reject_served_since_interruption().map(|()| RecoveryCause::Interrupted);
    }
    if survivor.others.is_empty() && survivor.is_rolled_back {
        return Ok(RecoveryCause::RolledBack);
    }
    if facts.known_epoch == facts.epoch() {
        reject_reachable_quorum(survivor)?;
    }
    // It may have lost a change of the members, or another master was recovered already.
    if survivor.is_damaged || survivor.others.iter().any(|other| other.is_alive) {
        facts.reject_other_leader()?;
    }
    Ok(RecoveryCause::QuorumLost)
}

/// Fails if the masters can continue without a recovery once this one is started.
fn reject_reachable_quorum(survivor: &Survivor) -> Result<(), Refusal> {
    let Survivor { voters, is_intact, .. } = *survivor;
    let alive = Vec::from_iter(survivor.others.iter().filter(|other| other.is_voter && other.is_alive));
    let intact = alive.iter().filter(|other| other.is_intact).count() + usize::from(is_intact);
    let running = alive.len() + usize::from(!survivor.is_quarantined);
    if !alive.is_empty() && copies::can_continue(voters, running, intact) {
        let alive = Vec::from_iter(alive.iter().map(|other| other.name.as_str())).join(", ");
        return Err(Refusal::QuorumReachable { alive, voters, is_intact });
    }
    if voters == 1 && survivor.others.is_empty() && is_intact && !survivor.is_damaged {
        return Err(Refusal::OnlyMaster);
    }
    Ok(())
}

/// A request to make this machine's master a new member.
#[derive(Clone, Debug, Default)]
pub struct ReplaceRequest {
    /// The name or ID of the failed master, if it is not this machine's.
    pub dead: Option<String>,
    /// The address of the master to join.
    pub from: Option<String>,
    /// Whether the operator has given a token, so that this machine's credentials are not needed.
    pub has_token: bool,
    /// Whether the master does this by itself, and no operator.
    pub is_automatic: bool,
}

/// What a replacement does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// Nothing, because this master works, or has just rejoined by itself.
    AlreadyMember,
    /// It joins as a new member.
    Join {
        /// The address of the master to ask.
        address: String,
        /// The name or ID of the member that is removed first.
        replaces: Option<String>,
    },
}

/// Decides how this machine's master becomes a member again.
///
/// # Errors
/// Fails without a master to join. An automatic rejoin also fails if an operator has decided otherwise.
pub fn replace(facts: &Facts, request: &ReplaceRequest) -> Result<Replacement, Refusal> {
    let (installation, role) = facts.master().ok_or_else(|| Refusal::OnlyNode(facts.data_dir.clone()))?;
    if is_working_member(facts, installation, role) {
        let is_known = |from: &String| facts.answers.iter().any(|answer| answer.address == *from);
        let means_another = request.dead.as_ref().is_some_and(|dead| *dead != installation.name);
        if means_another || !request.from.iter().all(is_known) {
            return Err(Refusal::Healthy(facts.data_dir.clone()));
        }
        return Ok(Replacement::AlreadyMember);
    }

    // A member of an earlier epoch has been removed already, and its ID may be another member's now.
    let own_id = (facts.known_epoch == installation.epoch).then(|| role.member_id.to_string());
    let replaces = request.dead.clone().or(own_id);
    if let Some(from) = request.from.clone().filter(|_| request.has_token) {
        return Ok(Replacement::Join { address: from, replaces });
    }

    let is_chosen = |answer: &&Answer| request.from.as_ref().is_none_or(|from| *from == answer.address);
    let mut candidates = facts.others().filter(|answer| answer.status.epoch >= facts.known_epoch).filter(is_chosen);
    let answer = candidates.next().ok_or(Refusal::NoMaster)?;
    if answer.leader().is_none() {
        return Err(Refusal::NoLeader);
    }
    if request.is_automatic {
        let name = &installation.name;
        if answer.status.removed_masters.contains(name) {
            return Err(Refusal::Removed(name.clone()));
        }
        if answer.status.members.iter().filter_map(|member| member.member.as_ref()).any(|info| info.name == *name) {
            return Err(Refusal::NameTaken(name.clone()));
        }
    }
    Ok(Replacement::Join { address: answer.address.clone(), replaces })
}

/// Returns whether this machine's master runs in the cluster's epoch, and is healthy or has yet to become a voter.
fn is_working_member(facts: &Facts, installation: &Installation, role: &InstalledMasterConfig) -> bool {
    let Some(Answer { status, .. }) = facts.answers.first().filter(|answer| answer.leader().is_some()) else {
        return false;
    };
    let is_current = status.epoch == installation.epoch && facts.known_epoch == installation.epoch;
    if !facts.is_running || facts.has_master_failed || !is_current {
        return false;
    }

    let own = status.members.iter().find(|one| one.member.as_ref().is_some_and(|info| info.id == role.member_id));
    match own {
        Some(own) if own.voter => own.reachable && own.status.as_ref().is_some_and(|own| own.problems.is_empty()),
        Some(_) => true,
        None => {
            let mut names = status.members.iter().filter_map(|one| one.member.as_ref()).map(|info| &info.name);
            !names.any(|name| *name == installation.name) && !status.removed_masters.contains(&installation.name)
        }
    }
}
