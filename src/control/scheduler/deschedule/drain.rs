//! Prepares a node for a reboot, from which it is expected to return.
//!
//! | A pod that | Is |
//! |---|---|
//! | has local data, has no controller, or fits on no other node | left in place, and stops with the machine |
//! | can run beside its replacement | moved, as for rebalancing |
//! | cannot | evicted |
//!
//! **Invariant:** a pod that serves stops only within its PodDisruptionBudget, and not while another replica is
//! recovering. That includes the pods that stop with the machine.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use objects::typed::DecodeError;
use state::{Key, Record, Revision, State};

use super::obstacle::Obstacle;
use super::workload::Workload;
use super::{Move, evict};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{json, query, record, write};
use crate::scheduler::{Scheduler, filters};
use crate::{ReconcileContext, WriteBatch, eviction, replacement, storage};

const ANNOTATIONS: &str = "metadata.annotations";
/// Node annotation with the revision at which the drain began. A later pod has ignored the cordon, as its replacement
/// would.
const DRAIN_REVISION: &str = "hactl.io/drain-revision";
/// Node annotation that is present if the drain, and not a user, has cordoned the node.
const CORDONED: &str = "hactl.io/cordoned-for-reboot";

/// The result of one step.
#[derive(Debug, Default)]
pub struct Progress {
    /// The writes to propose.
    pub writes: Vec<WriteBatch>,
    /// Why another step is needed; `None` when the work is done.
    pub waiting_for: Option<String>,
}

/// Cordons the named node, or starts to move its next pods. `started_ms` is the start of the whole operation in Unix
/// milliseconds: what has been broken since before it is not waited for. The cost is proportional to all pods.
///
/// # Errors
/// Fails if the Node, one of its pods or one of their budgets is unreadable.
pub fn step(state: &State, node: &str, started_ms: i64, cx: &mut ReconcileContext) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    let Some(current) = state.get(&key) else { return Ok(Progress::default()) };
    let mut object = record::parse(current)?;
    let is_cordoned = NodeHeader::new(current).is_unschedulable();
    let recorded = json::entry(&object, ANNOTATIONS, DRAIN_REVISION).and_then(|text| text.parse::<Revision>().ok());
    if is_cordoned && let Some(revision) = recorded {
        let mut scheduler = Scheduler::default();
        scheduler.sync_cache(state);
        return Drain { state, node, started_ms, revision, scheduler }.run(cx);
    }

    json::set_entry(&mut object, ANNOTATIONS, DRAIN_REVISION, state.revision().to_string().into());
    if !is_cordoned {
        json::set(&mut object, "spec.unschedulable", true.into());
        json::set_entry(&mut object, ANNOTATIONS, CORDONED, "true".into());
    }
    let writes = Vec::from_iter(write::update_spec(&key, current, &mut object, cx));
    Ok(Progress { writes, waiting_for: Some(format!("{node} is not cordoned yet")) })
}

/// Ends the drain of the named node. A user's cordon stays.
///
/// # Errors
/// Fails if the Node is unreadable.
pub fn uncordon(state: &State, node: &str, cx: &ReconcileContext) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    let Some(current) = state.get(&key) else { return Ok(Progress::default()) };
    let mut object = record::parse(current)?;
    if json::entry(&object, ANNOTATIONS, DRAIN_REVISION).is_none() {
        return Ok(Progress::default());
    }

    if json::entry(&object, ANNOTATIONS, CORDONED).is_some() {
        json::remove(&mut object, "spec.unschedulable");
    }
    json::remove_entry(&mut object, ANNOTATIONS, CORDONED);
    json::remove_entry(&mut object, ANNOTATIONS, DRAIN_REVISION);
    let writes = Vec::from_iter(write::update_spec(&key, current, &mut object, cx));
    Ok(Progress { writes, waiting_for: Some(format!("{node} is still cordoned")) })
}

/// What happens to one pod.
enum Action {
    Stay,
    Leave(WriteBatch),
    /// The reason is a phrase that follows the pod's name.
    Wait(String),
}

struct Drain<'a> {
    state: &'a State,
    node: &'a str,
    started_ms: i64,
    revision: Revision,
    scheduler: Scheduler,
}

impl<'a> Drain<'a> {
    fn run(mut self, cx: &mut ReconcileContext) -> Result<Progress, DecodeError> {
        let state = self.state;
        let mut progress = Progress::default();
        let mut leaving = BTreeSet::new();
        let mut staying = Vec::new();
        for key in state.on_node(self.node) {
            let Some(pod) = state.get(key) else { continue };
            let pod: &Record = pod;
            let owner = query::controller_of(pod);
            if PodHeader::new(pod).is_finished() || PodHeader::new(pod).is_mirror() || leaving.contains(&owner) {
                continue;
            }
            let reason = match self.decide(key, pod, cx)? {
                Action::Stay => {
                    staying.push((key, pod));
                    continue;
                }
                Action::Leave(batch) => {
                    progress.writes.push(batch);
                    leaving.insert(owner);
                    "is moving".to_owned()
                }
                Action::Wait(reason) => reason,
            };
            progress.waiting_for = Some(format!("pod {}/{} {reason}", key.namespace, key.name));
        }

        if progress.waiting_for.is_none() {
            progress.waiting_for = self.exceeded_budget(&staying, cx)?;
        }
        Ok(progress)
    }

    fn decide(&mut self, key: &'a Key, pod: &'a Record, cx: &mut ReconcileContext) -> Result<Action, DecodeError> {
        let state = self.state;
        if pod.header.deletion_ms != 0 {
            return Ok(Action::Wait("is stopping".to_owned()));
        }
        let object = record::parse(pod)?;
        let is_job = self.is_owned_by(pod, "jobs");
        let owner = query::controller_of(pod);
        // A shutdown would end such a pod, and its work or its data would be lost.
        let must_finish = (is_job || owner.is_none()) && json::text(&object, "spec.restartPolicy") != "Always";
        let stay = if must_finish { Action::Wait("has not finished".to_owned()) } else { Action::Stay };

        let Some(workload) = owner.and_then(|uid| Workload::read(state, uid)) else { return Ok(stay) };
        if workload.is_moving {
            return Ok(Action::Wait("waits for a replacement to become available".to_owned()));
        }
        let serves = PodHeader::new(pod).is_ready() && !is_job;
        if serves && let Some(reason) = self.missing_replica(&workload)? {
            return Ok(Action::Wait(reason));
        }
        let has_data = storage::local_data(state, key, pod)?.is_some();
        if has_data || pod.created > self.revision || self.is_owned_by(pod, "daemonsets") {
            return Ok(stay);
        }
        if let Some((since_ms, failure)) = workload.failure()
            && since_ms >= self.started_ms
        {
            let is_needed = serves && !self.serves_elsewhere(&workload);
            return Ok(if is_needed { Action::Wait(format!("cannot move: {}", failure.message)) } else { stay });
        }

        let can_overlap = workload.instability(state).is_none() && replacement::can_overlap(state, key, pod);
        let Some(planned) = self.find_move(key, pod, can_overlap) else { return Ok(stay) };
        Ok(self.start(&workload, planned, cx))
    }

    /// Starts the replacement first if that is possible, and otherwise evicts the pod.
    fn start(&mut self, workload: &Workload<'_>, planned: Move<'_>, cx: &mut ReconcileContext) -> Action {
        if planned.can_overlap {
            match self.scheduler.obstacle(self.state, &planned) {
                None => {
                    let marked = self.scheduler.start_move(self.state, workload, planned, cx);
                    return marked.map_or_else(|| Action::Wait("cannot be moved".to_owned()), Action::Leave);
                }
                Some(Obstacle::Busy) => return Action::Wait("waits for other pods to move".to_owned()),
                Some(Obstacle::Refused(_)) => {}
            }
        }

        let target = &self.scheduler.cache.nodes[planned.to].name;
        let Some(evicted) = evict(self.state, planned.key, planned.current, target, cx) else {
            return Action::Wait("is protected by a PodDisruptionBudget".to_owned());
        };
        self.scheduler.cache.assume(self.state, planned.to, planned.info);
        Action::Leave(evicted)
    }

    /// Returns `None` if no other node would take the pod's replacement, or if it tolerates the cordon.
    fn find_move(&mut self, key: &'a Key, current: &'a Record, can_overlap: bool) -> Option<Move<'a>> {
        let scheduler = &mut self.scheduler;
        let from = *scheduler.cache.by_name.get(self.node)?;
        let pod = scheduler.read_running(self.state, key, current)?;

        scheduler.cache.count(from, &pod.info, -1);
        let may_return = filters::all_failures(&pod, &scheduler.cache, from).next().is_none();
        let best = if may_return { None } else { scheduler.best_node(&pod, None) };
        scheduler.cache.count(from, &pod.info, 1);
        Some(Move { key, current, info: pod.info, from, to: best?, can_overlap })
    }

    fn is_owned_by(&self, pod: &Record, resource: &str) -> bool {
        let owner = query::controller_of(pod).and_then(|uid| self.state.by_uid(uid));
        owner.is_some_and(|owner| query::is_builtin(owner, resource))
    }

    fn serves_elsewhere(&self, workload: &Workload<'_>) -> bool {
        workload.pods.iter().any(|(_, pod)| pod.header.node != self.node && PodHeader::new(pod).is_ready())
    }

    /// Describes a replica that must serve before one on this node stops.
    fn missing_replica(&self, workload: &Workload<'_>) -> Result<Option<String>, DecodeError> {
        // The replicas of a custom resource need not be its own pods.
        let counts_pods = matches!(workload.key.group.as_str(), "" | "apps");
        if counts_pods && workload.pods.len() < json::size(&workload.object, "spec.replicas") {
            return Ok(Some(format!("waits for the missing replicas of {}", workload.key.name)));
        }

        let is_redundant = self.serves_elsewhere(workload);
        for &(key, pod) in &workload.pods {
            let header = PodHeader::new(pod);
            if pod.header.node == self.node || header.is_lost() || (header.is_ready() && !header.is_awaited()) {
                continue;
            }
            let object = record::parse(pod)?;
            let changed_ms =
                json::condition(&object, "Ready").and_then(|ready| json::time_ms(ready, "lastTransitionTime"));
            let since_ms = changed_ms.or_else(|| json::time_ms(&object, "metadata.creationTimestamp"));
            if !is_redundant || since_ms.is_none_or(|since_ms| since_ms >= self.started_ms) {
                return Ok(Some(format!("waits for the replica {} to serve", key.name)));
            }
        }
        Ok(None)
    }

    /// Describes a budget that does not allow all of these pods to stop at once. As in `kubectl drain`, the pods of
    /// DaemonSets do not count.
    fn exceeded_budget(&self, pods: &[(&Key, &Record)], cx: &ReconcileContext) -> Result<Option<String>, DecodeError> {
        let mut stopping = BTreeMap::<&Key, i32>::new();
        for &(key, pod) in pods {
            if !PodHeader::new(pod).is_ready() || self.is_owned_by(pod, "daemonsets") {
                continue;
            }
            for (budget_key, budget) in eviction::budgets_of(self.state, &key.namespace, pod) {
                let count = stopping.entry(budget_key).or_default();
                *count += 1;
                let allowed = eviction::disruptions_allowed(&record::decode::<PodDisruptionBudget>(budget)?);
                if *count > allowed || eviction::decrement_budget(self.state, key, pod, cx).is_err() {
                    return Ok(Some(format!(
                        "pod {}/{} cannot move, and the PodDisruptionBudget {} does not allow it to stop",
                        key.namespace, key.name, budget_key.name
                    )));
                }
            }
        }
        Ok(None)
    }
}
