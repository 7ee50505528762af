//! Sends a node its assignment and then every change of it.
//!
//! This runs in its own task and has its own queue, so heartbeats, leases and write results never wait for an
//! assignment. A message is serialized only when the previous one has left the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::object::header::{PodHeader, PodPhase};
use control::object::{event, record};
use futures::stream::{AbortHandle, BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _};
use replica::Replica;
use replica::watch::WatchFilter;
use rpc::pb;
use state::resource::{NODES, PODS};
use state::{Key, Resource, Revision, State};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use super::assignment::{AssignmentTracker, PendingUpdate};
use super::writes::QuotaTier;
use super::{SessionManager, budget, change_signals, check_node, sleep_until_some, yield_to_heartbeats};

/// Size at which an assignment message is ended, in bytes. Its last object can add up to 1.5 MiB.
const PART_BYTES: usize = 256 << 10;
/// Timeout for a node to read an assignment message, after which its session is closed.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which objects withheld from a node are checked again, because they are not watched.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which it is checked again which of a node's pods may overlap. It grows with each session of this master,
/// so that all of them together check at most 100 nodes in a second.
const OVERLAP_INTERVAL: Duration = Duration::from_secs(1);
const OVERLAP_INTERVAL_PER_SESSION: Duration = Duration::from_millis(10);
/// Maximum number of Events about withheld pods per node and recheck interval.
const MAX_EVENTS_PER_RECHECK: usize = 16;
/// After each comparison the assignment task sleeps one millisecond per this many pods, which limits its CPU use.
const PODS_PER_PAUSE_MS: usize = 250;

/// The task that keeps one node's pod assignment up to date.
pub(super) struct AssignmentFeed {
    /// The session manager, which provides the replica and the epoch.
    pub sessions: SessionManager,
    /// Name of the node that receives the assignment.
    pub node: String,
    /// UID of that node.
    pub uid: String,
    /// The objects that were already sent to the node.
    pub tracker: AssignmentTracker,
    /// The queue of assignment messages to the node.
    pub down: mpsc::Sender<pb::Assignment>,
}

impl AssignmentFeed {
    /// Sends assignments until the node stops reading them. `state` must be confirmed by a read index.
    pub async fn run(mut self, state: Arc<State>) -> Option<()> {
        let replica = self.sessions.replica().clone();
        let epoch = self.sessions.0.deps.epoch;
        let mut watches = Watches::new(&replica, &self.node, state.revision());
        self.wait_for_first_turn(&state).await;
        self.tracker.holds = self.sessions.writer_holds(&state);
        let mut update = Some(self.tracker.full(&state, &self.node, epoch));
        let mut revision = state.revision();
        drop(state);
        let mut recheck_at = None;
        let mut overlap_at = None;
        let mut reported = BTreeSet::new();
        loop {
            watches.set_referenced(&replica, self.tracker.referenced(), revision);
            if let Some(update) = update {
                self.send(update).await?;
            }
            let pause_ms = self.tracker.pod_count() / PODS_PER_PAUSE_MS;
            if pause_ms > 0 {
                tokio::time::sleep(Duration::from_millis(pause_ms as u64)).await;
            }
            if self.tracker.withholds_anything() {
                recheck_at.get_or_insert_with(|| Instant::now() + RECHECK_INTERVAL);
            }
            let deferred_until = self.tracker.deferred_until();
            let holds = self.tracker.holds.clone();
            tokio::select! {
                Some(()) = watches.signals.next() => {}
                () = sleep_until_some(deferred_until) => {}
                () = self.sessions.writer_holds_changed(holds) => {}
                () = overlap_changed(&self.sessions, &mut self.tracker, &mut overlap_at) => {}
                () = sleep_until_some(recheck_at) => {
                    recheck_at = None;
                    self.report_withheld_pods(&mut reported);
                }
            }
            wait_for_turn(&self.sessions.0.turns).await;
            watches.drain();
            let state = replica.local_state();
            if check_node(&state, &self.node, &self.uid).is_err() {
                // The session ends. The removal of the Node's pods would look like forced deletions to the node.
                return std::future::pending().await;
            }
            self.tracker.holds = self.sessions.writer_holds(&state);
            (update, revision) = (self.tracker.changes(&state, &self.node, epoch), state.revision());
        }
    }

    /// Waits until the full assignment may be computed. A node with a pending or changed pod does not queue behind the
    /// other nodes of a failed master, most of which have nothing to do.
    async fn wait_for_first_turn(&self, state: &State) {
        let urgent_turn = async {
            let has_pending_pod = state
                .on_node(&self.node)
                .filter_map(|key| state.get(key))
                .any(|pod| PodHeader::new(pod).phase() == Some(PodPhase::Pending));
            if !has_pending_pod {
                let pods = WatchFilter::resource(PODS).on_node(&self.node);
                change_signals(self.sessions.replica(), pods, state.revision()).next().await;
            }
            wait_for_turn(&self.sessions.0.turns).await;
        };
        tokio::select! {
            biased;
            () = wait_for_turn(&self.sessions.0.full_assignment_turns) => {}
            () = urgent_turn => {}
        }
    }

    async fn send(&mut self, mut update: PendingUpdate) -> Option<()> {
        self.sessions.auditor().record_reads(update.audited_keys());
        loop {
            let permit = tokio::time::timeout(SEND_TIMEOUT, self.down.reserve()).await.ok()?.ok()?;
            let part = self.tracker.next_part(&mut update, PART_BYTES);
            let is_last = !part.is_partial;
            permit.send(part);
            if is_last {
                return Some(());
            }
        }
    }

    /// Records an Event for each pod that is withheld from the node, because the kubelet cannot report on it.
    /// `reported` holds the pods that already have one.
    fn report_withheld_pods(&self, reported: &mut BTreeSet<Key>) {
        let withheld = BTreeSet::from_iter(self.tracker.withheld_pods());
        reported.retain(|key| withheld.contains(key));
        let state = self.sessions.state();
        let mut cx = self.sessions.context();
        let message = format!(
            "The pods of this namespace on node {} exceed the limit of {} MiB; this pod waits until others are gone",
            self.node,
            budget::MAX_NAMESPACE_POD_BYTES >> 20
        );
        let new = withheld.into_iter().filter(|key| reported.insert((*key).clone())).take(MAX_EVENTS_PER_RECHECK);
        let events = Vec::from_iter(new.filter_map(|key| {
            let pod = record::parse(state.get(key)?).ok()?;
            event::warn_once(&state, &pod, ("node-controller", "AssignmentDelayed"), &message, &mut cx)
        }));
        for event in events {
            let sessions = self.sessions.clone();
            base::task::spawn("withheld-pod-event", async move {
                if let Err(error) = sessions.write_for_node(event, QuotaTier::Normal).await {
                    tracing::debug!(%error, "failed to write the Event about a withheld pod");
                }
            });
        }
    }
}

/// Waits until a pod of the node may overlap that could not, or the reverse. `due` is the time of the next check, and
/// makes this function cancel-safe.
async fn overlap_changed(sessions: &SessionManager, tracker: &mut AssignmentTracker, due: &mut Option<Instant>) {
    if !tracker.tracks_overlap() {
        return std::future::pending().await;
    }
    let interval = || OVERLAP_INTERVAL + OVERLAP_INTERVAL_PER_SESSION * sessions.connected().len() as u32;
    loop {
        tokio::time::sleep_until(*due.get_or_insert_with(|| Instant::now() + interval())).await;
        *due = None;
        if tracker.recheck_overlap(&sessions.state()) {
            return;
        }
    }
}

/// Waits until a node's assignment may be computed. One comparison then serves all changes of that time.
async fn wait_for_turn(turns: &Semaphore) {
    let started = Instant::now();
    yield_to_heartbeats(turns).await;
    metrics::histogram!("hactl_node_work_wait_seconds", "work" => "assignment").record(started.elapsed());
}

/// The watches on a node's pods, on its Node, on its spare copies, and on each object that the pods refer to.
struct Watches {
    signals: SelectAll<BoxStream<'static, ()>>,
    referenced: BTreeMap<Key, AbortHandle>,
}

impl Watches {
    fn new(replica: &Replica, node: &str, after: Revision) -> Self {
        let copies = control::images::signal_key(node);
        let filters = [
            WatchFilter::resource(PODS).on_node(node),
            WatchFilter::resource(NODES).named(node),
            WatchFilter::resource(Resource::of(&copies)).named(copies.name),
        ];
        let signals = futures::stream::select_all(filters.map(|filter| change_signals(replica, filter, after)));
        Self { signals, referenced: BTreeMap::new() }
    }

    /// Watches exactly `keys` besides the pods and the Node.
    fn set_referenced(&mut self, replica: &Replica, mut keys: BTreeSet<&Key>, after: Revision) {
        self.referenced.retain(|key, watch| {
            let stays = keys.remove(key);
            if !stays {
                watch.abort();
            }
            stays
        });
        for key in keys {
            let filter = WatchFilter::resource(Resource::of(key)).in_namespace(&key.namespace).named(&key.name);
            let (stream, watch) = futures::stream::abortable(change_signals(replica, filter, after));
            self.signals.push(stream.boxed());
            self.referenced.insert(key.clone(), watch);
        }
    }

    /// Discards the signals that are waiting, so that one comparison serves them all.
    fn drain(&mut self) {
        for _ in 0..self.signals.len() {
            if self.signals.next().now_or_never().is_none() {
                break;
            }
        }
    }
}
