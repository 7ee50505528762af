//! Gives storage systems Kubernetes' grace period for a silent node. They rebuild replicas or promote another one when
//! a Node or one of their pods is not Ready, which costs more than a short absence does.
//!
//! On a node with such a system, the Ready condition first keeps the status `True`, with the reason `NodeStatusLate`.
//! Meanwhile the pods that hold data stay Ready.
//!
//! **Invariant:** hactl treats such a Node as Unknown, so stand-ins and fencing leases are not delayed.

use std::time::Duration;

use serde::Deserialize;
use state::resource::CSI_NODES;
use state::{Key, Record, State};

use crate::failover::fence::lease;
use crate::failover::health::taints::OUT_OF_SERVICE;
use crate::failover::replica;
use crate::failover::timing::UPSTREAM_GRACE_PERIOD;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{query, record};
use crate::storage::{self, csi};

/// The part of a CSINode that names its drivers.
#[derive(Deserialize)]
struct CsiNode {
    spec: CsiNodeSpec,
}

#[derive(Deserialize)]
struct CsiNodeSpec {
    drivers: Option<Vec<CsiNodeDriver>>,
}

#[derive(Deserialize)]
struct CsiNodeDriver {
    name: String,
}

/// Returns whether a node runs a storage system: a CSI driver, or an operator's pod with a claim, such as a database.
pub(super) fn applies_to(state: &State, node: &str) -> bool {
    let mut pods = state.on_node(node).filter_map(|pod| state.get(pod));
    has_driver(state, node) || pods.any(|pod| has_claim(pod) && query::has_operator(state, pod))
}

/// Returns whether an external CSI driver has registered on a node. A damaged CSINode lists none.
fn has_driver(state: &State, node: &str) -> bool {
    let Some(stored) = state.get(&CSI_NODES.key("", node)) else { return false };
    let Some(CsiNode { spec }) = record::typed(stored) else { return false };
    spec.drivers.iter().flatten().any(|driver| csi::is_external(&driver.name))
}

/// Returns whether storage systems must learn of a node's silence: it has lasted as long as Kubernetes waits, or a
/// volume is failing over, which some allow only from a Node that is not Ready.
pub(super) fn has_ended(state: &State, name: &str, node: &Record, silence: Duration) -> bool {
    let is_failing_over = |pod: &Record| pod.header.deletion_ms != 0 && lease::occupies_node(pod) && has_claim(pod);
    silence > UPSTREAM_GRACE_PERIOD
        || NodeHeader::new(node).has_taint(OUT_OF_SERVICE)
        || state.on_node(name).filter_map(|pod| state.get(pod)).any(|pod| is_failing_over(pod))
}

/// Returns whether a pod holds data, in a claim or on its node, and gets neither a stand-in nor a fencing lease.
pub(crate) fn covers(state: &State, key: &Key, pod: &Record) -> bool {
    let holds_data = has_claim(pod) || storage::local_data(state, key, pod).is_ok_and(|data| !data.is_empty());
    holds_data && lease::duration(pod).is_none() && !replica::can_overlap(state, key, pod)
}

fn has_claim(pod: &Record) -> bool {
    PodHeader::new(pod).claim_names().next().is_some()
}
