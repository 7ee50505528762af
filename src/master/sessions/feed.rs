//! Sends a node its assignment and then every change of it.
//!
//! This runs in its own task and has its own queue, so heartbeats, leases and write results never wait for an
//! assignment. A message is serialized only when the previous one has left the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::{emit, record};
use futures::stream::{AbortHandle, BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _};
use replica::Replica;
use replica::watch::Filter;
use rpc::pb;
use state::{Command, Key, Revision, State};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::assignment::{Assigned, Update};
use super::{Sessions, budget, due, signals};

/// A message is closed when its objects have this many bytes. One object can add up to 1.5 MiB.
const PART_BYTES: usize = 256 << 10;
/// A node that takes no message for this long loses its session.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Withheld objects are not watched. They are checked again at this interval.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The limit of Events about withheld pods per node and interval.
const MAX_EVENTS_PER_RECHECK: usize = 16;
/// After each comparison the task rests for a millisecond per this many pods, which bounds its share of a processor.
const PODS_PER_PAUSE_MS: usize = 250;

/// The task that keeps one node's assignment current.
pub(super) struct AssignmentFeed {
    pub sessions: Sessions,
    pub node: String,
    pub assigned: Assigned,
    /// See [`pb::Hello::accepts_parts`].
    pub accepts_parts: bool,
    pub down: mpsc::Sender<pb::Assignment>,
}

impl AssignmentFeed {
    /// Runs until the node stops taking messages. `root` must be confirmed by a read index.
    pub async fn run(mut self, root: Arc<State>) -> Option<()> {
        let (replica, epoch) = (self.sessions.replica().clone(), self.sessions.0.parts.epoch);
        let mut watches = Watches::new(&replica, &self.node, root.revision());
        let mut update = Some(self.assigned.full(&root, &self.node, epoch));
        let mut revision = root.revision();
        drop(root);
        let (mut recheck_at, mut reported) = (None, BTreeSet::new());
        loop {
            watches.follow(&replica, self.assigned.referenced(), revision);
            if let Some(update) = update {
                self.send(update).await?;
            }
            let pause_ms = self.assigned.pod_count() / PODS_PER_PAUSE_MS;
            if pause_ms > 0 {
                tokio::time::sleep(Duration::from_millis(pause_ms as u64)).await;
            }
            if self.assigned.withholds_anything() {
                recheck_at.get_or_insert_with(|| Instant::now() + RECHECK_INTERVAL);
            }
            tokio::select! {
                Some(()) = watches.signals.next() => {}
                () = due(self.assigned.deferred_until()) => {}
                () = due(recheck_at) => {
                    recheck_at = None;
                    self.report_withheld_pods(&mut reported);
                }
            }
            watches.drain();
            let root = replica.root();
            (update, revision) = (self.assigned.changes(&root, &self.node, epoch), root.revision());
        }
    }

    async fn send(&mut self, mut update: Update) -> Option<()> {
        let part_bytes = if self.accepts_parts { PART_BYTES } else { usize::MAX };
        loop {
            let permit = tokio::time::timeout(SEND_TIMEOUT, self.down.reserve()).await.ok()?.ok()?;
            let part = self.assigned.next_part(&mut update, part_bytes);
            let is_last = !part.is_partial;
            permit.send(part);
            if is_last {
                return Some(());
            }
        }
    }

    /// Writes an Event for pods that the node does not get, because its kubelet cannot. `reported` has those that have
    /// one.
    fn report_withheld_pods(&self, reported: &mut BTreeSet<Key>) {
        let withheld = BTreeSet::from_iter(self.assigned.withheld_pods());
        reported.retain(|key| withheld.contains(key));
        let (root, mut cx) = (self.sessions.root(), self.sessions.context());
        let message = format!(
            "The pods of this namespace on node {} exceed the limit of {} MiB; this pod waits until others are gone",
            self.node,
            budget::MAX_NAMESPACE_POD_BYTES >> 20
        );
        let new = withheld.into_iter().filter(|key| reported.insert((*key).clone())).take(MAX_EVENTS_PER_RECHECK);
        let events = Vec::from_iter(new.filter_map(|key| {
            let pod = record::parse(root.get(key)?);
            emit::warn_once(&root, &pod, ("node-controller", "AssignmentDelayed"), &message, &mut cx)
        }));
        for event in events {
            let (replica, event) = (self.sessions.replica().clone(), Command { time_ms: cx.now_ms(), ..event });
            tokio::spawn(async move {
                if let Err(error) = replica.propose(event).await {
                    tracing::debug!(%error, "failed to write the Event about a withheld pod");
                }
            });
        }
    }
}

/// The watches on a node's pods, on its Node, and on each object that the pods refer to.
struct Watches {
    signals: SelectAll<BoxStream<'static, ()>>,
    referenced: BTreeMap<Key, AbortHandle>,
}

impl Watches {
    fn new(replica: &Replica, node: &str, after: Revision) -> Self {
        let filters = [Filter::resource("", "pods").on_node(node), Filter::resource("", "nodes").named(node)];
        let signals = futures::stream::select_all(filters.map(|filter| signals(replica, filter, after)));
        Self { signals, referenced: BTreeMap::new() }
    }

    /// Watches exactly `keys` besides the pods and the Node.
    fn follow(&mut self, replica: &Replica, mut keys: BTreeSet<&Key>, after: Revision) {
        self.referenced.retain(|key, watch| {
            let stays = keys.remove(key);
            if !stays {
                watch.abort();
            }
            stays
        });
        for key in keys {
            let filter = Filter::resource(&key.group, &key.resource).in_namespace(&key.namespace).named(&key.name);
            let (stream, watch) = futures::stream::abortable(signals(replica, filter, after));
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
