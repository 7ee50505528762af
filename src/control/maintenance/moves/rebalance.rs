//! Plans and starts the moves of `hactl cluster rebalance`, and finds lost redundancy for the cluster's status.
//!
//! Each function builds a scheduler cache of its own, so any master can run it, at a cost proportional to the pods.

use state::resource::{NODES, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS};
use state::{Key, Record, Resource, State};

use super::Move;
use super::obstacle::Obstacle;
use crate::failover::replica::{self, OverlapError};
use crate::maintenance::workload::{Workload, active_pods, public_key};
use crate::object::header::NodeHeader;
use crate::scheduler::{MAX_PASS_COST, Scheduler};
use crate::{ReconcileContext, WriteBatch, storage};

/// The controllers whose pods are replicas of each other.
const CONTROLLERS: [Resource<'static>; 3] = [REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS];
/// Maximum work of the search for moves in one report, in bytes parsed.
const MAX_REPORT_COST: u64 = 4 * MAX_PASS_COST;
const NO_BETTER_NODE: &str = "all replicas run on one node, but no other node suits them or they may not move";

/// The workloads to rebalance.
#[derive(Clone, Debug)]
pub enum Scope {
    /// All workloads.
    Cluster,
    /// The workloads of the named namespace.
    Namespace(String),
    /// One Deployment, ReplicaSet, ReplicationController or StatefulSet.
    Workload(Key),
}

/// What happens to a workload that is not balanced.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// A pod moves.
    Move {
        /// The name of the pod.
        pod: String,
        /// The name of its node.
        from: String,
        /// The name of the node that is expected to run its replacement.
        to: String,
    },
    /// An earlier move, of this workload or of too many others, has not ended.
    Waiting,
    /// No pod can move, for this reason.
    Skipped(&'static str),
    /// The last move was given up, or the next one would be, for this reason.
    Failed(String),
}

/// One outcome for one workload.
#[derive(Debug)]
pub struct Entry {
    /// The key of the workload. For a ReplicaSet of a Deployment, it is the Deployment's.
    pub workload: Key,
    /// What happens to the workload.
    pub outcome: Outcome,
    /// The write that starts the move, in a report of [`start`].
    pub write: Option<WriteBatch>,
}

/// The outcomes for the workloads of a scope that are not balanced.
#[derive(Debug, Default)]
pub struct Report {
    /// The outcomes, grouped by workload.
    pub entries: Vec<Entry>,
    /// Whether the scope was too large to examine all of its workloads.
    pub is_truncated: bool,
}

/// A workload whose replicas all run on one node although they could spread.
#[derive(Debug, PartialEq)]
pub struct Concentration {
    /// The key of the workload, as in [`Entry`].
    pub workload: Key,
    /// The name of the node.
    pub node: String,
    /// Why [`start`] would move none of its pods.
    pub hindrance: Option<Hindrance>,
}

/// Why a pod that another node suits better may not overlap with its replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hindrance {
    /// It has no local data, so a user can move it by deleting it.
    StopsFirst,
    /// It has local data, which its owner can give up with the annotation `hactl.io/stateless`.
    Undeclared,
    /// It has local data, and that annotation would not let it overlap.
    LocalData,
}

impl Hindrance {
    fn of(state: &State, planned: &Move<'_>) -> Self {
        if storage::local_data(state, planned.key, planned.current).is_ok_and(|data| data.is_empty()) {
            return Self::StopsFirst;
        }
        match replica::check_overlap(state, planned.key, planned.current) {
            Err(OverlapError::Undeclared { .. }) => Self::Undeclared,
            Ok(()) | Err(_) => Self::LocalData,
        }
    }

    /// Returns a clause about the workload, with the remedy if there is a safe one.
    pub fn reason(self) -> &'static str {
        match self {
            Self::StopsFirst => "a new pod cannot start before the old one stops; delete a pod to move it",
            Self::Undeclared => {
                "a move would delete a pod's local data; if that does no harm, annotate the workload with \
                 hactl.io/stateless=true"
            }
            Self::LocalData => "a pod that moves loses its local data, so none is moved",
        }
    }
}

/// Returns the controllers in the scope that have several pods.
fn controllers<'a>(state: &'a State, scope: &Scope) -> Vec<&'a Record> {
    let namespace = match scope {
        Scope::Cluster => None,
        Scope::Namespace(namespace) => Some(namespace.as_str()),
        Scope::Workload(key) => Some(key.namespace.as_str()),
    };

    let mut found = Vec::new();
    for (key, current) in CONTROLLERS.iter().flat_map(|&resource| state.list(resource, namespace)) {
        let is_selected = match scope {
            Scope::Workload(wanted) => wanted == key || wanted == public_key(state, key, current),
            Scope::Cluster | Scope::Namespace(_) => true,
        };
        if is_selected && active_pods(state, &current.header.uid).nth(1).is_some() {
            found.push(&**current);
        }
    }
    found
}

fn workloads<'a>(state: &'a State, controllers: Vec<&'a Record>) -> impl Iterator<Item = Workload<'a>> {
    controllers.into_iter().filter_map(move |current| Workload::read(state, &current.header.uid))
}

fn is_on_one_node(state: &State, controller: &Record) -> bool {
    let mut nodes = active_pods(state, &controller.header.uid).map(|(_, pod)| &pod.header.node);
    nodes.next().is_some_and(|first| !first.is_empty() && nodes.all(|node| node == first))
}

/// Builds a [`Report`].
struct Planner<'a> {
    state: &'a State,
    scheduler: Scheduler,
    report: Report,
}

impl<'a> Planner<'a> {
    fn new(state: &'a State) -> Self {
        let mut scheduler = Scheduler::default();
        scheduler.sync_cache(state);
        Self { state, scheduler, report: Report::default() }
    }

    fn add(&mut self, workload: &Workload<'_>, outcome: Outcome, write: Option<WriteBatch>) {
        let workload = public_key(self.state, workload.key, workload.current).clone();
        self.report.entries.push(Entry { workload, outcome, write });
    }

    fn find_move(&mut self, workload: &Workload<'a>) -> Option<Move<'a>> {
        self.scheduler.cache.cost += workload.cost();
        if self.scheduler.cache.cost > MAX_REPORT_COST {
            self.report.is_truncated = true;
            return None;
        }
        self.scheduler.find_move(self.state, workload)
    }

    /// Returns the move that may start now. Otherwise reports the obstacle, unless the workload is balanced.
    fn first_move(&mut self, workload: &Workload<'a>) -> Option<Move<'a>> {
        if workload.is_moving {
            self.add(workload, Outcome::Waiting, None);
            return None;
        }

        let outcome = match (self.find_move(workload), workload.instability(self.state)) {
            (Some(planned), None) if planned.can_overlap => match self.scheduler.obstacle(self.state, &planned) {
                None => return Some(planned),
                Some(Obstacle::Busy) => Outcome::Waiting,
                Some(Obstacle::Refused(reason)) => Outcome::Failed(reason),
            },
            (Some(planned), None) => Outcome::Skipped(Hindrance::of(self.state, &planned).reason()),
            (Some(_), Some(instability)) => Outcome::Skipped(instability),
            (None, _) if self.report.is_truncated || !is_on_one_node(self.state, workload.current) => return None,
            (None, _) => Outcome::Skipped(NO_BETTER_NODE),
        };
        self.add(workload, outcome, None);
        None
    }

    fn describe(&self, planned: &Move<'_>) -> Outcome {
        let [from, to] = [planned.from, planned.to].map(|node| self.scheduler.cache.nodes[node].name.clone());
        Outcome::Move { pod: planned.key.name.clone(), from, to }
    }
}

/// Predicts all moves, and the refusals of quotas and PodDisruptionBudgets. It calls no webhook.
pub fn plan(state: &State, scope: &Scope) -> Report {
    let mut planner = Planner::new(state);
    for mut workload in workloads(state, controllers(state, scope)) {
        let mut next = planner.first_move(&workload);
        while let Some(planned) = next {
            let outcome = planner.describe(&planned);
            planner.add(&workload, outcome, None);
            workload.pods.retain(|(key, _)| *key != planned.key);

            let cache = &mut planner.scheduler.cache;
            cache.remove(planned.from, planned.key);
            cache.assumed_evicted.insert(planned.key.clone());
            cache.assume(state, planned.to, planned.info);
            next = planner.find_move(&workload);
        }
    }
    planner.report
}

/// Starts the next move of each workload whose last one has not failed. The leader finishes them.
pub fn start(state: &State, scope: &Scope, cx: &mut ReconcileContext) -> Report {
    let mut planner = Planner::new(state);
    for workload in workloads(state, controllers(state, scope)) {
        if let Some((_, failure)) = workload.failure() {
            planner.add(&workload, Outcome::Failed(failure.message.to_owned()), None);
            continue;
        }
        let Some(planned) = planner.first_move(&workload) else { continue };

        let outcome = planner.describe(&planned);
        if let Some(write) = planner.scheduler.start_move(state, &workload, planned, cx) {
            planner.add(&workload, outcome, Some(write));
        }
    }
    planner.report
}

/// Returns the writes after which [`start`] tries the workloads with a failed move again.
pub fn forget_failures(state: &State, scope: &Scope, cx: &ReconcileContext) -> Vec<WriteBatch> {
    workloads(state, controllers(state, scope)).filter_map(|workload| workload.set_failure(None, cx)).collect()
}

/// Returns the stable workloads whose replicas all run on one node although they could spread. The search is limited
/// like one scheduling pass, and builds no cache unless there is a candidate.
pub fn concentrations(state: &State) -> Vec<Concentration> {
    if state.list(NODES, None).filter(|(_, node)| NodeHeader::new(node).is_ready()).nth(1).is_none() {
        return Vec::new();
    }
    let mut candidates = controllers(state, &Scope::Cluster);
    candidates.retain(|current| is_on_one_node(state, current));
    if candidates.is_empty() {
        return Vec::new();
    }

    let mut planner = Planner::new(state);
    let mut found = Vec::new();
    for workload in workloads(state, candidates) {
        if planner.scheduler.cache.cost > MAX_PASS_COST {
            break;
        }
        if let Some(planned) = planner.find_move(&workload)
            && workload.instability(state).is_none()
        {
            found.push(Concentration {
                workload: public_key(state, workload.key, workload.current).clone(),
                node: planner.scheduler.cache.nodes[planned.from].name.clone(),
                hindrance: if planned.can_overlap { None } else { Some(Hindrance::of(state, &planned)) },
            });
        }
    }
    found
}
