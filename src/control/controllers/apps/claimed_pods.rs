//! The part of a workload's pod index that decides which pods are the workload's, and which it must adopt or release.
//! It is the incremental form of `WorkloadReconciler::claim`.

use std::collections::BTreeSet;

use objects::selector::LabelSelector;
use state::resource::PODS;
use state::{Key, Record, State};

use super::workload::KeyedRecord;
use crate::failover::gate::back_off;
use crate::index_cache::IndexChange;
use crate::object::header::PodHeader;
use crate::object::query;

/// The properties of a workload that decide which pods it claims.
#[derive(Clone, PartialEq)]
pub struct PodClaimRule {
    /// The UID of the workload.
    pub uid: String,
    /// The workload's pod selector.
    pub selector: LabelSelector,
    /// Whether the workload has no deletion timestamp. Otherwise it neither adopts nor releases pods.
    pub is_alive: bool,
    /// The name of a StatefulSet, which claims only pods that are named after it and an ordinal.
    pub ordinal_prefix: Option<String>,
}

/// Returns the ordinal in a name of the form `<prefix>-<ordinal>`.
pub fn ordinal(prefix: &str, name: &str) -> Option<usize> {
    let digits = name.strip_prefix(prefix)?.strip_prefix('-')?;
    digits.parse().ok().filter(|ordinal: &usize| ordinal.to_string() == digits)
}

impl PodClaimRule {
    /// Returns the pods that the workload controls, and a superset of those that it may adopt.
    pub fn scan<'a>(&'a self, state: &'a State, namespace: &'a str) -> Vec<KeyedRecord<'a>> {
        let mut pods = query::candidates(state, PODS, namespace, &self.selector);
        pods.retain(|(_, pod)| !self.controls(pod));
        pods.extend(query::controlled_by(state, &self.uid, PODS));
        pods
    }

    /// Returns whether a pod counts as the workload's, which an orphan does even before it is adopted.
    pub fn claims(&self, key: &Key, pod: &Record) -> bool {
        let may_adopt = || self.is_alive && query::controller_of(pod).is_none() && pod.header.deletion_ms == 0;
        (self.controls(pod) || may_adopt())
            && query::is_selected(&self.selector, pod)
            && self.ordinal_prefix.as_ref().is_none_or(|prefix| ordinal(prefix, &key.name).is_some())
    }

    fn controls(&self, pod: &Record) -> bool {
        query::controller_of(pod) == Some(self.uid.as_str())
    }
}

/// The pods whose owner reference a workload must change, and the size of its Pending pods.
#[derive(Default)]
pub struct ClaimedPods {
    /// The pods that the workload controls but no longer selects.
    pub to_release: BTreeSet<Key>,
    /// The orphans that the workload selects.
    pub to_adopt: BTreeSet<Key>,
    /// The total stored size of the claimed pods that are Pending and not terminating, in bytes.
    pub pending_bytes: u64,
    /// The claimed pods that were evicted to relieve a pressure, by the time of that in Unix milliseconds.
    pub evicted: BTreeSet<(i64, Key)>,
}

impl ClaimedPods {
    /// Adds or removes one version of a pod, and returns whether the workload claims it.
    pub fn apply(&mut self, rule: &PodClaimRule, key: &Key, pod: &Record, change: IndexChange) -> bool {
        let is_claimed = rule.claims(key, pod);
        match (is_claimed, rule.controls(pod)) {
            (true, false) => change.update_set(&mut self.to_adopt, key.clone()),
            (false, true) if rule.is_alive => change.update_set(&mut self.to_release, key.clone()),
            _ => {}
        }
        if is_claimed && pod.header.deletion_ms == 0 && PodHeader::new(pod).is_pending() {
            match change {
                IndexChange::Add => self.pending_bytes += pod.stored_bytes(),
                IndexChange::Remove => self.pending_bytes -= pod.stored_bytes(),
            }
        }
        if is_claimed && let Some(at_ms) = back_off::evicted_at_ms(pod) {
            change.update_set(&mut self.evicted, (at_ms, key.clone()));
        }
        is_claimed
    }
}
