//! `hactl.io/start-after`: a workload makes its first pods when others are ready. That it has begun stands in a condition, so
//! that it goes on whatever becomes of them later.

use std::collections::BTreeSet;
use std::time::Duration;

use objects::kinds::workload::{START_AFTER, predecessor};
use state::{Key, Record, State};

use super::workload::Workload;
use crate::json::Condition;
use crate::{emit, json, record};

pub const STARTED: &str = "hactl.io/Started";
/// Nothing of another workload wakes this one.
const AGAIN: Duration = Duration::from_secs(1);

fn predecessors(root: &State, key: &Key) -> Vec<Key> {
    let named =
        root.get(key).map_or("", |workload| emit::field(workload, START_AFTER)).split(',').filter_map(predecessor);
    named.map(|(group, resource, name)| Key::new(group, resource, &key.namespace, name)).collect()
}

fn is_ready(key: &Key, present: &Record) -> bool {
    let (wanted, counts) = match key.resource.as_str() {
        "jobs" => return emit::field(present, "finished") == "Complete",
        "daemonsets" => ("status.desiredNumberScheduled", "status.numberAvailable"),
        _ => ("spec.replicas", "status.availableReplicas"),
    };
    let object = record::parse(present);
    json::count(&object, "status.observedGeneration") == present.header.generation
        && json::count(&object, counts) >= json::count(&object, wanted)
}

fn awaited(root: &State, key: &Key) -> Vec<Key> {
    predecessors(root, key)
        .into_iter()
        .filter(|key| !root.get(key).is_some_and(|present| is_ready(key, present)))
        .collect()
}

/// Whether a workload that has not begun names this one.
pub fn is_awaited(root: &State, key: &Key) -> bool {
    let kinds = [("apps", "deployments"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("batch", "jobs")];
    kinds.into_iter().flat_map(|(group, resource)| root.list(group, resource, Some(&key.namespace))).any(
        |(other, present)| {
            !emit::field(present, START_AFTER).is_empty()
                && predecessors(root, other).contains(key)
                && json::condition_status(&record::parse(present), STARTED) == "False"
        },
    )
}

fn waits_for_itself(root: &State, key: &Key) -> bool {
    let (mut seen, mut open) = (BTreeSet::new(), vec![key.clone()]);
    while let Some(next) = open.pop() {
        open.extend(awaited(root, &next).into_iter().filter(|key| seen.insert(key.clone())));
    }
    seen.contains(key)
}

impl Workload<'_> {
    /// Whether it may make pods. One that `has_pods` has begun.
    pub fn may_start(&mut self, has_pods: bool) -> bool {
        let above = emit::controller_of(self.present).and_then(|uid| self.root.by_uid(uid));
        let key = above.filter(|key| key.resource == "deployments").unwrap_or(self.key);
        if predecessors(self.root, key).is_empty() {
            json::drop_condition(&mut self.object, STARTED);
            return true;
        }
        let mut revisions = emit::controlled(self.root, emit::controller_of(self.present).unwrap_or(""), "replicasets");
        let has_begun = |set: &Record| json::condition_status(&record::parse(set), STARTED) == "True";
        let begun = has_pods || has_begun(self.present) || revisions.any(|(_, set)| has_begun(set));
        let names = if begun { Vec::new() } else { awaited(self.root, key) }.into_iter().map(|key| {
            format!(
                "{}/{}{}",
                key.resource.trim_end_matches('s'),
                key.name,
                if self.root.get(&key).is_none() { " (not found)" } else { "" }
            )
        });
        let (status, reason, message) = match Vec::from_iter(names).join(", ") {
            names if names.is_empty() => ("True", "PredecessorsReady", names),
            names if waits_for_itself(self.root, key) => {
                ("False", "CircularStartOrder", format!("{START_AFTER} leads in a circle through {names}"))
            }
            names => ("False", "WaitingForPredecessors", format!("{START_AFTER} waits for {names}")),
        };
        let changed = json::set_condition(
            &mut self.object,
            &Condition { kind: STARTED, status, reason, message: &message },
            "",
            &self.cx.time(),
        );
        if status == "False" {
            let about = self.root.get(key).filter(|_| changed).map(|about| record::parse(about));
            self.plan.commands.extend(
                about.and_then(|about| emit::warn_once(self.root, &about, (self.component, reason), &message, self.cx)),
            );
            self.plan.look_again(AGAIN);
        }
        status == "True"
    }
}
