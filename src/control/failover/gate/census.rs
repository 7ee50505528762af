//! Counts the failed nodes of the whole cluster, which limits what else may be disrupted.
//!
//! **Invariant:** shares and rates are those of the cluster. Zones only explain why several nodes fail together.

use std::collections::BTreeMap;

use problem::disruption::{Proposal, Refusal};
use state::resource::NODES;
use state::{Key, Record, State};

use super::decide;
use crate::failover::health::{Health, Verdict};
use crate::node::placement::ZONE;
use crate::object::header::NodeHeader;

/// Time in milliseconds after which a node that was released for eviction no longer counts as a failure.
pub(crate) const FAILURE_RETENTION_MS: i64 = 300_000;
/// This many independent failures with this share of the nodes suggest that the observer is cut off. Upstream:
/// `--unhealthy-zone-threshold`.
const MASS_FAILURES: usize = 3;
const MASS_FAILURE_PERCENT: usize = 55;

/// Returns whether so many nodes have `failed`, beside the `ready` ones, that the network is more likely at fault.
/// Among the `causes`, a whole zone counts once.
pub(crate) fn is_mass_failure(causes: usize, failed: usize, ready: usize) -> bool {
    causes >= MASS_FAILURES && failed * 100 >= (failed + ready) * MASS_FAILURE_PERCENT
}
/// Disruptions that can wait do so while more than this share of the nodes is failing over.
const CALM_PERCENT: usize = 10;

#[derive(Default)]
struct Zone {
    ready: usize,
    failed: usize,
    /// Whether other nodes confirm a failure in it.
    is_confirmed: bool,
}

/// The Ready and the failed nodes of the cluster.
pub(crate) struct Census<'a> {
    /// The nodes that are not Ready and still have pods, or were released for eviction recently.
    pub failed: Vec<(&'a Key, &'a Record)>,
    ready: usize,
    /// The number of failures, in which a zone that is down as a whole counts once.
    causes: usize,
}

impl<'a> Census<'a> {
    /// Reads the headers of all Nodes. `is_recent` gets each released Node with the time of its release in Unix
    /// milliseconds, and tells whether it still counts.
    pub fn take(state: &'a State, mut is_recent: impl FnMut(&Record, i64) -> bool) -> Self {
        let mut zones = BTreeMap::<&str, Zone>::new();
        let mut failed = Vec::new();
        for (key, node) in state.list(NODES, None) {
            let node: &Record = node;
            let zone = zones.entry(node.header.labels.get(ZONE).unwrap_or("")).or_default();
            let header = NodeHeader::new(node);
            if header.is_ready() {
                zone.ready += 1;
                continue;
            }

            let counts = match header.evictable_since_ms() {
                Some(since_ms) => is_recent(node, since_ms),
                None => state.on_node(&key.name).next().is_some(),
            };
            if counts {
                zone.failed += 1;
                zone.is_confirmed |= Verdict::of(node).health == Health::Down;
                failed.push((key, node));
            }
        }

        let causes = zones.values().map(|zone| if zone.ready == 0 && zone.is_confirmed { 1 } else { zone.failed });
        Self { failed, ready: zones.values().map(|zone| zone.ready).sum(), causes: causes.sum() }
    }

    fn failed_percent(&self) -> usize {
        self.failed.len() * 100 / (self.ready + self.failed.len()).max(1)
    }

    /// Decides whether a failed node may be released for the replacement and eviction of its pods.
    ///
    /// # Errors
    /// Fails if no node is Ready, if so many have failed that the observer may be at fault, or beyond the rate.
    pub fn check_release(&self, is_within_rate: bool) -> Result<(), Refusal> {
        decide(Proposal {
            is_confirmed: !is_mass_failure(self.causes, self.failed.len(), self.ready),
            helps: self.ready > 0,
            is_within_limit: is_within_rate,
        })
    }

    /// Decides whether the replicas of a failed node get stand-ins while evictions are halted. Stand-ins displace
    /// nothing, so the number of failures does not matter.
    ///
    /// # Errors
    /// Fails until the health model believes that the node's pods are down, if no node is Ready, or beyond the rate.
    pub fn check_stand_ins(&self, node: &Record, is_within_rate: bool) -> Result<(), Refusal> {
        decide(Proposal {
            is_confirmed: NodeHeader::new(node).pods_unreachable_since_ms().is_some(),
            helps: self.ready > 0,
            is_within_limit: is_within_rate,
        })
    }
}

/// Decides whether pods may be stopped before their replacements exist, only to improve their placement or the cost.
/// The caller has simulated the gain and has waited for it to last. `now_ms` is in Unix milliseconds. This reads all
/// Nodes, so it is for periodic work.
///
/// # Errors
/// Fails while a failover may need the capacity.
pub(crate) fn check_optimization(state: &State, now_ms: i64) -> Result<(), Refusal> {
    let census = Census::take(state, |_, since_ms| now_ms.abs_diff(since_ms) < FAILURE_RETENTION_MS.unsigned_abs());
    decide(Proposal { is_confirmed: true, helps: true, is_within_limit: census.failed_percent() <= CALM_PERCENT })
}
