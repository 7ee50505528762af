//! Prepares a node for a reboot, from which it is expected to return. It is `kubectl drain --ignore-daemonsets`, except
//! that a pod gets its replacement first if it can, and that a pod stays if that is better for it.
//!
//! | A pod that | Is |
//! |---|---|
//! | belongs to its node, or has no controller, a local claim, or data that is deleted with it | left to the reboot |
//! | has other local data, has opted out, has failed to move, or fits nowhere else | evicted if a budget needs it |
//! | has none of these | moved as for rebalancing, or else evicted |
//!
//! [`step`] carries out one `Plan`, and [`forecast`] describes it.
//!
//! **Invariant:** a pod that serves stops only within its PodDisruptionBudget, and not while another replica is
//! recovering. That includes the pods that stop with the machine.

mod baseline;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use objects::kinds::Role;
use objects::kinds::annotations::DESCHEDULE;
use objects::local_data::LocalData;
use objects::typed::{self, DecodeError, TypedApiObject};
use state::resource::{DAEMON_SETS, JOBS};
use state::{Key, Record, Resource, State};

use self::baseline::{Baseline, pods_on};
use super::moves::{Move, Obstacle, evict, has_elapsed};
use super::workload::Workload;
use crate::failover::replica;
use crate::node::placement;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, query, record, write};
use crate::scheduler::pod::PodBeingScheduled;
use crate::scheduler::{POD_SCHEDULED, Scheduler, scores};
use crate::vendors::longhorn;
use crate::{ReconcileContext, WriteBatch, eviction, storage};

/// Time in milliseconds for which a drain waits for a staying pod to finish, or for all successors of pods with claims.
const COMPLETION_TIMEOUT_MS: i64 = 600_000;
/// Time in milliseconds after its grace period for which a drain waits for a deleted pod. Then the reboot ends it. The
/// pod is not removed before that, so no successor starts beside it.
const STOP_TIMEOUT_MS: i64 = 300_000;
/// Time in milliseconds after its scheduling for which a drain waits for the successor of a pod with a claim.
const SUCCESSOR_TIMEOUT_MS: i64 = 120_000;

/// The result of one step.
#[derive(Debug, Default)]
pub struct Progress {
    /// The writes to propose.
    pub writes: Vec<WriteBatch>,
    /// Why another step is needed; `None` when the work is done.
    pub waiting_for: Option<String>,
    /// Whether a pod is using its grace period, so that no timeout must run.
    pub is_within_grace: bool,
    /// The time that the grace periods of the staying pods take, if they stop in the order of their priorities.
    pub stop_seconds: u64,
}

/// What the drain of one node would do now. Pods are named `namespace/name`, and those of DaemonSets are left out.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The pods that stop only when their replacement is available.
    pub moved: Vec<String>,
    /// The pods that stop first, and are then replaced.
    pub evicted: Vec<String>,
    /// The pods that are down until the machine is back.
    pub staying: Vec<String>,
    /// What the drain waits for, and may get without the user.
    pub warnings: Vec<String>,
    /// Why the drain would not end, each with its remedy.
    pub errors: Vec<String>,
}

/// Cordons the named node, or starts to move its next pods. `started_ms` is the start of the whole operation in Unix
/// milliseconds: what has been broken since before it is not waited for. The cost is proportional to all pods.
///
/// # Errors
/// Fails if the Node, one of its pods or one of their budgets is unreadable.
pub fn step(state: &State, node: &str, started_ms: i64, cx: &mut ReconcileContext) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    let Some(current) = state.get(&key) else { return Ok(Progress::default()) };
    let mut object = record::read::<Node>(current)?;
    let is_cordoned = NodeHeader::new(current).is_unschedulable();
    if is_cordoned && let Some(baseline) = Baseline::read(&object) {
        let scheduler = &mut Scheduler::default();
        scheduler.sync_cache(state);
        return Drain { state, node, started_ms, baseline, scheduler }.run(cx);
    }

    let mut baseline = Baseline::observe(state, node, cx.now_ms())?;
    baseline.owns_cordon = !is_cordoned;
    baseline.write(object.edit());
    object.edit().spec.get_or_insert_default().unschedulable = Some(true);
    let writes = Vec::from_iter(write::update_spec(&key, current, &mut object.into_json(), cx));
    Ok(Progress { writes, waiting_for: Some(format!("{node} is not cordoned yet")), ..Progress::default() })
}

/// Uncordons the named node after its reboot, and waits for the pods and CSI drivers that served there before.
///
/// # Errors
/// Fails if the Node or its CSINode is unreadable.
pub fn resume(state: &State, node: &str, cx: &ReconcileContext) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    let Some(current) = state.get(&key) else { return Ok(Progress::default()) };
    let mut object = record::read::<Node>(current)?;
    let Some(mut baseline) = Baseline::read(&object) else { return Ok(Progress::default()) };
    if baseline.owns_cordon {
        baseline.owns_cordon = false;
        baseline.write(object.edit());
        remove_cordon(object.edit());
        return Ok(uncordoning(&key, current, object, cx));
    }

    match baseline.missing(state, node)? {
        None => uncordon(state, node, cx),
        waiting_for => Ok(Progress { waiting_for, ..Progress::default() }),
    }
}

/// Ends the drain of the named node without waiting for its pods. A user's cordon stays.
///
/// # Errors
/// Fails if the Node is unreadable.
pub fn uncordon(state: &State, node: &str, cx: &ReconcileContext) -> Result<Progress, DecodeError> {
    let key = Key::node(node);
    let Some(current) = state.get(&key) else { return Ok(Progress::default()) };
    let mut object = record::read::<Node>(current)?;
    let Some(baseline) = Baseline::read(&object) else { return Ok(Progress::default()) };

    if baseline.owns_cordon {
        remove_cordon(object.edit());
    }
    Baseline::remove(object.edit());
    Ok(uncordoning(&key, current, object, cx))
}

fn remove_cordon(node: &mut Node) {
    if let Some(spec) = &mut node.spec {
        spec.unschedulable = None;
    }
}

fn uncordoning(key: &Key, current: &Record, node: TypedApiObject<Node>, cx: &ReconcileContext) -> Progress {
    let writes = Vec::from_iter(write::update_spec(key, current, &mut node.into_json(), cx));
    Progress { writes, waiting_for: Some(format!("{} is being uncordoned", key.name)), ..Progress::default() }
}

/// Returns what a drain that began at `now_ms`, in Unix milliseconds, would do on each of the named nodes. Each
/// forecast is for the pods that the node has now.
pub fn forecast(state: &State, nodes: &[String], now_ms: i64) -> Vec<Forecast> {
    let scheduler = &mut Scheduler::default();
    scheduler.sync_cache(state);

    let mut forecasts = Vec::new();
    for node in nodes {
        let plan = Baseline::observe(state, node, now_ms)
            .and_then(|baseline| Drain { state, node, started_ms: now_ms, baseline, scheduler }.plan());
        scheduler.cache.forget_assumed();
        forecasts.push(match plan {
            Ok(plan) => plan.describe(),
            Err(error) => Forecast { errors: vec![format!("an object {error}; delete it")], ..Forecast::default() },
        });
    }
    forecasts
}

fn name(key: &Key) -> String {
    format!("{}/{}", key.namespace, key.name)
}

/// Returns whether no node fits a pod. A drain does not wait for it, because it may need the drained node.
fn is_unschedulable(pod: &Record) -> Result<bool, DecodeError> {
    let object = record::parse(pod)?;
    Ok(conditions::find_on_pod(&object, POD_SCHEDULED).is_some_and(|scheduled| scheduled.status == "False"))
}

/// An active pod of the drained node.
struct DrainedPod<'a> {
    key: &'a Key,
    current: &'a Record,
    object: Pod,
    /// The key of its controller.
    owner: Option<&'a Key>,
    /// Its controller, if that would replace it on another node.
    workload: Option<Workload<'a>>,
}

impl DrainedPod<'_> {
    fn is_owned_by(&self, resource: Resource<'_>) -> bool {
        self.owner.is_some_and(|owner| Resource::of(owner) == resource)
    }

    /// Returns whether the pod's stop is a disruption. As in `kubectl drain`, the pods of DaemonSets do not count.
    fn serves(&self) -> bool {
        PodHeader::new(self.current).is_ready() && !self.is_owned_by(DAEMON_SETS)
    }

    /// Returns whether the pod is meant to finish, so that a stop loses its work.
    fn runs_to_completion(&self) -> bool {
        let policy = self.object.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
        let is_server = matches!(policy, None | Some("Always"));
        !is_server && (self.owner.is_none() || self.is_owned_by(JOBS))
    }
}

/// Why a pod stays.
struct Stay {
    /// A clause about the pod.
    reason: String,
    /// The annotation with which it would leave.
    opt_out: Option<String>,
    /// Whether its eviction would lose nothing.
    is_evictable: bool,
}

impl Stay {
    fn required(reason: &str) -> Self {
        Self { reason: reason.to_owned(), opt_out: None, is_evictable: false }
    }

    fn preferred(reason: &str) -> Self {
        Self { is_evictable: true, ..Self::required(reason) }
    }

    /// Adds the annotation with which the pod would leave to another remedy.
    fn or_opt_out(&self, remedy: String) -> String {
        match &self.opt_out {
            Some(annotation) => format!("{remedy}, or give up that data with the pod annotation `{annotation}`"),
            None => remedy,
        }
    }
}

/// A PodDisruptionBudget that does not allow a pod to stop.
struct Blocker {
    /// The pod, the budget and the reason.
    message: String,
    remedy: String,
    /// Whether an operator may lift the budget when it sees the cordon, as those of Longhorn and CloudNativePG do.
    may_be_lifted: bool,
    /// Whether the pod may be one that serves the node's attached volumes, such as an instance manager of Longhorn.
    may_serve_volumes: bool,
    /// The pod's controller, if that is an instance manager of Longhorn.
    instance_manager: Option<Key>,
}

/// What happens to the active pods of one node.
#[derive(Default)]
struct Plan<'a> {
    /// The pods that leave, each with its move if another node fits it.
    leaving: Vec<(DrainedPod<'a>, Option<Move<'a>>)>,
    staying: Vec<(DrainedPod<'a>, Stay)>,
    blockers: Vec<Blocker>,
}

impl Plan<'_> {
    fn describe(self) -> Forecast {
        let mut forecast = Forecast::default();
        for (pod, planned) in &self.leaving {
            let is_moved = planned.as_ref().is_some_and(|planned| planned.can_overlap);
            let names = if is_moved { &mut forecast.moved } else { &mut forecast.evicted };
            names.push(name(pod.key));
        }
        for (pod, _) in self.staying.iter().filter(|(pod, _)| !pod.is_owned_by(DAEMON_SETS)) {
            forecast.staying.push(name(pod.key));
            if pod.runs_to_completion() {
                forecast.warnings.push(format!("the drain waits for pod {} to finish", name(pod.key)));
            }
        }
        for Blocker { message, remedy, may_be_lifted, .. } in self.blockers {
            if may_be_lifted {
                forecast.warnings.push(format!("{message}; the drain waits for its operator to change that"));
            } else {
                forecast.errors.push(format!("{message}; {remedy}"));
            }
        }
        forecast
    }

    fn stop_seconds(&self) -> u64 {
        let mut longest = BTreeMap::new();
        for (pod, _) in &self.staying {
            let Some(spec) = &pod.object.spec else { continue };
            // CSI drivers stop after the other pods of their priority.
            let group = longest.entry((spec.priority, pod.is_owned_by(DAEMON_SETS))).or_insert(0);
            *group = spec.termination_grace_period_seconds.unwrap_or(0).max(*group);
        }
        longest.into_values().fold(0, |sum, seconds: i64| sum.saturating_add(seconds.unsigned_abs()))
    }
}

struct Drain<'a, 'b> {
    state: &'a State,
    node: &'a str,
    started_ms: i64,
    baseline: Baseline,
    scheduler: &'b mut Scheduler,
}

impl<'a> Drain<'a, '_> {
    /// Decides about each pod. The scheduler's cache counts the replacements afterwards.
    fn plan(&mut self) -> Result<Plan<'a>, DecodeError> {
        let state = self.state;
        let mut plan = Plan::default();
        let mut staying = Vec::new();
        for (key, current) in pods_on(state, self.node).filter(|(_, pod)| pod.header.deletion_ms == 0) {
            let controller = query::controller_of(current);
            let pod = DrainedPod {
                key,
                current,
                object: record::decode(current)?,
                owner: controller.and_then(|uid| state.by_uid(uid)),
                workload: controller.and_then(|uid| Workload::read(state, uid)),
            };
            if let Some(stay) = self.reason_to_stay(&pod)? {
                staying.push((pod, stay));
            } else if let Some(mut planned) = self.find_move(&pod) {
                planned.can_overlap = self.can_overlap(&pod, &planned);
                plan.leaving.push((pod, Some(planned)));
            } else {
                staying.push((pod, Stay::preferred("it fits on no other node")));
            }
        }

        // The staying pods stop at once. Those that have no choice use the budgets first.
        staying.sort_by_key(|(_, stay)| stay.is_evictable);
        let mut charged = BTreeMap::new();
        for (pod, stay) in staying {
            let blocker = self.charge(&pod, Some(&stay), &mut charged)?;
            if blocker.is_some()
                && stay.is_evictable
                && let Some(planned) = self.find_move(&pod)
            {
                plan.leaving.push((pod, Some(planned)));
            } else {
                plan.blockers.extend(blocker);
                plan.staying.push((pod, stay));
            }
        }
        for (pod, planned) in &plan.leaving {
            if !planned.as_ref().is_some_and(|planned| planned.can_overlap) {
                // Evictions take turns, so each has the whole budget.
                plan.blockers.extend(self.charge(pod, None, &mut BTreeMap::new())?);
            }
        }

        for blocker in &mut plan.blockers {
            if let Some(manager) = &blocker.instance_manager
                && let Some(remedy) = self.lasting_engine(manager, &plan.staying)
            {
                blocker.remedy = remedy;
                blocker.may_be_lifted = false;
                // Evicting the users of other volumes would only keep them down.
                blocker.may_serve_volumes = false;
            }
        }

        // Such a budget lasts until the node's volumes are detached (longhorn/longhorn-manager#707).
        if plan.blockers.iter().any(|blocker| blocker.may_serve_volumes) {
            let holds_volume = |(pod, stay): &mut (DrainedPod<'a>, Stay)| {
                stay.is_evictable && PodHeader::new(pod.current).has_claims()
            };
            plan.leaving.extend(plan.staying.extract_if(.., holds_volume).map(|(pod, _)| (pod, None)));
        }
        Ok(plan)
    }

    /// Describes an engine in an instance manager of Longhorn that the drain cannot end, and how a user can.
    fn lasting_engine(&self, manager: &Key, staying: &[(DrainedPod<'_>, Stay)]) -> Option<String> {
        if let Some(orphan) = longhorn::orphaned_engine(self.state, manager) {
            let command = format!("kubectl delete orphans.longhorn.io {} -n {}", orphan.name, orphan.namespace);
            return Some(format!("Longhorn keeps it for an orphaned engine; stop that with `{command}`"));
        }

        let mut lasting = staying.iter().filter(|(pod, stay)| !stay.is_evictable && !pod.runs_to_completion());
        let (pod, stay) = lasting.find(|(pod, _)| longhorn::needs_local_engine(self.state, pod.key, pod.current))?;
        let holder = format!("pod {}, which stays, because {}", name(pod.key), stay.reason);
        Some(stay.or_opt_out(format!("Longhorn keeps it for the volume of {holder}; delete that pod during the drain")))
    }

    fn reason_to_stay(&self, pod: &DrainedPod<'_>) -> Result<Option<Stay>, DecodeError> {
        let Some(workload) = &pod.workload else {
            return Ok(Some(Stay::required("no controller would replace it on another node")));
        };
        if pod.is_owned_by(DAEMON_SETS) || pod.current.created > self.baseline.revision {
            return Ok(Some(Stay::required("it ignores the cordon")));
        }
        if placement::is_bound_by_operator(self.state, pod.current) {
            return Ok(Some(Stay::required("its operator has created it for this node")));
        }

        let mut all = storage::local_data(self.state, pod.key, pod.current)?;
        all.retain(LocalData::outlasts_reboot);
        let binding = all.iter().find(|data| matches!(data, LocalData::Claim(_) | LocalData::Volume(_)));
        if let Some(data) = binding.or(all.first()) {
            let is_evictable = binding.is_none();
            return Ok(Some(Stay { reason: data.to_string(), opt_out: data.opt_out(), is_evictable }));
        }
        if typed::annotation(&pod.object.metadata, DESCHEDULE) == Some("false") {
            return Ok(Some(Stay::preferred("it has opted out of moves")));
        }
        let failure = workload.failure().filter(|(since_ms, _)| *since_ms >= self.started_ms);
        Ok(failure.map(|(_, failure)| Stay::preferred(failure.message)))
    }

    /// Reserves another node for the pod's replacement, in a move without overlap. Returns `None` if none fits.
    fn find_move(&mut self, pod: &DrainedPod<'a>) -> Option<Move<'a>> {
        let scheduler = &mut *self.scheduler;
        let from = *scheduler.cache.by_name.get(self.node)?;
        let placed = PodBeingScheduled::from_record(self.state, &mut scheduler.cache, pod.key, pod.current).ok()?;

        scheduler.cache.count(from, &placed.info, -1);
        let mut fits = scheduler.find_feasible_nodes(&placed);
        fits.retain(|fit| fit.node != from);
        let best = scores::best(&placed, &scheduler.cache, &fits);
        scheduler.cache.count(from, &placed.info, 1);

        let to = best?;
        scheduler.cache.assume(self.state, to, placed.info.clone());
        Some(Move { key: pod.key, current: pod.current, info: placed.info, from, to, can_overlap: false })
    }

    fn can_overlap(&mut self, pod: &DrainedPod<'_>, planned: &Move<'_>) -> bool {
        let state = self.state;
        pod.workload.as_ref().is_some_and(|workload| workload.is_moving || workload.instability(state).is_none())
            && replica::can_overlap(state, pod.key, pod.current)
            && !matches!(self.scheduler.obstacle(state, planned), Some(Obstacle::Refused(_)))
    }

    /// Counts the stop of a pod in `charged`, by the key of its budget, or returns why the budget does not allow it.
    fn charge(
        &self,
        pod: &DrainedPod<'_>,
        stay: Option<&Stay>,
        charged: &mut BTreeMap<&'a Key, i32>,
    ) -> Result<Option<Blocker>, DecodeError> {
        if !pod.serves() {
            return Ok(None);
        }
        let budgets = eviction::budgets_of(self.state, &pod.key.namespace, pod.current);
        let Some(&(key, stored)) = budgets.first() else { return Ok(None) };
        let budget = record::decode::<PodDisruptionBudget>(stored)?;
        let observed = budget.status.as_ref().and_then(|status| status.observed_generation).unwrap_or(0);
        let allowed = if observed < stored.header.generation { 0 } else { eviction::disruptions_allowed(&budget) };
        let count = charged.entry(key).or_default();
        if budgets.len() == 1 && *count < allowed {
            *count += 1;
            return Ok(None);
        }

        let subject = match stay {
            Some(stay) => format!("pod {} stays, because {}, and", name(pod.key), stay.reason),
            None => format!("pod {} must stop before it is replaced, and", name(pod.key)),
        };
        let refusal = match *count {
            _ if budgets.len() > 1 => "it has more than one PodDisruptionBudget".to_owned(),
            0 => format!("the PodDisruptionBudget {} allows no disruption", key.name),
            count => format!("the PodDisruptionBudget {} allows only {count} of the node's pods to stop", key.name),
        };
        let mut remedy = format!("relax the budget with `kubectl edit pdb {} -n {}`", key.name, key.namespace);
        let has_operator = query::has_operator(self.state, pod.current);
        if has_operator && let Some(owner) = pod.owner {
            let owner = format!("{}.{}/{}", owner.resource, owner.group, owner.name);
            remedy = format!("look for the reason in the log of the operator of {owner}, or {remedy}");
        }
        if let Some(stay) = stay {
            remedy = stay.or_opt_out(remedy);
        }
        Ok(Some(Blocker {
            message: format!("{subject} {refusal}"),
            remedy,
            may_be_lifted: has_operator || !stored.header.owners.is_empty(),
            may_serve_volumes: has_operator && !PodHeader::new(pod.current).has_claims(),
            instance_manager: if pod.is_owned_by(longhorn::INSTANCE_MANAGERS) { pod.owner.cloned() } else { None },
        }))
    }

    fn run(mut self, cx: &mut ReconcileContext) -> Result<Progress, DecodeError> {
        let plan = self.plan()?;
        let mut progress = Progress { stop_seconds: plan.stop_seconds(), ..Progress::default() };
        let mut waiting = Vec::new();

        let mut stuck = None;
        for (key, pod) in pods_on(self.state, self.node).filter(|(_, pod)| pod.header.deletion_ms != 0) {
            if cx.now_ms().saturating_sub(pod.header.deletion_ms) >= STOP_TIMEOUT_MS {
                stuck = Some(key);
                continue;
            }
            progress.is_within_grace |= pod.created <= self.baseline.revision && pod.header.deletion_ms > cx.now_ms();
            waiting.push(format!("pod {} is stopping", name(key)));
        }

        let mut started = BTreeSet::new();
        for (pod, planned) in plan.leaving {
            let Some(workload) = pod.workload.as_ref().filter(|workload| !started.contains(workload.key)) else {
                continue;
            };
            if let Some(reason) = self.recovering_replica(&pod)? {
                waiting.push(reason);
            } else if let Some(batch) = self.start(&pod, workload, planned, cx) {
                progress.writes.push(batch);
                started.insert(workload.key);
                waiting.push(format!("pod {} is moving", name(pod.key)));
            } else if pod.serves() {
                waiting.push(format!("pod {} waits for its turn to move", name(pod.key)));
            }
        }

        let is_overdue = has_elapsed(self.baseline.started_ms, COMPLETION_TIMEOUT_MS, cx);
        for (pod, _) in &plan.staying {
            if pod.runs_to_completion() && !is_overdue {
                waiting.push(format!("pod {} has not finished", name(pod.key)));
            }
            waiting.extend(self.recovering_replica(pod)?);
        }
        for workload in self.baseline.workloads_with_claims().filter_map(|uid| Workload::read(self.state, uid)) {
            // A Job does not replace a pod that has finished.
            if !is_overdue && Resource::of(workload.key) != JOBS {
                waiting.extend(self.moving_volume(&workload, cx)?);
            }
        }

        // While other pods are on their way, a budget is more likely to be their effect than the cause.
        let mut blockers = plan.blockers.into_iter().map(|blocker| format!("{}; {}", blocker.message, blocker.remedy));
        let is_busy = progress.is_within_grace || !progress.writes.is_empty();
        let reason = waiting.into_iter().next();
        progress.waiting_for = if is_busy { reason } else { blockers.next().or(reason) };

        // A budget or another replica may be waiting for the successor of that pod.
        if let Some(key) = stuck
            && let Some(reason) = &mut progress.waiting_for
        {
            *reason = format!("{reason}; pod {} does not stop, which `systemctl reboot` on the node cures", name(key));
        }
        Ok(progress)
    }

    /// Returns the write that starts a pod's replacement or evicts it, or `None` if it must wait.
    fn start(
        &mut self,
        pod: &DrainedPod<'_>,
        workload: &Workload<'_>,
        planned: Option<Move<'_>>,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        let scheduler = &mut *self.scheduler;
        match planned {
            _ if workload.is_moving => None,
            Some(planned) if planned.can_overlap => {
                if scheduler.obstacle(self.state, &planned).is_some() {
                    return None;
                }
                scheduler.start_move(self.state, workload, planned, cx)
            }
            Some(_) | None => evict(self.state, pod.key, pod.current, "it is drained for a reboot", cx),
        }
    }

    /// Describes a successor that does not serve yet with the volume of a pod that has left. The machine may hold a copy
    /// of that volume, and Longhorn does not attach it while the holder of a copy is shutting down.
    fn moving_volume(&self, workload: &Workload<'_>, cx: &ReconcileContext) -> Result<Option<String>, DecodeError> {
        if self.lacks_replica(workload) {
            return Ok(Some(format!("{} has not replaced its pod", name(workload.key))));
        }

        for &(key, pod) in &workload.pods {
            let is_successor = pod.created > self.baseline.revision && pod.header.node != self.node;
            if !is_successor || PodHeader::new(pod).is_ready() || is_unschedulable(pod)? {
                continue;
            }
            let object = record::parse(pod)?;
            let scheduled = conditions::find_on_pod(&object, POD_SCHEDULED);
            let scheduled_ms = scheduled.and_then(|scheduled| typed::time_ms(&scheduled.last_transition_time));
            if !has_elapsed(scheduled_ms.unwrap_or(pod.header.creation_ms), SUCCESSOR_TIMEOUT_MS, cx) {
                return Ok(Some(format!("pod {} is starting with its volume", name(key))));
            }
        }
        Ok(None)
    }

    /// Returns whether a workload has fewer pods than before the drain, without having been scaled down.
    fn lacks_replica(&self, workload: &Workload<'_>) -> bool {
        workload.pods.len() < self.baseline.replicas(&workload.current.header.uid).min(workload.desired_replicas())
    }

    /// Describes a replica that has stopped serving during the operation, and must serve before this pod stops.
    fn recovering_replica(&self, pod: &DrainedPod<'_>) -> Result<Option<String>, DecodeError> {
        let Some(workload) = &pod.workload else { return Ok(None) };
        if !pod.serves() || pod.is_owned_by(JOBS) {
            return Ok(None);
        }
        if self.lacks_replica(workload) {
            return Ok(Some(format!("pod {} waits for a missing replica", name(pod.key))));
        }

        for &(key, replica) in &workload.pods {
            let header = PodHeader::new(replica);
            if replica.header.node == self.node
                || header.role() == Role::Lost
                || (header.is_ready() && !header.is_awaited())
            {
                continue;
            }
            let object = record::parse(replica)?;
            let ready = conditions::find_on_pod(&object, "Ready");
            let changed_ms = ready.and_then(|ready| typed::time_ms(&ready.last_transition_time));
            if !is_unschedulable(replica)? && changed_ms.unwrap_or(replica.header.creation_ms) >= self.started_ms {
                return Ok(Some(format!("pod {} waits for the replica {} to serve", name(pod.key), key.name)));
            }
        }
        Ok(None)
    }
}
