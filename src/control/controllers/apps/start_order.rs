//! Implements `hactl.io/start-after`: a workload creates its first pods only when the listed workloads are ready. A
//! condition records that it has started, so it continues whatever happens to them later.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use objects::kinds::apps::workload::{START_AFTER, parse_start_dependency};
use objects::typed::{DecodeError, PartialObjectMetadata};
use state::resource::{DEPLOYMENTS, REPLICA_SETS};
use state::{Key, Record, Resource, State};

use super::kinds::PodTemplateWorkload;
use super::workload::WorkloadReconciler;
use crate::object::conditions::{self, Condition, ConditionStatus, StatusConditionFields};
use crate::object::header::{JobHeader, JobOutcome, WorkloadHeader};
use crate::object::{event, query, record};

/// The condition type that records whether a workload with `hactl.io/start-after` has started.
pub const STARTED: &str = "hactl.io/Started";
/// The condition's reason if the workload waits for itself.
pub const CIRCULAR: &str = "CircularStartOrder";
/// Interval for polling the predecessors of a waiting workload, because their events do not trigger it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the workloads that `hactl.io/start-after` of a workload names. They need not exist.
pub(crate) fn predecessors(state: &State, key: &Key) -> Vec<Key> {
    let names = state.get(key).map_or("", |workload| WorkloadHeader::new(workload).start_after());
    let named = names.split(',').filter_map(parse_start_dependency);
    named.map(|(group, resource, name)| Resource::new(group, &resource).key(&key.namespace, name)).collect()
}

/// Returns whether a Job is complete, or another workload has all the available pods that its current spec asks for.
fn is_ready(key: &Key, current: &Record) -> Result<bool, DecodeError> {
    let (observed, available, desired) = match key.resource.as_str() {
        "jobs" => return Ok(JobHeader::new(current).outcome() == Some(JobOutcome::Complete)),
        "daemonsets" => {
            let status = record::decode::<DaemonSet>(current)?.status.unwrap_or_default();
            (status.observed_generation, status.number_available, Some(status.desired_number_scheduled))
        }
        "statefulsets" => {
            let StatefulSet { spec, status, .. } = record::decode::<StatefulSet>(current)?;
            let status = status.unwrap_or_default();
            (status.observed_generation, status.available_replicas, spec.and_then(|spec| spec.replicas))
        }
        _ => {
            let Deployment { spec, status, .. } = record::decode::<Deployment>(current)?;
            let status = status.unwrap_or_default();
            (status.observed_generation, status.available_replicas, spec.and_then(|spec| spec.replicas))
        }
    };
    Ok(observed.unwrap_or(0) == current.header.generation && available.unwrap_or(0) >= desired.unwrap_or(0))
}

fn unready_predecessors(state: &State, key: &Key) -> Result<Vec<Key>, DecodeError> {
    let mut unready = Vec::new();
    for key in predecessors(state, key) {
        if !state.get(&key).map_or(Ok(false), |current| is_ready(&key, current))? {
            unready.push(key);
        }
    }
    Ok(unready)
}

/// Returns whether a stored workload has the `STARTED` condition with this status.
fn has_started_status<T: PodTemplateWorkload>(
    workload: &Record,
    expected: ConditionStatus,
) -> Result<bool, DecodeError> {
    let mut status = record::decode::<T>(workload)?.status().cloned().unwrap_or_default();
    Ok(conditions::find(T::conditions(&mut status), STARTED).is_some_and(|started| started.status() == Some(expected)))
}

/// Returns whether a workload that has not started yet lists this one as a predecessor.
///
/// # Errors
/// Fails if the record of a workload that lists it is damaged.
pub fn is_awaited(state: &State, key: &Key) -> Result<bool, DecodeError> {
    fn by<T: PodTemplateWorkload>(state: &State, key: &Key) -> Result<bool, DecodeError> {
        for (other, current) in state.list(Resource::new(T::GROUP, T::URL_PATH_SEGMENT), Some(&key.namespace)) {
            if !WorkloadHeader::new(current).start_after().is_empty()
                && predecessors(state, other).contains(key)
                && has_started_status::<T>(current, ConditionStatus::False)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
    Ok(by::<Deployment>(state, key)?
        || by::<StatefulSet>(state, key)?
        || by::<DaemonSet>(state, key)?
        || by::<Job>(state, key)?)
}

fn waits_for_itself(state: &State, key: &Key) -> Result<bool, DecodeError> {
    let mut seen = BTreeSet::new();
    let mut open = vec![key.clone()];
    while let Some(next) = open.pop() {
        open.extend(unready_predecessors(state, &next)?.into_iter().filter(|key| seen.insert(key.clone())));
    }
    Ok(seen.contains(key))
}

/// Returns whether any ReplicaSet of the workload's controller has started.
fn has_started_sibling(state: &State, workload: &Record) -> Result<bool, DecodeError> {
    for (_, set) in query::controlled_by(state, query::controller_of(workload).unwrap_or(""), REPLICA_SETS) {
        if has_started_status::<ReplicaSet>(set, ConditionStatus::True)? {
            return Ok(true);
        }
    }
    Ok(false)
}

impl<T: PodTemplateWorkload> WorkloadReconciler<'_, T> {
    /// Returns whether the workload's start order allows it to create pods. A workload that already has pods counts as
    /// started.
    ///
    /// # Errors
    /// Fails if the record of a predecessor or of the workload's Deployment is damaged.
    pub fn may_start(&mut self, has_pods: bool) -> Result<bool, DecodeError> {
        let state = self.state;
        let conditions = T::conditions(&mut self.status);
        let owner_key = query::controller_of(self.current).and_then(|uid| state.by_uid(uid));
        let key = owner_key.filter(|key| Resource::of(key) == DEPLOYMENTS).unwrap_or(self.key);
        if predecessors(state, key).is_empty() {
            conditions::remove(conditions, STARTED);
            return Ok(true);
        }
        let started = has_pods || conditions::is_true(conditions, STARTED) || has_started_sibling(state, self.current)?;
        let names = if started { Vec::new() } else { unready_predecessors(state, key)? }.into_iter().map(|key| {
            let remark = if state.get(&key).is_none() { " (not found)" } else { "" };
            format!("{}/{}{remark}", key.resource.trim_end_matches('s'), key.name)
        });
        let (status, reason, message) = match Vec::from_iter(names).join(", ") {
            names if names.is_empty() => (ConditionStatus::True, "PredecessorsReady", names),
            names if waits_for_itself(state, key)? => {
                (ConditionStatus::False, CIRCULAR, format!("{START_AFTER} leads in a circle through {names}"))
            }
            names => (ConditionStatus::False, "WaitingForPredecessors", format!("{START_AFTER} waits for {names}")),
        };
        let condition = StatusConditionFields { kind: STARTED, status, reason, message: &message };
        let changed = conditions::set(conditions, &condition, self.cx.now).is_some();
        if status == ConditionStatus::False {
            if changed && let Some(subject) = state.get(key) {
                let subject = record::read::<PartialObjectMetadata>(subject)?;
                let warning = event::warn_once(state, subject.raw(), (self.component, reason), &message, self.cx);
                self.plan.writes.extend(warning);
            }
            self.plan.requeue_after(POLL_INTERVAL);
        }
        Ok(status == ConditionStatus::True)
    }
}
