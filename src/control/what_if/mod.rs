//! Predicts what would happen if a machine or a zone failed. The real controllers and the real scheduler run on a copy
//! of the state, under a simulated clock.
//!
//! ```text
//! target ─▶ failed nodes and masters ─▶ quorum ─▶ `simulation`: taints, evictions, replacements, bindings
//!                                                  └─▶ `outcomes`: why a pod did not move ─▶ `services` ─▶ `sites`
//! ```
//!
//! Pods beyond the limits of the simulation get an estimate from the scheduler's filters and scores alone. `claims` finds
//! the data that is lost, which needs no simulation.
//!
//! **Invariant:** the report is a function of the arguments. Nothing is written, and no webhook is called.

mod claims;
mod outcomes;
mod pulls;
mod report;
mod services;
mod simulation;
mod sites;
#[cfg(test)]
mod tests;
mod webhooks;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use objects::kinds::Role;
use state::resource::{MUTATING_WEBHOOKS, NODES};
use state::{Key, Record, State};

use crate::failover::replica;
use crate::failover::timing::RELEASE_WINDOW;
use crate::node::placement::ZONE;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::query;
use crate::{Services, Settings};
use outcomes::OutcomeClassifier;
pub use report::{
    ImagePull, LostClaim, PodOutcome, PodPrediction, QuorumPrediction, RegistryOutcome, ServicePrediction,
    SitePrediction, WhatIfReport,
};
use simulation::FailureSimulation;

/// Maximum number of pods, of Services, of sites and of claims that a report lists.
const MAX_LISTED: usize = 1000;

/// The machines that fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureTarget {
    /// One machine, by the name of its Node or of its master.
    Node(String),
    /// The machines whose Nodes have this value in the label `topology.kubernetes.io/zone`.
    Zone(String),
}

impl std::fmt::Display for FailureTarget {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(name) => write!(formatter, "node/{name}"),
            Self::Zone(name) => write!(formatter, "zone/{name}"),
        }
    }
}

/// A master, and the Node with which it shares a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MasterPlacement {
    /// The name of the master.
    pub name: String,
    /// The name of the Node on the master's machine, if there is one.
    pub node: Option<String>,
    /// Whether the master votes, as opposed to a learner.
    pub voter: bool,
    /// Whether the master responds and can store writes now.
    pub reachable: bool,
    /// Whether the master is the current leader.
    pub leader: bool,
}

/// The target of a simulation names no machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownTargetError {
    /// Neither a Node nor a master has this name.
    #[error("no node or master is named {0:?}")]
    Node(String),
    /// No Node is in this zone.
    #[error("no node has the label {ZONE} with the value {0:?}")]
    Zone(String),
}

/// How far the replacement of a pod has come.
#[derive(Clone, Debug, PartialEq)]
enum ReplacementProgress {
    /// The simulation has not covered the pod.
    NotSimulated,
    /// No controller has created a replacement.
    NotCreated,
    /// Admission has rejected the replacement, for this reason.
    Rejected(String),
    /// The replacement exists, and hactl's scheduler has not attempted to place it.
    Pending,
    /// No node can run the replacement, for this reason.
    Unschedulable(String),
    /// The replacement is bound to a node, which may be one that has failed.
    Bound { node: String, after_seconds: Option<u64> },
}

/// A pod that runs on a failed node, or that is preempted because of the failure.
struct AffectedPod<'a> {
    key: &'a Key,
    /// The pod before the failure.
    record: &'a Record,
    is_preempted: bool,
    replacement: ReplacementProgress,
}

/// Returns whether a pod is active, and is not being replaced already.
fn counts_as_replica(pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    header.is_active() && header.role().counts()
}

/// Adds the pods on failed nodes that have returned and still have a stand-in, which is their replacement. The
/// simulation does not follow them, because no pod is created for them.
fn add_returned<'a>(
    state: &'a State,
    failed: &BTreeSet<&'a str>,
    has_quorum: bool,
    affected: &mut Vec<AffectedPod<'a>>,
) {
    for key in failed.iter().copied().flat_map(|node| state.on_node(node)) {
        let Some(record) = state.get(key).filter(|pod| PodHeader::new(pod).role() != Role::Lost) else { continue };
        let Some((stand_in_key, stand_in)) = replica::stand_in_of(state, key, record) else { continue };
        let node = &stand_in.header.node;
        let replacement = match affected.iter().find(|pod| pod.key == stand_in_key) {
            Some(pod) => pod.replacement.clone(),
            None if !has_quorum => ReplacementProgress::NotSimulated,
            None if node.is_empty() => ReplacementProgress::Unschedulable("no node has taken it so far.".to_owned()),
            None => ReplacementProgress::Bound { node: node.clone(), after_seconds: Some(0) },
        };
        affected.push(AffectedPod { key, record, is_preempted: false, replacement });
    }
}

/// Predicts the effects of a failure in which the target's machines stop at once and do not return. `masters` lists all
/// masters. This takes up to several seconds in a large cluster, so it must not run on an async thread.
///
/// # Errors
/// Fails if the target names no machine.
pub fn simulate(
    state: &State,
    target: &FailureTarget,
    masters: &[MasterPlacement],
    settings: &Settings,
    services: &Services,
) -> Result<WhatIfReport, UnknownTargetError> {
    let failed = failed_nodes(state, target, masters)?;
    let quorum = predict_quorum(target, &failed, masters);
    let mut notes = describe_machines(state, target, &failed, masters, &quorum);
    let mut affected = Vec::new();
    for key in failed.iter().copied().flat_map(|node| state.on_node(node)) {
        let Some(record) = state.get(key).filter(|pod| counts_as_replica(pod)) else { continue };
        affected.push(AffectedPod { key, record, is_preempted: false, replacement: ReplacementProgress::NotSimulated });
    }
    let mut classifier = OutcomeClassifier::new(state, &failed, quorum.holds);
    if quorum.holds && !affected.is_empty() {
        let mut simulation = FailureSimulation::new(state, &failed, &mut affected, settings, services);
        simulation.run(quorum.remaining > 1 || masters.iter().all(|master| master.node.is_none()));
        notes.extend(simulation.webhooks.notes());
        classifier.are_evictions_halted = simulation.are_evictions_halted();
        classifier.are_stand_ins_halted = simulation.are_stand_ins_halted();
        let (after, scheduler) = simulation.finish();
        let estimated = estimate(&after, scheduler, &mut affected, &mut classifier);
        describe_limits(state, settings, &affected, estimated, &mut notes);
        if classifier.are_evictions_halted {
            notes.push("No pod is evicted, because too few nodes of the cluster remain Ready.".to_owned());
        } else {
            notes.extend(describe_eviction_rate(state, &failed, settings));
        }
    }
    add_returned(state, &failed, quorum.holds, &mut affected);
    let mut pods = Vec::from_iter(affected.iter().map(|pod| classifier.predict(pod)));
    let mut services = services::without_endpoints(state, &failed, &pods);
    let mut sites = sites::affected(state, &services, &mut notes);

    let mut pulls = pulls::PullPredictor::new(state, &failed, &services, &sites);
    pods.iter_mut().zip(&affected).for_each(|(pod, affected)| pulls.predict(pod, affected.record));
    if pods.iter().any(|pod| pod.outcome == PodOutcome::CannotPull) {
        services = services::without_endpoints(state, &failed, &pods);
        sites = sites::affected(state, &services, &mut notes);
        notes.dedup();
    }

    let omitted_sites = sites.len().saturating_sub(MAX_LISTED);
    sites.truncate(MAX_LISTED);
    if services.len() > MAX_LISTED {
        notes.push(format!("{} more Services lose all endpoints, and are not listed.", services.len() - MAX_LISTED));
        services.truncate(MAX_LISTED);
    }
    let mut counts = BTreeMap::new();
    pods.iter().for_each(|pod| *counts.entry(pod.outcome).or_default() += 1);
    pods.sort_unstable_by(|a, b| (a.outcome, &a.namespace, &a.name).cmp(&(b.outcome, &b.namespace, &b.name)));
    let omitted_pods = pods.len().saturating_sub(MAX_LISTED);
    pods.truncate(MAX_LISTED);

    let mut claims = claims::lost(state, &failed, &mut notes);
    let omitted_claims = claims.len().saturating_sub(MAX_LISTED);
    claims.truncate(MAX_LISTED);
    Ok(WhatIfReport {
        target: target.to_string(),
        revision: state.revision(),
        failed_nodes: failed.iter().map(|node| (*node).to_owned()).collect(),
        quorum,
        pods,
        counts,
        omitted_pods,
        services,
        sites,
        omitted_sites,
        claims,
        omitted_claims,
        notes,
    })
}

/// Returns the names of the Nodes on the target's machines.
fn failed_nodes<'a>(
    state: &'a State,
    target: &FailureTarget,
    masters: &[MasterPlacement],
) -> Result<BTreeSet<&'a str>, UnknownTargetError> {
    let master = masters.iter().find(|master| is_named_by(target, master));
    let nodes = state.list(NODES, None).filter(|(key, node)| match target {
        FailureTarget::Node(name) => key.name == *name || master.is_some_and(|on| on.node.as_ref() == Some(&key.name)),
        FailureTarget::Zone(zone) => node.header.labels.get(ZONE) == Some(zone.as_str()),
    });
    let failed = BTreeSet::from_iter(nodes.map(|(key, _)| key.name.as_str()));
    match target {
        _ if !failed.is_empty() || master.is_some() => Ok(failed),
        FailureTarget::Node(name) => Err(UnknownTargetError::Node(name.clone())),
        FailureTarget::Zone(zone) => Err(UnknownTargetError::Zone(zone.clone())),
    }
}

fn is_named_by(target: &FailureTarget, master: &MasterPlacement) -> bool {
    matches!(target, FailureTarget::Node(name) if *name == master.name)
}

fn predict_quorum(target: &FailureTarget, failed: &BTreeSet<&str>, masters: &[MasterPlacement]) -> QuorumPrediction {
    let mut quorum = QuorumPrediction::default();
    for master in masters {
        quorum.voters += usize::from(master.voter);
        if is_named_by(target, master) || master.node.as_deref().is_some_and(|node| failed.contains(node)) {
            quorum.lost_masters.push(master.name.clone());
            quorum.leader_lost |= master.leader;
        } else {
            quorum.remaining += usize::from(master.voter && master.reachable);
        }
    }
    quorum.required = quorum.voters / 2 + 1;
    quorum.holds = quorum.remaining >= quorum.required;
    quorum.failures_tolerated = quorum.remaining as i64 - quorum.required as i64;
    quorum
}

/// Places the replacements of the pods that the simulation has not covered, and returns their number. `state` is the
/// one in which the simulation has ended.
fn estimate<'a>(
    state: &State,
    scheduler: crate::scheduler::Scheduler,
    affected: &mut [AffectedPod<'a>],
    classifier: &mut OutcomeClassifier<'a>,
) -> usize {
    let mut workloads = BTreeMap::<_, Vec<usize>>::new();
    for (at, pod) in affected.iter().enumerate() {
        if pod.replacement == ReplacementProgress::NotSimulated && classifier.is_replaced(pod) {
            let priority = Reverse(PodHeader::new(pod.record).priority());
            let order = (priority, pod.key.namespace.as_str(), query::controller_of(pod.record));
            workloads.entry(order).or_default().push(at);
        }
    }
    if workloads.is_empty() {
        return 0;
    }
    let workloads = Vec::from_iter(workloads.into_values());
    let replicas = |pods: &Vec<usize>| Vec::from_iter(pods.iter().map(|at| (affected[*at].key, affected[*at].record)));
    let placed = scheduler.estimate_replacements(state, &Vec::from_iter(workloads.iter().map(replicas)));
    for (pods, nodes) in workloads.iter().zip(placed) {
        let mut nodes = nodes.map(Vec::into_iter);
        for at in pods {
            affected[*at].replacement = match nodes.as_mut().map(Iterator::next) {
                Some(Some(node)) => ReplacementProgress::Bound { node, after_seconds: None },
                Some(None) => ReplacementProgress::Unschedulable("no node passes the scheduler's filters.".to_owned()),
                None => ReplacementProgress::Pending,
            };
        }
    }
    workloads.iter().map(Vec::len).sum()
}

/// Returns the notes about the masters and the failed nodes.
fn describe_machines(
    state: &State,
    target: &FailureTarget,
    failed: &BTreeSet<&str>,
    masters: &[MasterPlacement],
    quorum: &QuorumPrediction,
) -> Vec<String> {
    let mut notes = Vec::new();
    if !quorum.holds {
        notes.push(
            "Without quorum, pods on other nodes keep running, except those with a fencing lease. No pod is replaced, \
             but each node stops sending traffic to the failed machines."
                .to_owned(),
        );
    } else if quorum.leader_lost {
        notes.push("The other masters elect a new leader first, which adds a few seconds to all times.".to_owned());
    }
    let names = |is_meant: fn(&MasterPlacement) -> bool| {
        Vec::from_iter(masters.iter().filter(|master| is_meant(master)).map(|master| master.name.as_str())).join(", ")
    };
    let unreachable = names(|master| !master.reachable);
    let without_node = names(|master| master.reachable && master.node.is_none());
    if !unreachable.is_empty() {
        notes.push(format!("These masters do not respond or store no writes, and count as failed: {unreachable}."));
    }
    if matches!(target, FailureTarget::Zone(_)) && !without_node.is_empty() {
        notes.push(format!("These masters have no Node and so no known zone, and count as surviving: {without_node}."));
    }
    let is_down = |name: &str| state.get(&Key::node(name)).is_some_and(|node| !NodeHeader::new(node).is_ready());
    if failed.iter().any(|name| is_down(name)) {
        notes.push("A failed node is not Ready already. Its pods that are lost or evicted are not listed.".to_owned());
    }
    notes
}

/// Adds the notes about what the prediction for these pods leaves out.
fn describe_limits(
    state: &State,
    settings: &Settings,
    affected: &[AffectedPod<'_>],
    estimated: usize,
    notes: &mut Vec<String>,
) {
    if estimated > 0 {
        notes.push(format!(
            "The failure is too large to simulate in full. The outcomes of {estimated} of {} pods are estimates from \
             the scheduler's filters and scores, without preemption, quotas and times.",
            affected.len()
        ));
    }
    if state.list(MUTATING_WEBHOOKS, None).next().is_some() {
        notes.push("Admission webhooks were not called, so replacements lack what they add, such as sidecars.".into());
    }
    if settings.cloud.is_some() {
        notes.push(
            "The cloud controller was not simulated. It may add nodes, and it releases the pods that wait for a \
             machine once the cloud reports that machine as gone."
                .to_owned(),
        );
    }
}

/// Returns a note if the eviction limiter delays the evictions from some of the failed nodes.
fn describe_eviction_rate(state: &State, failed: &BTreeSet<&str>, settings: &Settings) -> Option<String> {
    let nodes = failed.iter().filter(|node| state.on_node(node).next().is_some()).count();
    let limit = settings.eviction_nodes;
    let window_seconds = RELEASE_WINDOW.as_secs() as usize;
    let delay_seconds = nodes.saturating_sub(1).checked_div(limit)? * window_seconds;
    (delay_seconds > 0).then(|| {
        format!(
            "Pods are evicted from {limit} nodes every {window_seconds} s (setting node-eviction-limit), so the last \
             of {nodes} nodes waits {delay_seconds} s longer than the first."
        )
    })
}
