//! Records what this master has seen recently, for `/hactl/v1/history`: samples of the write rate and latency, and a
//! timeline of elections, node failures and upgrades.
//!
//! Every master keeps its own history in memory, so that it is there after a failover and costs no write.
//!
//! **Invariant:** the history has a fixed maximum size, and the work for one change of a Node is constant.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::task;
use consensus::RaftMemberHandle;
use control::object::header::{NodeHeader, NodeReadiness};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use replica::Replica;
use replica::watch::WatchFilter;
use serde_json::{Value, json};
use state::Record;
use state::resource::NODES;
use tokio::time::Instant;

use crate::config::Config;
use crate::peers::members::Members;
use crate::status::rolling as report;
use crate::storage::rolling::{self as operation_record, Operation, OperationPhase, OperationRecord};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of samples: 30 minutes.
const MAX_SAMPLES: usize = 360;
/// Maximum number of timeline entries about nodes, and of other entries. The limits are separate, so that the failure
/// of a large zone does not displace the elections.
const MAX_ENTRIES: usize = 100;

/// The writes of one sample interval.
struct WriteSample {
    time_ms: i64,
    writes_per_second: f64,
    /// The median and the 99th percentile of the commit latency; `None` if nothing was committed.
    latency: Option<[Duration; 2]>,
}

struct TimelineEntry {
    time_ms: i64,
    kind: &'static str,
    subject: String,
    message: String,
}

/// The recent history of the cluster as one master has seen it.
#[derive(Default)]
pub struct ClusterHistory(Mutex<RecordedHistory>);

#[derive(Default)]
struct RecordedHistory {
    samples: VecDeque<WriteSample>,
    node_entries: VecDeque<TimelineEntry>,
    other_entries: VecDeque<TimelineEntry>,
    /// The nodes whose failure was recorded. A new node that becomes Ready has not recovered.
    failed_nodes: BTreeSet<String>,
}

impl ClusterHistory {
    /// Returns the samples and the timeline, oldest first.
    pub fn to_json(&self) -> Value {
        let recorded = self.lock();
        let samples = recorded.samples.iter().map(|sample| {
            let millis = |at: usize| sample.latency.map(|latency| latency[at].as_micros() as f64 / 1e3);
            json!({
                "time": sample.time_ms, "writesPerSecond": (sample.writes_per_second * 100.0).round() / 100.0,
                "writeLatencyP50Ms": millis(0), "writeLatencyP99Ms": millis(1),
            })
        });
        let mut entries = Vec::from_iter(recorded.other_entries.iter().chain(&recorded.node_entries));
        entries.sort_by_key(|entry| entry.time_ms);
        let timeline = entries.iter().map(|entry| {
            json!({"time": entry.time_ms, "type": entry.kind, "subject": entry.subject, "message": entry.message})
        });
        json!({"samples": Vec::from_iter(samples), "timeline": Vec::from_iter(timeline)})
    }

    fn lock(&self) -> MutexGuard<'_, RecordedHistory> {
        self.0.lock()
    }

    fn add_sample(&self, time_ms: i64, writes_per_second: f64, mut latencies: Vec<Duration>) {
        latencies.sort_unstable();
        let percentile = |percent: usize| latencies[(latencies.len() * percent).div_ceil(100) - 1];
        let latency = (!latencies.is_empty()).then(|| [percentile(50), percentile(99)]);
        push(&mut self.lock().samples, MAX_SAMPLES, WriteSample { time_ms, writes_per_second, latency });
    }

    fn add_entry(&self, time_ms: i64, kind: &'static str, subject: String, message: String) {
        push(&mut self.lock().other_entries, MAX_ENTRIES, TimelineEntry { time_ms, kind, subject, message });
    }

    /// Records a change of a node's readiness if it is a failure or a recovery. `None` means that there is no Node.
    fn add_node_change(&self, time_ms: i64, name: &str, old: Option<NodeReadiness>, new: Option<NodeReadiness>) {
        let mut recorded = self.lock();
        let (kind, what) = match (old, new) {
            (Some(NodeReadiness::Ready), Some(NodeReadiness::Unknown)) => ("NodeFailed", "stopped reporting"),
            (Some(NodeReadiness::Ready), Some(NodeReadiness::NotReady)) => ("NodeFailed", "is not Ready"),
            (_, Some(NodeReadiness::Ready)) if recorded.failed_nodes.contains(name) => {
                ("NodeRecovered", "is Ready again")
            }
            (_, None) => {
                recorded.failed_nodes.remove(name);
                return;
            }
            _ => return,
        };
        if new == Some(NodeReadiness::Ready) {
            recorded.failed_nodes.remove(name);
        } else {
            recorded.failed_nodes.insert(name.to_owned());
        }
        let entry = TimelineEntry { time_ms, kind, subject: name.to_owned(), message: format!("node {name} {what}") };
        push(&mut recorded.node_entries, MAX_ENTRIES, entry);
    }

    /// Records a new phase of an upgrade. The times of its start and end come from the record, so that a master which
    /// the upgrade has restarted still shows them.
    fn add_operation_phase(&self, now_ms: i64, operation: &OperationRecord, is_new: bool) {
        let header = &operation.header;
        let is_upgrade = header.operation == Operation::Upgrade;
        let target = if is_upgrade { report::target(header) } else { "machines".to_owned() };
        let add = |time_ms, message| self.add_entry(time_ms, "Upgrade", target.clone(), message);
        if is_new {
            add(header.started.saturating_mul(1000), format!("{} started", report::title(header)));
        }
        match header.phase {
            OperationPhase::RollingBack if is_upgrade => {
                add(now_ms, format!("rolling back the upgrade: {}", header.failure))
            }
            OperationPhase::Dismissed if !is_new => {}
            phase if phase.is_running() => {}
            _ => add(header.finished.saturating_mul(1000), report::summary(operation)),
        }
    }
}

fn push<T>(queue: &mut VecDeque<T>, limit: usize, item: T) {
    if queue.len() == limit {
        queue.pop_front();
    }
    queue.push_back(item);
}

/// Observes the cluster for a [`ClusterHistory`].
pub struct Recorder {
    pub config: Arc<Config>,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub members: Members,
}

impl Recorder {
    /// Keeps the history up to date. Runs until the future is dropped.
    pub async fn record(&self, history: &ClusterHistory) {
        let timeline = async {
            // Until then, the master applies old changes, which did not happen now.
            if self.replica.leadership().wait_for(|leadership| leadership.serving).await.is_err() {
                return;
            }
            tokio::join!(self.record_elections(history), self.record_nodes(history), self.record_upgrades(history));
        };
        tokio::join!(self.record_samples(history), timeline);
    }

    async fn record_samples(&self, history: &ClusterHistory) {
        loop {
            let was_serving = self.replica.leadership().borrow().serving;
            let revision = self.replica.local_state().revision();
            let start = Instant::now();
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let writes = self.replica.local_state().revision().saturating_sub(revision);
            let latencies = self.consensus.take_commit_latencies();
            // Catching up would look like a burst of writes.
            if was_serving || writes == 0 {
                let rate = writes as f64 / start.elapsed().as_secs_f64();
                history.add_sample(Timestamp::now().as_millisecond(), rate, latencies);
            }
        }
    }

    async fn record_elections(&self, history: &ClusterHistory) {
        let mut leadership = self.replica.leadership();
        let mut recorded_term = None;
        loop {
            let current = leadership.borrow_and_update().clone();
            if let Some(id) = current.leader.filter(|_| recorded_term != Some(current.term)) {
                let leader = self.members.current().into_iter().find(|member| member.id == id);
                let name = leader.map_or_else(|| format!("member {id}"), |member| member.name);
                let message = match recorded_term.replace(current.term) {
                    Some(_) => format!("{name} was elected leader for term {}", current.term),
                    None => format!("{name} was the leader of term {} when {} started", current.term, self.config.name),
                };
                history.add_entry(Timestamp::now().as_millisecond(), "Election", name, message);
            }
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    async fn record_nodes(&self, history: &ClusterHistory) {
        let readiness = |node: Option<&Record>| node.map(|node| NodeHeader::new(node).readiness());
        loop {
            let revision = self.replica.local_state().revision();
            let mut changes = self.replica.watch(WatchFilter::resource(NODES), revision);
            while let Ok(batch) = changes.next().await {
                let now_ms = Timestamp::now().as_millisecond();
                for event in &batch.events {
                    let old = readiness(event.old.as_deref());
                    let new = readiness(event.new.as_deref());
                    history.add_node_change(now_ms, &event.key.name, old, new);
                }
                // The watch returns at once for as long as it has a backlog.
                tokio::task::yield_now().await;
            }
            tracing::debug!("the timeline misses changes of nodes: its watch fell behind");
        }
    }

    async fn record_upgrades(&self, history: &ClusterHistory) {
        let mut recorded: Option<(String, OperationPhase)> = None;
        loop {
            let state = self.replica.local_state();
            let revision = state.revision();
            let current = operation_record::header(&state).map(|header| (header.id, header.phase));
            // The whole record has an entry for each machine, so it is read only once in each phase.
            let changed = (current != recorded).then_some(state);
            if let Some(state) = changed {
                let is_new = recorded.as_ref().map(|(id, _)| id) != current.as_ref().map(|(id, _)| id);
                let load = task::blocking(move || OperationRecord::load(&state));
                match task::catch_panic("status", "upgrade record", load).await {
                    Ok(Some(operation)) => {
                        history.add_operation_phase(Timestamp::now().as_millisecond(), &operation, is_new)
                    }
                    Ok(None) => {}
                    Err(error) => tracing::error!(%error, "failed to read the upgrade record"),
                }
                recorded = current;
            }
            operation_record::changed(&self.replica, revision).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use control::object::header::NodeReadiness::{NotReady, Ready, Unknown};

    use super::*;
    use crate::storage::rolling::OperationHeader;

    fn timeline(history: &ClusterHistory) -> Vec<String> {
        let document = history.to_json();
        let entries = objects::meta::list(&document, &["timeline"]).iter();
        entries.map(|entry| format!("{} {}", entry["time"], objects::meta::text(entry, &["type"]))).collect()
    }

    #[test]
    fn only_a_node_that_was_ready_fails_and_only_a_failed_one_recovers() {
        let history = ClusterHistory::default();
        let life = [Unknown, NotReady, Ready, Ready, Unknown, NotReady, Ready, NotReady].map(Some);
        let states = Vec::from_iter([None].into_iter().chain(life).chain([None, Some(Ready)]));
        for (time, pair) in (1..).zip(states.windows(2)) {
            history.add_node_change(time, "n", pair[0], pair[1]);
        }
        assert_eq!(timeline(&history), ["5 NodeFailed", "7 NodeRecovered", "8 NodeFailed"]);
    }

    #[test]
    fn the_history_is_bounded_and_node_failures_displace_no_upgrade() {
        let history = ClusterHistory::default();
        let header =
            OperationHeader { phase: OperationPhase::Succeeded, started: 1, finished: 2, ..Default::default() };
        history.add_operation_phase(9_000, &OperationRecord { header, machines: Vec::new() }, true);
        for time in 3_000..4_000 {
            history.add_node_change(time, &time.to_string(), Some(Ready), Some(Unknown));
            history.add_sample(time, 0.0, Vec::new());
        }
        history.add_sample(4_000, 1.0 / 3.0, (1..=200).rev().map(Duration::from_millis).collect());
        assert_eq!(timeline(&history)[..3], ["1000 Upgrade", "2000 Upgrade", "3900 NodeFailed"]);
        let document = history.to_json();
        let samples = objects::meta::list(&document, &["samples"]);
        assert_eq!((samples.len(), &samples[0]["writeLatencyP50Ms"]), (MAX_SAMPLES, &Value::Null));
        let last =
            json!({"time": 4_000, "writesPerSecond": 0.33, "writeLatencyP50Ms": 100.0, "writeLatencyP99Ms": 198.0});
        assert_eq!(samples.last(), Some(&last));
    }
}
