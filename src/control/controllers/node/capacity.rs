//! Finds room on other nodes for the pods that are evicted from one failed node.

use state::resource::NODES;
use state::{Key, Record, State};

use crate::ReconcileContext;
use crate::failover::timing::{self, RESERVATION};
use crate::scheduler::AutoscalerSchedulingSimulator;

/// Maximum number of nodes on which one reconcile looks for room. In a larger cluster, each reconcile takes others.
const MAX_NODES: usize = 200;

/// The room that earlier evictions have left. It is measured when the first pod asks for some.
pub(super) struct Capacity<'a> {
    state: &'a State,
    simulator: Option<AutoscalerSchedulingSimulator<'a>>,
}

impl<'a> Capacity<'a> {
    pub fn new(state: &'a State) -> Self {
        Self { state, simulator: None }
    }

    /// Reserves room for the replacement of a pod, and returns whether there was any.
    pub fn reserve(&mut self, key: &Key, pod: &Record, cx: &mut ReconcileContext) -> bool {
        let simulator = self.simulator.get_or_insert_with(|| measure(self.state, &pod.header.node, cx));
        simulator.place(key, pod).is_some()
    }
}

fn measure<'a>(state: &'a State, failed: &str, cx: &mut ReconcileContext) -> AutoscalerSchedulingSimulator<'a> {
    let windows = state.collection_size(NODES, None).div_ceil(MAX_NODES).max(1);
    let nodes = state.list(NODES, None).skip(cx.next_random() as usize % windows * MAX_NODES).take(MAX_NODES);
    let mut simulator = AutoscalerSchedulingSimulator::from_ready_nodes(state, nodes);

    for key in state.on_node(failed) {
        if let Some(pod) = state.get(key)
            && pod.header.deletion_ms != 0
            && timing::after(pod.header.deletion_ms, RESERVATION) > cx.now_ms()
        {
            simulator.place(key, pod);
        }
    }
    simulator
}
