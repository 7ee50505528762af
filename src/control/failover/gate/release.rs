//! Counts the failed nodes, and offers them to the rules for their release: every ten seconds, at most
//! `node-eviction-limit` nodes that are Down, and as many others. A node that has not been seen since all masters
//! started first gets 300 s to boot.
//!
//! **Invariant:** tolerations count from the release for evictions, so after evictions resume, each pod has its whole
//! toleration for its node to return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use state::resource::NODES;
use state::{Key, Record, State};

use super::rules::{Census, Release, ReleaseStep};
use crate::failover::clock::Clock;
use crate::failover::health::{Health, Verdict, taints};
use crate::failover::timing::{self, BOOT_GRACE, FAILURE_RETENTION, RELEASE_WINDOW};
use crate::node::placement::ZONE;
use crate::object::header::NodeHeader;
use crate::timers::monotonic::Timers;

impl Release {
    /// Reads the release from the header of a Node.
    pub fn of(node: &Record) -> Self {
        let header = NodeHeader::new(node);
        if header.evictable_since_ms().is_some() {
            Self::Evictions
        } else if header.has_taint(taints::REPLACEABLE) {
            Self::StandIns
        } else {
            Self::Held
        }
    }
}

/// Returns when a Node got its current [`Release`], in Unix milliseconds, or `None` while it is held.
pub(crate) fn released_since_ms(node: &Record) -> Option<i64> {
    NodeHeader::new(node).evictable_since_ms().or_else(|| taints::replaceable_since_ms(node))
}

/// Returns since when a silent Node is held because it may be booting, in Unix milliseconds.
pub(crate) fn booting_since_ms(node: &Record) -> Option<i64> {
    let header = NodeHeader::new(node);
    let since_ms = header.awaiting_boot_since_ms()?;
    let is_held = header.is_unknown() && header.evictable_since_ms().is_none() && !taints::is_out_of_service(node);
    if is_held { Some(since_ms) } else { None }
}

fn has_pods(state: &State, node: &Key) -> bool {
    state.on_node(&node.name).next().is_some()
}

#[derive(Default)]
struct Zone {
    ready: usize,
    failed: usize,
    /// Whether other nodes confirm a failure in it.
    is_confirmed: bool,
}

/// The failed nodes of the cluster.
pub(crate) struct Failures<'a> {
    /// The nodes that count in [`Census::failed`].
    pub nodes: Vec<(&'a Key, &'a Record)>,
    pub census: Census,
}

impl<'a> Failures<'a> {
    /// Reads the headers of all Nodes. `is_recent` gets each Node that is released for evictions, with the time of its
    /// release in Unix milliseconds, and tells whether it still counts.
    pub fn count(state: &'a State, mut is_recent: impl FnMut(&Record, i64) -> bool) -> Self {
        let mut zones = BTreeMap::<&str, Zone>::new();
        let mut nodes = Vec::new();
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
                None => has_pods(state, key),
            };
            if counts {
                zone.failed += 1;
                zone.is_confirmed |= Verdict::of(node).health == Health::Down;
                nodes.push((key, node));
            }
        }

        let ready = zones.values().map(|zone| zone.ready).sum();
        let causes = zones.values().map(|zone| if zone.ready == 0 && zone.is_confirmed { 1 } else { zone.failed });
        let census = Census { ready, failed: nodes.len(), causes: causes.sum() };
        Self { nodes, census }
    }
}

/// Decides about the releases of one reconcile.
pub(crate) struct Limiter<'a> {
    state: &'a State,
    failures: Failures<'a>,
    /// The nodes whose machines still have time to boot.
    booting: BTreeSet<&'a Key>,
    /// The setting `node-eviction-limit`.
    limit: usize,
    /// The number of recent releases of nodes that are Down, and of the others. Each kind has the whole limit, so that
    /// nodes whose pods still respond do not delay the failover of a dead machine.
    recent: BTreeMap<bool, usize>,
}

impl<'a> Limiter<'a> {
    /// Reads the headers of all Nodes. `limit` is the setting `node-eviction-limit`.
    pub fn new(state: &'a State, limit: usize, timers: &mut Timers, clock: &mut Clock) -> Self {
        let mut is_within = |period: Duration, node: &Record, stored_ms: i64| {
            let since_ms = timers.corrected_ms(&node.header.uid, stored_ms);
            !clock.has_reached(timing::after(since_ms, period))
        };

        let mut booting = BTreeSet::new();
        for (key, node) in state.list(NODES, None) {
            if booting_since_ms(node).is_some_and(|since_ms| is_within(BOOT_GRACE, node, since_ms)) {
                booting.insert(key);
            }
        }

        let failures = Failures::count(state, |node, since_ms| is_within(FAILURE_RETENTION, node, since_ms));
        let mut recent = BTreeMap::new();
        for &(_, node) in &failures.nodes {
            if released_since_ms(node).is_some_and(|since_ms| is_within(RELEASE_WINDOW, node, since_ms)) {
                *recent.entry(is_down(node)).or_default() += 1;
            }
        }
        Self { state, failures, booting, limit, recent }
    }

    /// Returns the failed nodes that have pods.
    pub fn occupied_nodes(&self) -> Vec<(&'a Key, &'a Record)> {
        self.failures.nodes.iter().copied().filter(|(key, _)| has_pods(self.state, key)).collect()
    }

    /// Returns whether no node is released for evictions now.
    pub fn is_halted(&self) -> bool {
        self.failures.census.check_evictions().is_err()
    }

    /// Returns how the release of one of the [`Self::occupied_nodes`] changes, if it does.
    pub fn step(&self, key: &Key, node: &Record) -> Option<ReleaseStep> {
        if self.booting.contains(key) {
            return None;
        }
        let recent = self.recent.get(&is_down(node)).copied().unwrap_or(0);
        self.failures.census.release(Release::of(node), Verdict::of(node).health, recent < self.limit)
    }

    /// Counts a step that is carried out against the rate.
    pub fn record(&mut self, node: &Record, step: ReleaseStep) {
        match step {
            ReleaseStep::AllowStandIns | ReleaseStep::AllowEvictions => {
                *self.recent.entry(is_down(node)).or_default() += 1;
            }
            ReleaseStep::HaltEvictions => {}
        }
    }
}

fn is_down(node: &Record) -> bool {
    Verdict::of(node).health == Health::Down
}
