//! Combines the dispositions of a node's pods with the room on other nodes and with PodDisruptionBudgets.

use std::collections::BTreeMap;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use objects::typed::DecodeError;
use state::resource::DAEMON_SETS;
use state::{Key, Record};

use super::decide::{self, Disposition, PodFacts, Reason, Room};
use super::pod::{DrainedPod, name, pods_on};
use super::{Drain, Forecast};
use crate::failover::replica::{self, OverlapError};
use crate::maintenance::moves::{BACKOFF_MS, Move, Obstacle};
use crate::object::header::PodHeader;
use crate::object::{query, record};
use crate::scheduler::pod::PodBeingScheduled;
use crate::scheduler::scores;
use crate::{eviction, vendors};

/// What keeps a drain from ending.
pub(super) struct Blocker {
    /// The pod and the reason.
    pub message: String,
    pub remedy: String,
    /// Whether an operator may lift its budget when it sees the cordon, as those of storage systems and databases do.
    may_be_lifted: bool,
    /// Whether the budget may be that of a pod which serves the node's attached volumes, and last until they are gone.
    may_await_volumes: bool,
}

/// What happens to the active pods of one node.
#[derive(Default)]
pub(super) struct Plan<'a> {
    /// The pods that leave, each with its move if its replacement starts first.
    pub leaving: Vec<(DrainedPod<'a>, Option<Move<'a>>)>,
    pub staying: Vec<(DrainedPod<'a>, Reason)>,
    pub blockers: Vec<Blocker>,
}

impl Plan<'_> {
    pub fn describe(self) -> Forecast {
        let mut forecast = Forecast::default();
        for (pod, planned) in &self.leaving {
            let names = if planned.is_some() { &mut forecast.moved } else { &mut forecast.evicted };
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

    /// Returns the time that the grace periods of the staying pods take, if they stop in the order of their priorities.
    pub fn stop_seconds(&self) -> u64 {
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

impl Blocker {
    /// Describes a pod that keeps its machine from being removed.
    pub fn of_removal(key: &Key, reason: &Reason) -> Self {
        Self {
            message: format!("pod {} stays, because {reason}", name(key)),
            remedy: reason.or_opt_out("delete that pod".to_owned()),
            may_be_lifted: false,
            may_await_volumes: false,
        }
    }
}

/// The stops that each PodDisruptionBudget has been charged with, by its key.
type Charges<'a> = BTreeMap<&'a Key, i32>;

impl<'a> Drain<'a, '_> {
    /// Decides about each pod. The scheduler's cache counts the replacements afterwards.
    pub(super) fn plan(&mut self) -> Result<Plan<'a>, DecodeError> {
        let mut plan = Plan::default();
        for (key, current) in pods_on(self.state, self.node).filter(|(_, pod)| pod.header.deletion_ms == 0) {
            self.add_pod(key, current, &mut plan)?;
        }
        self.apply_budgets(&mut plan)?;

        // Such a budget lasts until the node's volumes are detached (longhorn/longhorn-manager#707).
        if plan.blockers.iter().any(|blocker| blocker.may_await_volumes) {
            let holds_volume = |(pod, reason): &mut (DrainedPod<'a>, Reason)| {
                reason.is_evictable() && PodHeader::new(pod.current).has_claims()
            };
            plan.leaving.extend(plan.staying.extract_if(.., holds_volume).map(|(pod, _)| (pod, None)));
        }
        Ok(plan)
    }

    fn add_pod(&mut self, key: &'a Key, current: &'a Record, plan: &mut Plan<'a>) -> Result<(), DecodeError> {
        let pod = DrainedPod::read(self.state, key, current)?;
        let planned = self.find_move(&pod);
        let facts = PodFacts {
            ignores_cordon: current.created > self.baseline.revision,
            failure: self.recent_failure(&pod),
            room: self.room(&pod, planned.as_ref()),
            ..pod.facts(self.state)?
        };

        match decide::decide(&facts, self.purpose) {
            Disposition::Move => {
                self.reserve(planned.as_ref());
                plan.leaving.push((pod, planned));
            }
            Disposition::Evict => {
                self.reserve(planned.as_ref());
                plan.leaving.push((pod, None));
            }
            Disposition::Stay(reason) => plan.staying.push((pod, reason)),
            Disposition::Block(reason) => plan.blockers.push(Blocker::of_removal(key, &reason)),
        }
        Ok(())
    }

    /// Returns why the last move of a pod's workload has failed, unless it is time to try again.
    fn recent_failure(&self, pod: &DrainedPod<'_>) -> Option<String> {
        let (failed_ms, failure) = pod.workload.as_ref()?.failure()?;
        let since_ms = self.started_ms.max(self.now_ms.saturating_sub(BACKOFF_MS));
        if failed_ms >= since_ms { Some(failure.message.to_owned()) } else { None }
    }

    /// Finds another node for the pod's replacement. Returns `None` if it gets none, or none fits.
    fn find_move(&mut self, pod: &DrainedPod<'a>) -> Option<Move<'a>> {
        if pod.workload.is_none() || pod.is_owned_by(DAEMON_SETS) {
            return None;
        }
        let scheduler = &mut *self.scheduler;
        let from = *scheduler.cache.by_name.get(self.node)?;
        let placed = PodBeingScheduled::from_record(self.state, &mut scheduler.cache, pod.key, pod.current).ok()?;

        scheduler.cache.count(from, &placed.info, -1);
        let mut fits = scheduler.find_feasible_nodes(&placed);
        fits.retain(|fit| fit.node != from);
        let best = scores::best(&placed, &scheduler.cache, &fits);
        scheduler.cache.count(from, &placed.info, 1);
        Some(Move {
            key: pod.key,
            current: pod.current,
            info: placed.info,
            from,
            to: best?,
            can_overlap: pod.may_overlap,
        })
    }

    fn room(&mut self, pod: &DrainedPod<'_>, planned: Option<&Move<'_>>) -> Room {
        let (Some(planned), Some(workload)) = (planned, &pod.workload) else { return Room::None };
        let state = self.state;
        let can_start = planned.can_overlap
            && (workload.is_moving || workload.instability(state).is_none())
            && !matches!(self.scheduler.obstacle(state, planned), Some(Obstacle::Refused(_)));
        if can_start { Room::Beside } else { Room::Afterwards }
    }

    /// Counts a replacement on its node, so that later pods do not expect the same room.
    fn reserve(&mut self, planned: Option<&Move<'_>>) {
        if let Some(planned) = planned {
            self.scheduler.cache.assume(self.state, planned.to, planned.info.clone());
        }
    }

    /// Adds the budgets that do not allow a stop. A staying pod leaves instead if it can, because then it takes turns.
    fn apply_budgets(&mut self, plan: &mut Plan<'a>) -> Result<(), DecodeError> {
        let mut staying = std::mem::take(&mut plan.staying);
        let lasting = lasting_pods(&staying);

        // The staying pods stop at once. Those that have no choice use the budgets first.
        staying.sort_by_key(|(_, reason)| reason.is_evictable());
        let mut charges = Charges::new();
        for (pod, reason) in staying {
            let blocker = self.charge(&pod, Some(&reason), &lasting, &mut charges)?;
            let planned = if blocker.is_some() && reason.is_evictable() { self.find_move(&pod) } else { None };
            if planned.is_some() {
                self.reserve(planned.as_ref());
                plan.leaving.push((pod, None));
            } else {
                plan.blockers.extend(blocker);
                plan.staying.push((pod, reason));
            }
        }

        for (pod, _) in plan.leaving.iter().filter(|(_, planned)| planned.is_none()) {
            // Evictions take turns, so each has the whole budget.
            plan.blockers.extend(self.charge(pod, None, &lasting, &mut Charges::new())?);
        }
        Ok(())
    }

    /// Counts the stop of a pod, which `stays` for a reason or else is evicted, or returns why its budget forbids it.
    fn charge(
        &self,
        pod: &DrainedPod<'_>,
        stays: Option<&Reason>,
        lasting: &[vendors::LastingPod<'_>],
        charges: &mut Charges<'a>,
    ) -> Result<Option<Blocker>, DecodeError> {
        if !pod.serves() {
            return Ok(None);
        }
        let budgets = eviction::budgets_of(self.state, &pod.key.namespace, pod.current);
        let Some(&(key, stored)) = budgets.first() else { return Ok(None) };
        let budget = record::decode::<PodDisruptionBudget>(stored)?;
        let observed = budget.status.as_ref().and_then(|status| status.observed_generation).unwrap_or(0);
        let allowed = if observed < stored.header.generation { 0 } else { eviction::disruptions_allowed(&budget) };
        let count = charges.entry(key).or_default();
        if budgets.len() == 1 && *count < allowed {
            *count += 1;
            return Ok(None);
        }

        let subject = match stays {
            Some(reason) => format!("pod {} stays, because {reason}, and", name(pod.key)),
            None => format!("pod {} must stop before it is replaced, and", name(pod.key)),
        };
        let refusal = match *count {
            _ if budgets.len() > 1 => "it has more than one PodDisruptionBudget".to_owned(),
            0 => format!("the PodDisruptionBudget {} allows no disruption", key.name),
            count => format!("the PodDisruptionBudget {} allows only {count} of the node's pods to stop", key.name),
        };
        let message = format!("{subject} {refusal}");
        if let Some(remedy) = pod.owner.and_then(|owner| vendors::explain_budget(self.state, owner, lasting)) {
            return Ok(Some(Blocker { message, remedy, may_be_lifted: false, may_await_volumes: false }));
        }

        let mut remedy = format!("relax the budget with `kubectl edit pdb {} -n {}`", key.name, key.namespace);
        let has_operator = query::has_operator(self.state, pod.current);
        if has_operator && let Some(owner) = pod.owner {
            let owner = format!("{}.{}/{}", owner.resource, owner.group, owner.name);
            remedy = format!("look for the reason in the log of the operator of {owner}, or {remedy}");
        }
        if let Err(OverlapError::Undeclared { command, .. }) = replica::check_overlap(self.state, pod.key, pod.current)
        {
            remedy = format!("{remedy}, or let the replacement start first with `{command}` if the pod keeps no state");
        }
        if let Some(reason) = stays {
            remedy = reason.or_opt_out(remedy);
        }
        Ok(Some(Blocker {
            message,
            remedy,
            may_be_lifted: has_operator || !stored.header.owners.is_empty(),
            may_await_volumes: has_operator && !PodHeader::new(pod.current).has_claims(),
        }))
    }
}

/// Returns the staying pods that nothing but the user would end before the machine stops.
fn lasting_pods<'a>(staying: &[(DrainedPod<'a>, Reason)]) -> Vec<vendors::LastingPod<'a>> {
    let mut lasting = Vec::new();
    for (pod, reason) in staying {
        if !reason.is_evictable() && !pod.runs_to_completion() {
            let remedy = reason.or_opt_out("delete that pod during the drain".to_owned());
            let description = format!("pod {}, which stays, because {reason}; {remedy}", name(pod.key));
            lasting.push(vendors::LastingPod { key: pod.key, current: pod.current, description });
        }
    }
    lasting
}
