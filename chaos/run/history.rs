//! The history of a run, with timestamps from one monotonic clock: client operations, faults, leadership, watch events
//! and pod observations. The checkers evaluate it.
//!
//! **Invariant:** an operation is recorded before its request is sent, and its end after the response arrived. An
//! operation without a definite response stays unknown.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

use super::sequence::StepResult;

/// Microseconds since the run began.
pub type Micros = u64;

/// A revision of the cluster state, as in `resourceVersion`.
pub type ObservedRevision = u64;

/// The request that a workload client made. Each value is written only once, so a value identifies its write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientRequest {
    /// Reads one object.
    Read,
    /// Reads only whether one object exists.
    Exists,
    /// Lists all objects of the workload.
    List,
    Create(String),
    Write(String),
    /// Compare-and-swap: writes the second value only if the object is still the version that held the first.
    Swap(String, String),
    Delete,
    /// Adds to a counter, provided that it is unchanged since the client read it.
    Add(i64),
    /// Appends to a list, provided that it is unchanged since the client read it.
    Append(u64),
    Acquire,
    Release,
    /// Sets the replica count of a Deployment or StatefulSet, and the number of its pod template.
    Scale(u32, u64),
}

impl ClientRequest {
    /// Returns whether the request changes the state if it succeeds.
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Read | Self::Exists | Self::List)
    }
}

/// The result of a workload client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The write succeeded at this revision.
    Done(ObservedRevision),
    /// The read returned this value and revision. `None` means that the object does not exist.
    Value(Option<String>, ObservedRevision),
    /// The list returned these object names, sorted, at this revision.
    Names(Vec<String>, ObservedRevision),
    /// A precondition failed. The request had no effect, and the rejection reveals something about the state.
    #[serde(rename = "refused")]
    Rejected(String),
    /// The request certainly had no effect. The text begins with the HTTP status, if there was a response.
    Failed(String),
    Unknown(String),
}

impl Outcome {
    /// Returns whether the request succeeded.
    pub fn is_ok(&self) -> bool {
        matches!(self, Self::Done(_) | Self::Value(..) | Self::Names(..))
    }

    /// Returns whether the response had the status 507, with which a full store or disk rejects a write.
    pub fn is_insufficient_storage(&self) -> bool {
        matches!(self, Self::Failed(status) if status.starts_with("507 "))
    }
}

/// One request of a workload client, with its start time, end time and outcome.
#[derive(Clone, Debug, Serialize)]
pub struct Operation {
    pub workload: &'static str,
    pub client: String,
    /// Name of the master that received the request.
    pub on: String,
    pub object: String,
    pub call: ClientRequest,
    pub begun: Micros,
    /// Time of the response, or `None` if there was none before the run ended.
    pub ended: Option<Micros>,
    pub outcome: Outcome,
}

impl Operation {
    /// Returns whether this is a write that the API acknowledged.
    pub fn is_acknowledged_write(&self) -> bool {
        self.call.is_write() && matches!(self.outcome, Outcome::Done(_))
    }

    /// Returns whether it is unknown if the request took effect.
    pub fn is_unknown(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown(_))
    }

    /// Returns the time of the response, or the maximum time if there was none.
    pub fn end(&self) -> Micros {
        self.ended.unwrap_or(Micros::MAX)
    }
}

/// A fault that a nemesis injected, as recorded in the history.
#[derive(Clone, Debug, Serialize)]
pub struct RecordedFault {
    pub nemesis: &'static str,
    /// Description of the fault and its victims.
    pub what: String,
    pub begun: Micros,
    /// Time at which the fault was healed.
    pub ended: Option<Micros>,
    /// Whether the fault affected the leader at that time.
    pub leader: bool,
    /// Whether the fault was actually injected.
    #[serde(rename = "came_off")]
    pub effective: bool,
}

/// A restore of the cluster from a snapshot, or its recovery from a damaged log. Writes acknowledged between `saved`
/// and `restored` may be missing after `lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RecordedSnapshotRestore {
    /// Time at which the snapshot was requested, or the last write that a recovery keeps.
    pub saved: Micros,
    /// Time at which the last master of the old cluster was gone.
    pub lost: Micros,
    /// A time before the restored cluster could respond. No master responds between `lost` and this time.
    #[serde(rename = "anew")]
    pub restored: Micros,
}

/// A master's leadership status according to its own metrics, recorded whenever it changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LeadershipStatus {
    pub at: Micros,
    pub master: String,
    #[serde(rename = "answers")]
    pub reachable: bool,
    pub leads: bool,
    pub term: u64,
}

/// A change to an object, as a watch client received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecordedWatchEvent {
    pub revision: ObservedRevision,
    pub object: String,
    /// The new value, or `None` if the object was deleted.
    pub value: Option<String>,
}

/// The changes that one watch client received, as segments that must each be free of gaps.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WatchHistory {
    pub parts: Vec<WatchSegment>,
    /// Number of times that the client switched to another master.
    pub moves: usize,
}

/// A range of revisions that a watch client followed without interruption, with the changes that it received.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WatchSegment {
    /// The revision after which the watch started.
    pub after: ObservedRevision,
    /// The revision up to which the client must have seen every change.
    pub until: ObservedRevision,
    pub changes: Vec<RecordedWatchEvent>,
}

/// One response to a list request with a `limit`.
#[derive(Clone, Debug, Serialize)]
pub struct Page {
    /// Name of the master that sent it.
    pub on: String,
    pub revision: ObservedRevision,
    /// The name and revision of each object.
    pub items: Vec<(String, ObservedRevision)>,
}

/// All pages of one list, in the order of their continue tokens.
#[derive(Clone, Debug, Serialize)]
pub struct PagedList {
    pub client: String,
    /// Time at which the first page was requested.
    pub begun: Micros,
    pub pages: Vec<Page>,
}

/// A 410 Gone for a watch or a continue token.
#[derive(Clone, Debug, Serialize)]
pub struct Expiry {
    pub client: String,
    /// Name of the master that sent it.
    pub on: String,
    pub revision: ObservedRevision,
    /// Time at which the client sent the request that gave it the revision.
    pub since: Micros,
    pub at: Micros,
}

/// The node and phase of a pod at one time, as reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PodObservation {
    pub at: Micros,
    pub uid: String,
    pub name: String,
    pub node: String,
    pub phase: String,
    /// Whether the pod has a deletion timestamp.
    pub ending: bool,
}

/// A container that ran more than once at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ObservedDuplicateContainer {
    pub at: Micros,
    pub description: String,
    /// The distinct uids of the containers' pods. There are several if the pods share a StatefulSet's ordinal.
    pub pod_uids: Vec<String>,
}

/// The objects and containers of the cluster after the faults are healed and it has converged.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FinalState {
    /// For each master, the uid and revision of every object that it lists.
    pub views: BTreeMap<String, BTreeMap<String, String>>,
    /// All objects, as listed by the first master.
    pub objects: Vec<ObjectSummary>,
    /// For each Deployment and StatefulSet, the desired replica count and the number of its pods that match the
    /// template and are ready.
    pub replicas: BTreeMap<String, (u64, u64)>,
    /// By resource, how each ReplicaSet, StatefulSet, DaemonSet and Job differs from its pods, if it does.
    pub workloads: BTreeMap<&'static str, Vec<Option<String>>>,
    /// The names of the running pods, by uid.
    pub pods: BTreeMap<String, String>,
    /// The pod uid and name of each running Docker container; a sandbox has an empty name. Empty if there is no
    /// container runtime.
    pub containers: Vec<(String, String)>,
    /// Whether a container runtime was available for inspection.
    pub engines: bool,
}

/// The identity, owners and exclusive allocations of an API object in the final state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ObjectSummary {
    /// The plural resource name, such as `pods`.
    pub resource: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// The uids of the object's owners.
    pub owners: Vec<String>,
    /// The node that a pod is bound to. Empty for other objects.
    pub node: String,
    /// Descriptions of the object's exclusive allocations: ClusterIP, node ports or pod CIDR.
    #[serde(rename = "claims")]
    pub allocations: Vec<String>,
}

impl ObjectSummary {
    /// Returns the resource, namespace and name, for messages.
    pub fn name(&self) -> String {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        format!("{} {}{slash}{}", self.resource, self.namespace, self.name)
    }
}

/// The startup time of one pod of the `bystander` workload.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StartupSample {
    pub name: String,
    pub begun: Micros,
    /// The time until it was Ready, or until the wait ended without that.
    pub waited: Micros,
    pub is_ready: bool,
}

/// The observations of a run with a hostile tenant.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TenantObservations {
    /// The number of the hostile tenant's objects that the API accepted.
    pub hostile_objects: usize,
    pub pod_starts: Vec<StartupSample>,
    /// For each machine, the pid and start time of its `hactl run` process before the attacks, if it was running.
    pub processes_before: BTreeMap<String, Option<String>>,
    pub processes_after: BTreeMap<String, Option<String>>,
}

/// The workloads and nemeses that a run was configured with. A checker that had nothing to check passes only if no
/// input was expected.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RunConfig {
    pub workloads: Vec<&'static str>,
    pub nemeses: Vec<&'static str>,
    pub nodes: bool,
}

/// Everything that was recorded during a chaos run; the input of the checkers.
#[derive(Clone, Debug, Default, Serialize)]
pub struct History {
    pub intended: RunConfig,
    #[serde(skip)]
    pub operations: Vec<Operation>,
    pub faults: Vec<RecordedFault>,
    /// The measurements of a fixed sequence of faults.
    pub steps: Vec<StepResult>,
    #[serde(rename = "seats")]
    pub leadership: Vec<LeadershipStatus>,
    /// The times at which a master's metrics showed that it had installed another snapshot.
    pub installed_snapshots: Vec<Micros>,
    pub restores: Vec<RecordedSnapshotRestore>,
    pub followers: BTreeMap<String, WatchHistory>,
    pub paged_lists: Vec<PagedList>,
    pub expiries: Vec<Expiry>,
    pub pods: Vec<PodObservation>,
    #[serde(rename = "rest")]
    pub final_state: FinalState,
    /// Number of times that running containers were inspected during the faults.
    #[serde(rename = "looks")]
    pub container_inspections: usize,
    /// The containers that were found running more than once.
    #[serde(rename = "doubles")]
    pub duplicate_containers: Vec<ObservedDuplicateContainer>,
    /// For each Job that completed during the run, how it differed from its pods, or `None` if it did not.
    pub completed_jobs: BTreeMap<String, Option<String>>,
    pub tenants: TenantObservations,
    /// For each master with a memory limit, the number of processes that the kernel killed during the run.
    pub oom_kills: BTreeMap<String, u64>,
    /// Violations that the runner or a nemesis found itself, such as a cluster that did not recover.
    #[serde(rename = "found")]
    pub violations: Vec<String>,
    /// Time from which faults could be injected.
    pub faults_from: Micros,
    pub healed: Micros,
    pub ended: Micros,
}

/// Thread-safe recorder of a chaos run, with the run's clock.
pub struct Recorder {
    begun: Instant,
    record: Mutex<History>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self { begun: Instant::now(), record: Mutex::default() }
    }
}

impl Recorder {
    /// Returns the time since the run began, in microseconds.
    pub fn now(&self) -> Micros {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(Micros::MAX)
    }

    /// Locks and returns the recorded data.
    pub fn record(&self) -> MutexGuard<'_, History> {
        self.record.lock()
    }

    /// Records the start of an operation and returns its index, which is passed to `end`.
    pub fn begin(&self, workload: &'static str, client: &str, on: &str, object: &str, call: ClientRequest) -> usize {
        let mut record = self.record();
        let operation = Operation {
            workload,
            client: client.to_owned(),
            on: on.to_owned(),
            object: object.to_owned(),
            call,
            begun: self.now(),
            ended: None,
            outcome: Outcome::Unknown("the run ended".to_owned()),
        };
        record.operations.push(operation);
        record.operations.len() - 1
    }

    /// Records the outcome and end time of the operation with index `number`.
    pub fn end(&self, number: usize, outcome: Outcome) {
        let mut record = self.record();
        let now = self.now();
        let operation = &mut record.operations[number];
        (operation.ended, operation.outcome) = (Some(now), outcome);
    }

    /// Records an injected fault and returns its index.
    pub fn record_fault(&self, fault: RecordedFault) -> usize {
        let mut record = self.record();
        record.faults.push(fault);
        record.faults.len() - 1
    }

    /// Records the start of the fault phase and the run's configuration.
    pub fn record_intent(&self, from: Micros, intended: RunConfig) {
        let mut record = self.record();
        (record.faults_from, record.intended) = (from, intended);
    }

    /// Records that the fault with the given index was healed.
    pub fn record_healed(&self, fault: usize) {
        let now = self.now();
        self.record().faults[fault].ended = Some(now);
    }

    /// Returns the number of restores from a snapshot so far. Workloads use new objects after each restore.
    pub fn restores(&self) -> usize {
        self.record().restores.len()
    }

    /// Prints and records a violation that was found outside the checkers.
    pub fn record_violation(&self, what: String) {
        eprintln!("{:>8.1} s  BROKEN {what}", self.now() as f64 / 1e6);
        self.record().violations.push(what);
    }

    /// Returns the earliest end time of an acknowledged write that began at or after `since`.
    pub fn accepted_after(&self, since: Micros) -> Option<Micros> {
        let record = self.record();
        // Operations are ordered by their start time.
        let from = record.operations.partition_point(|one| one.begun < since);
        record.operations[from..].iter().filter(|one| one.is_acknowledged_write()).filter_map(|one| one.ended).min()
    }

    /// Returns the number of acknowledged writes so far.
    pub fn acknowledged(&self) -> usize {
        self.record().operations.iter().filter(|one| one.is_acknowledged_write()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_without_a_response_is_unknown() {
        let history = Recorder::default();
        let first = history.begin("w", "c", "m", "o", ClientRequest::Write("1".into()));
        let second = history.begin("w", "c", "m", "o", ClientRequest::Read);
        history.end(second, Outcome::Value(None, 1));
        let record = history.record();
        assert!(record.operations[first].is_unknown() && record.operations[first].ended.is_none());
        assert!(record.operations[second].begun >= record.operations[first].begun);
        assert!(record.operations[second].end() >= record.operations[second].begun);
    }
}
