//! Keeps a pod that still serves on a failed node while nothing could take its place.

use std::time::Duration;

use problem::disruption::{Proposal, Refusal};
use state::resource::NODES;
use state::{Key, Record, State};

use super::decide;
use crate::ReconcileContext;
use crate::failover::fence::lease;
use crate::failover::health::evidence::Evidence;
use crate::failover::health::{Health, Verdict, taints};
use crate::object::header::PodHeader;
use crate::object::query;
use crate::scheduler::AutoscalerSchedulingSimulator;

/// The message of the Event about a pod that is kept.
pub(crate) const KEPT_MESSAGE: &str = "The pod is not evicted: it still serves, and nothing could take its place";
/// Interval at which a kept pod is checked again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of nodes on which one check looks for capacity. In a larger cluster, each check takes others.
const MAX_NODES: usize = 200;
/// Time in milliseconds for which an evicted pod reserves capacity, because its replacement may have no node yet.
const RESERVATION_MS: i64 = 10_000;

/// Decides about the evictions from one failed node during one reconcile.
pub(crate) struct EvictionGate<'a> {
    state: &'a State,
    node: &'a Record,
    /// The capacity that earlier evictions have left. It is built for the first pod that serves.
    capacity: Option<AutoscalerSchedulingSimulator<'a>>,
}

impl<'a> EvictionGate<'a> {
    /// Creates the gate for the pods of this Node.
    pub fn new(state: &'a State, node: &'a Record) -> Self {
        Self { state, node, capacity: None }
    }

    /// Decides whether a pod whose toleration of the failure has expired is evicted, and reserves capacity for it.
    ///
    /// # Errors
    /// Fails if the pod is known to serve, and has no controller or fits on no other node.
    pub fn check(&mut self, key: &Key, pod: &Record, cx: &mut ReconcileContext) -> Result<(), Refusal> {
        let is_ordered = taints::is_out_of_service(self.node) || lease::duration(pod).is_some();
        if is_ordered || !is_serving(self.node, pod) {
            return Ok(());
        }

        let state = self.state;
        let helps = query::controller_of(pod).is_some()
            && self.capacity.get_or_insert_with(|| capacity(state, &pod.header.node, cx)).place(key, pod).is_some();
        // The release of the node has answered the other questions.
        decide(Proposal { is_confirmed: true, helps, is_within_limit: true })
    }
}

/// Returns whether a pod of a failed node is known to serve, by its kubelet's report or the probes of other nodes.
pub(crate) fn is_serving(node: &Record, pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    let is_observed = match Verdict::of(node).health {
        Health::Down => false,
        Health::Silent => Evidence::of(node) == Some(Evidence::Serving),
        _ => true,
    };
    is_observed && header.is_active() && header.is_ready()
}

fn capacity<'a>(state: &'a State, failed: &str, cx: &mut ReconcileContext) -> AutoscalerSchedulingSimulator<'a> {
    let windows = state.collection_size(NODES, None).div_ceil(MAX_NODES).max(1);
    let nodes = state.list(NODES, None).skip(cx.next_random() as usize % windows * MAX_NODES).take(MAX_NODES);
    let mut capacity = AutoscalerSchedulingSimulator::from_ready_nodes(state, nodes);

    for key in state.on_node(failed) {
        if let Some(pod) = state.get(key)
            && pod.header.deletion_ms != 0
            && pod.header.deletion_ms.saturating_add(RESERVATION_MS) > cx.now_ms()
        {
            capacity.place(key, pod);
        }
    }
    capacity
}
