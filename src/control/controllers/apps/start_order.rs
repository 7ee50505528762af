//! Implements `hactl.io/start-after`: a workload creates its first pods only when the listed workloads are ready. A
//! condition records that it has started, so it continues whatever happens to them later.

use std::collections::BTreeSet;
use std::time::Duration;

use objects::kinds::apps::workload::{START_AFTER, parse_start_dependency};
use state::{Key, Record, State};

use super::workload::WorkloadSync;
use crate::object::json::ConditionSpec;
use crate::object::{emit, json, record};

/// The condition type that records whether a workload with `hactl.io/start-after` has started.
pub const STARTED: &str = "hactl.io/Started";
/// Interval for polling the predecessors of a waiting workload, because their events do not trigger it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

fn predecessors(state: &State, key: &Key) -> Vec<Key> {
    let named = state
        .get(key)
        .map_or("", |workload| emit::field(workload, START_AFTER))
        .split(',')
        .filter_map(parse_start_dependency);
    named.map(|(group, resource, name)| Key::new(group, resource, &key.namespace, name)).collect()
}

fn is_ready(key: &Key, current: &Record) -> bool {
    let (desired, counts) = match key.resource.as_str() {
        "jobs" => return emit::field(current, "finished") == "Complete",
        "daemonsets" => ("status.desiredNumberScheduled", "status.numberAvailable"),
        _ => ("spec.replicas", "status.availableReplicas"),
    };
    let object = record::parse(current);
    json::count(&object, "status.observedGeneration") == current.header.generation
        && json::count(&object, counts) >= json::count(&object, desired)
}

fn unready_predecessors(state: &State, key: &Key) -> Vec<Key> {
    predecessors(state, key)
        .into_iter()
        .filter(|key| !state.get(key).is_some_and(|current| is_ready(key, current)))
        .collect()
}

/// Returns whether a workload that has not started yet lists this one as a predecessor.
pub fn is_awaited(state: &State, key: &Key) -> bool {
    let kinds = [("apps", "deployments"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("batch", "jobs")];
    kinds.into_iter().flat_map(|(group, resource)| state.list(group, resource, Some(&key.namespace))).any(
        |(other, current)| {
            !emit::field(current, START_AFTER).is_empty()
                && predecessors(state, other).contains(key)
                && json::condition_status(&record::parse(current), STARTED) == "False"
        },
    )
}

fn waits_for_itself(state: &State, key: &Key) -> bool {
    let (mut seen, mut open) = (BTreeSet::new(), vec![key.clone()]);
    while let Some(next) = open.pop() {
        open.extend(unready_predecessors(state, &next).into_iter().filter(|key| seen.insert(key.clone())));
    }
    seen.contains(key)
}

impl WorkloadSync<'_> {
    /// Returns whether the workload's start order allows it to create pods. A workload that already has pods counts as
    /// started.
    pub fn may_start(&mut self, has_pods: bool) -> bool {
        let owner_key = emit::controller_of(self.current).and_then(|uid| self.state.by_uid(uid));
        let key = owner_key.filter(|key| key.resource == "deployments").unwrap_or(self.key);
        if predecessors(self.state, key).is_empty() {
            json::remove_condition(&mut self.object, STARTED);
            return true;
        }
        let mut revisions =
            emit::controlled_by(self.state, emit::controller_of(self.current).unwrap_or(""), "replicasets");
        let has_begun = |set: &Record| json::condition_status(&record::parse(set), STARTED) == "True";
        let begun = has_pods || has_begun(self.current) || revisions.any(|(_, set)| has_begun(set));
        let names = if begun { Vec::new() } else { unready_predecessors(self.state, key) }.into_iter().map(|key| {
            format!(
                "{}/{}{}",
                key.resource.trim_end_matches('s'),
                key.name,
                if self.state.get(&key).is_none() { " (not found)" } else { "" }
            )
        });
        let (status, reason, message) = match Vec::from_iter(names).join(", ") {
            names if names.is_empty() => ("True", "PredecessorsReady", names),
            names if waits_for_itself(self.state, key) => {
                ("False", "CircularStartOrder", format!("{START_AFTER} leads in a circle through {names}"))
            }
            names => ("False", "WaitingForPredecessors", format!("{START_AFTER} waits for {names}")),
        };
        let changed = json::set_condition(
            &mut self.object,
            &ConditionSpec { kind: STARTED, status, reason, message: &message },
            "",
            &self.cx.time(),
        );
        if status == "False" {
            let about = self.state.get(key).filter(|_| changed).map(|about| record::parse(about));
            self.plan
                .commands
                .extend(about.and_then(|about| {
                    emit::warn_once(self.state, &about, (self.component, reason), &message, self.cx)
                }));
            self.plan.requeue_after(POLL_INTERVAL);
        }
        status == "True"
    }
}
