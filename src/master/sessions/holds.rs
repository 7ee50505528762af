//! Decides in which namespaces no writer on shared storage may start after a restore or recovery. The state of the new
//! epoch does not know where such a pod has moved, so only the nodes' `reports` can show that it runs nowhere else.
//!
//! A node that joined after the snapshot cannot report. It holds all writers while it keeps calling this master, which
//! is the only one right after a restore.
//!
//! **Invariant:** a result without any hold is final. Until then, no report adds a hold on a writer that had none, so
//! an outdated result is safe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use state::{Revision, State};
use tokio::time::Instant;

use super::{SessionManager, reports};

/// Interval at which a master reads all reports while any writer is held. Its sessions share the result.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Shortest time for which writers are held, in which a node that joined after the snapshot makes its first call.
const MIN_HOLD: Duration = Duration::from_secs(3);
/// Time after its last call at which such a node counts as stopped. A running kubelet calls about every second.
const UNKNOWN_NODE_TTL: Duration = Duration::from_secs(15);
/// Maximum number of such nodes that are remembered. One is enough for a hold.
const MAX_UNKNOWN_NODES: usize = 64;

/// The nodes for which writers wait.
#[derive(Debug, Default)]
pub struct WriterHolds {
    /// The revision at which this result last changed.
    pub revision: Revision,
    /// A node that has not reported in this epoch, and may run any writer.
    silent_node: Option<String>,
    /// A node that joined after the snapshot and still runs.
    unknown_node: Option<String>,
    /// For each namespace, a node that is still stopping one of its writers.
    stopping: BTreeMap<String, String>,
}

impl WriterHolds {
    fn new(state: &State, epoch: u64) -> Self {
        let mut holds = Self { revision: state.revision(), ..Self::default() };
        for report in reports::in_service(state) {
            if report.epoch < epoch {
                holds.silent_node.get_or_insert(report.node);
                continue;
            }
            for namespace in report.lost_writers {
                holds.stopping.entry(namespace).or_insert_with(|| report.node.clone());
            }
        }
        holds
    }

    fn is_empty(&self) -> bool {
        self.has_same_nodes(&Self::default())
    }

    fn has_same_nodes(&self, other: &Self) -> bool {
        self.silent_node == other.silent_node
            && self.unknown_node == other.unknown_node
            && self.stopping == other.stopping
    }

    /// Returns what the writers of a namespace wait for, as a message for their status.
    pub fn reason(&self, namespace: &str) -> Option<String> {
        if let Some(node) = self.stopping.get(namespace) {
            return Some(format!(
                "Waiting for node {node} to stop a pod from before the restore or recovery; it may write to the same \
                 storage"
            ));
        }
        if let Some(node) = &self.unknown_node {
            return Some(format!(
                "Waiting for node {node}, which joined after the snapshot and may still write to the same storage. Run \
                 `hactl cluster leave` there, or shut it down"
            ));
        }
        let node = self.silent_node.as_ref()?;
        Some(format!(
            "Waiting for node {node}, which has not reported since the restore or recovery and may still write to the \
             same storage. If that machine is off, run `hactl cluster give-up {node}`"
        ))
    }
}

/// The holds that all sessions of this master share.
#[derive(Default)]
pub(super) struct HoldCache {
    /// The latest result, and when it was computed.
    latest: Option<(Instant, Arc<WriterHolds>)>,
    /// When the first result was computed.
    started: Option<Instant>,
    /// The nodes that the state has never known, with the times of their last calls.
    unknown_nodes: BTreeMap<String, Instant>,
}

impl HoldCache {
    fn get(&mut self, state: &State, epoch: u64) -> Arc<WriterHolds> {
        let previous = self.latest.clone();
        if let Some((at, holds)) = &previous
            && (holds.is_empty() || at.elapsed() < REFRESH_INTERVAL)
        {
            return holds.clone();
        }

        let started = *self.started.get_or_insert_with(Instant::now);
        let mut current = WriterHolds::new(state, epoch);
        // Only the reports show that there was a restore. At any other time, an unknown node holds nothing.
        let is_restored = previous.is_some() || !current.is_empty();
        self.unknown_nodes.retain(|_, at| at.elapsed() < UNKNOWN_NODE_TTL);
        current.unknown_node = self.unknown_nodes.keys().next().filter(|_| is_restored).cloned();

        let holds = match previous {
            Some((_, old)) if old.has_same_nodes(&current) => old,
            Some((_, old)) if current.is_empty() && started.elapsed() < MIN_HOLD => old,
            _ => Arc::new(current),
        };
        self.latest = Some((Instant::now(), holds.clone()));
        holds
    }
}

impl SessionManager {
    /// Returns the current holds. `state` must not be older than a read index of this process.
    pub(super) fn writer_holds(&self, state: &State) -> Arc<WriterHolds> {
        self.0.writer_holds.lock().get(state, self.0.deps.epoch)
    }

    /// Records a call of a node whose Node is not in `state`. Returns this master's epoch if the Node was deleted.
    /// Otherwise the node may have joined after a restored snapshot, and may run any writer.
    pub(crate) fn record_rejected_node(&self, state: &State, name: &str, uid: &str) -> Option<u64> {
        if reports::was_removed(state, uid) {
            return Some(self.0.deps.epoch);
        }

        let unknown = &mut self.0.writer_holds.lock().unknown_nodes;
        if unknown.len() < MAX_UNKNOWN_NODES || unknown.contains_key(name) {
            unknown.insert(name.to_owned(), Instant::now());
        }
        None
    }

    /// Waits until the holds differ from `known`.
    pub(super) async fn writer_holds_changed(&self, known: Arc<WriterHolds>) {
        if known.is_empty() {
            return std::future::pending().await;
        }
        while Arc::ptr_eq(&known, &self.writer_holds(&self.state())) {
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }
}
