//! The simulation's history and its checkers. Some invariants are checked as events happen, by the methods of
//! `SimulationChecker`. The others are checked at the end on the whole history, and each has an entry in [`ALL`].

mod changes;
pub(crate) mod linearizability;
mod lists;
mod order;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use state::{Revision, State};
use tokio_util::sync::CancellationToken;

use super::trace::SimulationTrace;
use super::workloads::registers;
use changes::ChangeChecker;

/// Maximum number of violations that are reported in full. The rest are only counted.
const MAX_REPORTED_VIOLATIONS: usize = 20;

/// An invariant of a simulation's whole history. Its function returns a description of each violation.
struct SimHistoryInvariant {
    name: &'static str,
    check: fn(&SimulationHistory) -> Vec<String>,
}

const ALL: &[SimHistoryInvariant] = &[
    SimHistoryInvariant { name: "what was acknowledged stays", check: order::check_acknowledged_writes },
    SimHistoryInvariant { name: "what certainly failed did nothing", check: order::check_failed_writes },
    SimHistoryInvariant { name: "nothing happens twice", check: order::check_no_duplicate_writes },
    SimHistoryInvariant { name: "revisions follow the order of calls", check: order::check_real_time_order },
    SimHistoryInvariant { name: "an answer is true at its revision", check: order::check_responses },
    SimHistoryInvariant { name: "a deposed leader writes nothing", check: order::check_terms_increase },
    SimHistoryInvariant { name: "a follower sees every change once and in order", check: check_watchers },
    SimHistoryInvariant { name: "histories are linearizable", check: linearizability::histories_are_linearizable },
    SimHistoryInvariant { name: "lists are linearizable", check: lists::lists_are_linearizable },
];

/// One change to an object, as a watcher in the simulation received it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimWatchEvent {
    pub revision: Revision,
    /// Name of the object, in the same form as in a client operation.
    pub name: String,
    /// The new value, or `None` if the object was deleted.
    pub value: Option<String>,
    /// The invariants of `control::invariants` that the change itself violates.
    pub violations: Vec<String>,
}

/// A request that a simulated client makes on a register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOperation {
    Read,
    /// Reads only whether the register exists. The value in the response means nothing.
    Exists,
    Write(String),
    /// Writes the value only if the register does not exist.
    Create(String),
    /// Compare-and-swap: writes the second value only if the register is still the version that held the first.
    Swap(String, String),
    Delete,
    /// Lists all registers of a scope; see [`is_listed`].
    List,
}

impl RegisterOperation {
    /// Returns the value that the request writes. No other request writes the same value.
    pub fn written_value(&self) -> Option<&str> {
        match self {
            Self::Write(value) | Self::Create(value) | Self::Swap(_, value) => Some(value),
            Self::Read | Self::Exists | Self::Delete | Self::List => None,
        }
    }
}

/// The response to a simulated client's request on a register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterResult {
    Value(Option<String>, Revision),
    /// The read returned this value, at an unknown revision.
    ValueWithoutRevision(Option<String>),
    /// The list returned these names and values, sorted by name, at this revision.
    Listed(Vec<(String, String)>, Revision),
    /// The write succeeded at this revision.
    Done(Revision),
    /// The write succeeded at an unknown revision.
    DoneWithoutRevision,
    /// A precondition failed, or there was nothing to delete, at this revision.
    Rejected(Revision),
    /// A precondition failed at an unknown revision.
    RejectedWithoutRevision,
    /// The request certainly had no effect.
    Failed,
    Unknown,
}

/// One request of a client with its response. The start and end times are positions in one total order.
#[derive(Clone, Debug)]
pub struct LinearizabilityHistoryOperation {
    pub client: String,
    /// Name of the object, or the scope of a list. It is `TOPIC/NAME`, or just the name for objects written directly to
    /// the store.
    pub name: String,
    pub call: RegisterOperation,
    pub begun: u64,
    pub ended: Option<u64>,
    pub response: RegisterResult,
}

/// Returns the topic of an object or watcher, which is the prefix of its name. A watcher sees the changes of one topic.
fn topic(name: &str) -> &str {
    name.split_once('/').map_or("", |(topic, _)| topic)
}

/// Returns whether a list of `scope` includes the named object. `configmaps/` lists its whole topic, and the empty
/// scope lists the registers.
fn is_listed(scope: &str, name: &str) -> bool {
    if scope.is_empty() { registers::is_register(name) } else { name.starts_with(scope) }
}

#[derive(Default)]
struct SimWatcherProgress {
    position: Revision,
    revisions: Vec<Revision>,
    /// The ranges of revisions that were compacted before the watcher reached them.
    skipped: Vec<(Revision, Revision)>,
}

/// Everything that was observed during a simulation: leaders, states, watch events and client operations.
#[derive(Default)]
pub struct SimulationHistory {
    violations: Vec<String>,
    leaders: BTreeMap<u64, u64>,
    /// The term, revision and state hash at each log index.
    states: BTreeMap<u64, (u64, Revision, u128)>,
    changes: ChangeChecker,
    events: BTreeMap<Revision, SimWatchEvent>,
    followers: BTreeMap<String, SimWatcherProgress>,
    operations: Vec<LinearizabilityHistoryOperation>,
    logical_time: u64,
}

/// Records the history of a simulation and checks its invariants, both as events happen and at the end.
pub struct SimulationChecker {
    trace: Arc<SimulationTrace>,
    record: Mutex<SimulationHistory>,
    /// Cancelled at the first violation, which ends the simulation because later events mean little.
    pub violated: CancellationToken,
}

impl SimulationChecker {
    /// Creates a checker with an empty history. Violations are also written to `trace`.
    pub fn new(trace: Arc<SimulationTrace>) -> Arc<Self> {
        Arc::new(Self { trace, record: Mutex::default(), violated: CancellationToken::new() })
    }

    fn record(&self) -> MutexGuard<'_, SimulationHistory> {
        self.record.lock()
    }

    /// Records a violation of the named invariant and ends the simulation.
    pub fn report_violation(&self, invariant: &str, what: String) {
        self.add_violation(&mut self.record(), invariant, what);
    }

    fn add_violation(&self, record: &mut SimulationHistory, invariant: &str, what: String) {
        self.trace.log(format_args!("BROKEN {invariant}: {what}"));
        record.violations.push(format!("{invariant}: {what}"));
        self.violated.cancel();
    }

    /// Records that a member leads in a term, and checks that no other member did.
    pub fn record_leader(&self, term: u64, id: u64) {
        let mut record = self.record();
        let first = *record.leaders.entry(term).or_insert(id);
        if first != id {
            self.add_violation(&mut record, "one leader per term", format!("m{first} and m{id} lead term {term}"));
        }
    }

    /// Records a state that a member has published, and checks it against the other members' states and the invariants
    /// on changes.
    pub fn record_state(&self, state: &State) {
        let at = state.applied();
        let here = (state.applied().term, state.revision(), state.hash());
        let mut record = self.record();
        let first = *record.states.entry(at.index).or_insert(here);
        if first != here {
            let what = format!("at entry {}: {first:?} and {here:?}", at.index);
            self.add_violation(&mut record, "replicas are equal at equal positions", what);
        }
        for (invariant, what) in record.changes.check_new_changes(state, self.trace.now()) {
            self.add_violation(&mut record, invariant, what);
        }
    }

    /// Returns the revision from which a watcher resumes.
    pub fn watch_position(&self, follower: &str) -> Revision {
        self.record().followers.get(follower).map_or(0, |follower| follower.position)
    }

    /// Records that a watcher received these changes and has now seen everything up to `position`.
    pub fn record_watch_events(&self, follower: &str, rows: Vec<SimWatchEvent>, position: Revision) {
        let mut record = self.record();
        for seen in rows {
            for broken in &seen.violations {
                self.add_violation(&mut record, "a change keeps the invariants", broken.clone());
            }
            let first = record.events.entry(seen.revision).or_insert_with(|| seen.clone()).clone();
            if first != seen {
                let what = format!("{follower} sees {seen:?}, another saw {first:?}");
                self.add_violation(&mut record, "a revision is one change", what);
            }
            record.followers.entry(follower.to_owned()).or_default().revisions.push(seen.revision);
        }
        record.followers.entry(follower.to_owned()).or_default().position = position;
    }

    /// Records that a watcher skipped to revision `to` because the history was compacted.
    pub fn record_watch_gap(&self, follower: &str, to: Revision) {
        let mut record = self.record();
        let follower = record.followers.entry(follower.to_owned()).or_default();
        follower.skipped.push((follower.position, to));
        follower.position = to;
    }

    /// Records the start of a client operation and returns its index, which is passed to `end`.
    pub fn begin(&self, client: &str, name: &str, call: RegisterOperation) -> usize {
        let mut record = self.record();
        let begun = record.logical_time;
        record.logical_time += 1;
        let client = client.to_owned();
        let name = name.to_owned();
        record.operations.push(LinearizabilityHistoryOperation {
            client,
            name,
            call,
            begun,
            ended: None,
            response: RegisterResult::Unknown,
        });
        record.operations.len() - 1
    }

    /// Records the response to the operation with the given index.
    pub fn end(&self, operation: usize, response: RegisterResult) {
        let mut record = self.record();
        let ended = record.logical_time;
        record.logical_time += 1;
        let operation = &mut record.operations[operation];
        let client = &operation.client;
        let name = &operation.name;
        let call = &operation.call;
        self.trace.log(format_args!("{client} {name} {call:?}: {response:?}"));
        (operation.ended, operation.response) = (Some(ended), response);
    }

    /// Returns the number of operations that were acknowledged or rejected, and the number with an unknown outcome.
    pub fn operation_counts(&self) -> (u64, u64) {
        let record = self.record();
        let unknown = record.operations.iter().filter(|one| one.response == RegisterResult::Unknown).count() as u64;
        let failed = record.operations.iter().filter(|one| one.response == RegisterResult::Failed).count() as u64;
        (record.operations.len() as u64 - unknown - failed, unknown)
    }

    /// Checks the whole history, unless a violation ended the simulation early. Returns the descriptions of all
    /// violations.
    pub fn check_history(&self) -> Vec<String> {
        let mut record = self.record();
        for invariant in ALL.iter().filter(|_| !self.violated.is_cancelled()) {
            for what in (invariant.check)(&record) {
                record.violations.push(format!("{}: {what}", invariant.name));
            }
        }
        let more = record.violations.len().saturating_sub(MAX_REPORTED_VIOLATIONS);
        let mut reported: Vec<String> = record.violations.iter().take(MAX_REPORTED_VIOLATIONS).cloned().collect();
        if more > 0 {
            reported.push(format!("and {more} more"));
        }
        reported
    }
}

fn check_watchers(record: &SimulationHistory) -> Vec<String> {
    let mut found = Vec::new();
    for (name, follower) in &record.followers {
        let skipped = |revision: &Revision| follower.skipped.iter().any(|(from, to)| revision > from && revision <= to);
        let expected: Vec<Revision> = record
            .events
            .range(..=follower.position)
            .filter(|(_, seen)| topic(&seen.name) == topic(name))
            .map(|(revision, _)| *revision)
            .filter(|at| !skipped(at))
            .collect();
        if follower.revisions != expected {
            let at = follower.revisions.iter().zip(&expected).take_while(|(one, other)| one == other).count();
            let saw = follower.revisions.get(at);
            let should = expected.get(at);
            found.push(format!("{name}: after {at} changes it saw revision {saw:?}, others {should:?}"));
        }
    }
    found
}

#[cfg(test)]
mod tests;
