//! Invariants on the sequence of state changes, each change checked once when first seen: unique allocations, the
//! number of pods per ReplicaSet, the completions of Jobs, and the store quota.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use control::object::header::{PodHeader, PodPhase};
use control::object::{json, query, record};
use state::{ChangeEvent, Key, Record, Revision, State};

/// Maximum delay between a reconcile and its writes. Pods may still be created for a replica count that was desired
/// this long ago.
const MAX_RECONCILE_LAG: Duration = Duration::from_secs(15);
/// A store may exceed its quota by the quota divided by this number, for writes that a running cluster needs.
const HEADROOM_DIVISOR: u64 = 8;
/// Allowance above the quota for deletion timestamps that are added to objects, in bytes.
const DELETION_MARK_BYTES: u64 = 64 << 10;
const JOB_INVARIANT: &str = "a Job completes exactly its completions";

/// Checks each state change against the invariants on allocations, ReplicaSet pods, Jobs and the store quota.
#[derive(Default)]
pub struct ChangeChecker {
    /// The revision up to which changes have been checked.
    position: Revision,
    allocations: BTreeMap<String, Key>,
    replica_sets: BTreeMap<String, ReplicaSetState>,
    /// The Jobs whose creation was seen, by uid.
    jobs: BTreeMap<String, JobState>,
    /// The quota of the last state that was checked, in bytes.
    quota: u64,
    bytes: u64,
    /// The smallest size since the quota was set, which may have been below the size of that time.
    min_bytes: u64,
}

/// The recent desired replica counts and the active pods of one ReplicaSet.
#[derive(Default)]
struct ReplicaSetState {
    /// The recent desired replica counts, each with the time at which it was set.
    desired: VecDeque<(Duration, usize)>,
    /// The pods without a mark for replacement, each with the time from which the controller must count it.
    pods: BTreeMap<Key, Duration>,
}

/// The desired and the observed completions of one Job.
#[derive(Default)]
struct JobState {
    completions: usize,
    succeeded: usize,
    /// Number of pods that succeeded while they were terminating. They may have been counted as failed and replaced.
    succeeded_late: usize,
}

fn is_active(pod: &Record) -> bool {
    let finished = PodHeader::new(pod).is_finished();
    pod.header.deletion_ms == 0 && !finished
}

fn is_marked(pod: &Record) -> bool {
    !PodHeader::new(pod).role().counts()
}

impl ChangeChecker {
    /// Checks the changes in a state that have not been checked yet. Returns the name and description of each
    /// violation.
    pub fn check_new_changes(&mut self, state: &State, now: Duration) -> Vec<(&'static str, String)> {
        let mut found = Vec::new();
        if state.revision() <= self.position {
            return found;
        }
        match state.events_after(self.position) {
            Ok(events) => events.for_each(|event| self.check_event(event, now, &mut found)),
            // The changes were compacted before they were checked, so start again from this state.
            Err(_) => *self = Self::from_state(state),
        }
        self.position = state.revision();
        // Earlier versions limit another measure.
        let quota = if state.version() >= state::MEMORY_QUOTA_VERSION { state.quota() } else { 0 };
        found.extend(self.check_quota(quota, state.memory_bytes()));
        found
    }

    fn from_state(state: &State) -> Self {
        let claims = state
            .iter()
            .flat_map(|(key, record)| record.header.allocations.iter().map(|one| (one.clone(), key.clone())));
        Self { allocations: claims.collect(), ..Self::default() }
    }

    /// Checks that a store above its quota does not grow.
    fn check_quota(&mut self, quota: u64, bytes: u64) -> Option<(&'static str, String)> {
        self.min_bytes = if quota == self.quota { self.min_bytes.min(bytes) } else { bytes };
        let most = self.min_bytes.max(quota + quota / HEADROOM_DIVISOR) + DELETION_MARK_BYTES;
        let grew = bytes > self.bytes && quota == self.quota;
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.quota = quota;
        let broken = quota > 0 && grew && bytes > most;
        broken.then(|| ("the store keeps its quota", format!("from {before} to {bytes} bytes, of {quota}")))
    }

    fn check_event(&mut self, event: &ChangeEvent, now: Duration, found: &mut Vec<(&'static str, String)>) {
        for claim in event.old.iter().flat_map(|old| &old.header.allocations) {
            self.allocations.remove(claim);
        }
        for claim in event.new.iter().flat_map(|new| &new.header.allocations) {
            if let Some(other) = self.allocations.insert(claim.clone(), event.key.clone()) {
                found.push(("an allocation has one holder", format!("{claim} is held by {other} and {}", event.key)));
            }
        }
        match event.key.resource.as_str() {
            "replicasets" => self.set_changed(event, now),
            "jobs" => found.extend(self.job_changed(event).map(|what| (JOB_INVARIANT, what))),
            "pods" => {
                self.pod_changed(event, now, found);
                found.extend(self.job_pod_changed(event).map(|what| (JOB_INVARIANT, what)));
            }
            _ => {}
        }
    }

    fn job_changed(&mut self, event: &ChangeEvent) -> Option<String> {
        let Some(new) = &event.new else {
            self.jobs.remove(&event.old.as_ref()?.header.uid);
            return None;
        };
        let object = record::parse(new).expect("readable");
        if event.old.is_none() {
            let completions = json::size(&object, "spec.completions");
            self.jobs.insert(new.header.uid.clone(), JobState { completions, ..JobState::default() });
        }
        let job = self.jobs.get(&new.header.uid)?;
        let reported = json::size(&object, "status.succeeded");
        let actual = job.succeeded + job.succeeded_late;
        let is_wrong = reported > actual || (crate::controllers::is_complete(&object) && reported != job.completions);
        is_wrong.then(|| format!("{} reports {reported} of {} after {actual} successes", event.key, job.completions))
    }

    fn job_pod_changed(&mut self, event: &ChangeEvent) -> Option<String> {
        let has_succeeded = |pod: &Record| PodHeader::new(pod).phase() == Some(PodPhase::Succeeded);
        let pod = event.new.as_deref().filter(|pod| has_succeeded(pod))?;
        if event.old.as_deref().is_some_and(has_succeeded) {
            return None;
        }
        let job = self.jobs.get_mut(query::controller_of(pod)?)?;
        if pod.header.deletion_ms != 0 {
            job.succeeded_late += 1;
            return None;
        }
        job.succeeded += 1;
        (job.succeeded > job.completions)
            .then(|| format!("{} is success {} of {}", event.key, job.succeeded, job.completions))
    }

    fn set_changed(&mut self, event: &ChangeEvent, now: Duration) {
        let Some(new) = &event.new else {
            self.replica_sets.remove(&event.old.as_ref().map_or_else(String::new, |old| old.header.uid.clone()));
            return;
        };
        let wants = record::parse(new)
            .expect("readable")
            .pointer("/spec/replicas")
            .and_then(serde_json::Value::as_u64)
            .unwrap_or(1);
        let set = self.replica_sets.entry(new.header.uid.clone()).or_default();
        if set.desired.back().is_none_or(|(_, last)| *last as u64 != wants) {
            set.desired.push_back((now, wants as usize));
        }
    }

    fn pod_changed(&mut self, event: &ChangeEvent, now: Duration, found: &mut Vec<(&'static str, String)>) {
        let versions = event.new.iter().chain(&event.old);
        let Some(uid) = versions.flat_map(|pod| &pod.header.owners).find(|owner| owner.controller) else { return };
        let Some(set) = self.replica_sets.get_mut(&uid.uid) else { return };
        if !event.new.as_ref().is_some_and(|pod| is_active(pod) && !is_marked(pod)) {
            set.pods.remove(&event.key);
            return;
        }
        if set.pods.contains_key(&event.key) {
            return;
        }
        // The replacement of an unmarked pod may exist already, or be on its way.
        if event.old.as_deref().is_some_and(is_marked) {
            set.pods.insert(event.key.clone(), now + MAX_RECONCILE_LAG);
            return;
        }
        set.pods.insert(event.key.clone(), now);

        // Keep the latest desired count however old it is, and all counts within the reconcile lag.
        while set.desired.len() > 1 && set.desired[1].0 + MAX_RECONCILE_LAG < now {
            set.desired.pop_front();
        }
        let most = set.desired.iter().map(|(_, wanted)| *wanted).max().unwrap_or(0);
        let count = set.pods.values().filter(|from| **from <= now).count();
        if count > most {
            let what = format!("{} is pod {count} of a ReplicaSet that wanted {most}", event.key);
            found.push(("no pod is made twice", what));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use state::{RecordHeader, StoredOwnerReference};

    use super::*;

    fn record(header: RecordHeader, spec: &serde_json::Value) -> Option<Arc<Record>> {
        const BEFORE: &str = "{\"metadata\":{\"resourceVersion\":";
        let body = format!("{BEFORE}}},\"spec\":{spec}}}").into();
        let split = BEFORE.len() as u32;
        Some(Arc::new(Record { header, body, split, managed_fields: bytes::Bytes::new(), created: 1, revision: 1 }))
    }

    fn set(replicas: u64) -> Option<Arc<Record>> {
        record(RecordHeader { uid: "set".into(), ..RecordHeader::default() }, &json!({ "replicas": replicas }))
    }

    fn pod(name: &str) -> Option<Arc<Record>> {
        let owners = vec![StoredOwnerReference { uid: "set".into(), controller: true, block_deletion: false }];
        record(RecordHeader { uid: name.into(), owners, ..RecordHeader::default() }, &json!({}))
    }

    fn service(claim: &str) -> Option<Arc<Record>> {
        record(RecordHeader { allocations: vec![claim.into()], ..RecordHeader::default() }, &json!({}))
    }

    type TestChange<'a> = (&'a str, &'a str, Option<Arc<Record>>, Option<Arc<Record>>);

    /// Applies one change per second and asserts which invariants are violated.
    fn check(changes: &[TestChange<'_>], broken: &[&str]) {
        let mut all = ChangeChecker::default();
        let mut found = Vec::new();
        for (at, (resource, name, old, new)) in changes.iter().enumerate() {
            let key = Key::new("", *resource, "default", *name);
            let event = ChangeEvent { revision: at as u64 + 1, key, old: old.clone(), new: new.clone() };
            all.check_event(&event, Duration::from_secs(at as u64), &mut found);
        }
        let found: Vec<&str> = found.iter().map(|(invariant, _)| *invariant).collect();
        assert_eq!(found, broken);
    }

    #[test]
    fn an_allocation_has_one_holder_at_a_time() {
        let ip = || service("clusterip/10.96.0.7");
        check(&[("services", "a", None, ip()), ("services", "b", None, ip())], &["an allocation has one holder"]);
        check(&[("services", "a", None, ip()), ("services", "a", ip(), ip())], &[]);
        check(&[("services", "a", None, ip()), ("services", "a", ip(), None), ("services", "b", None, ip())], &[]);
    }

    #[test]
    fn a_job_has_as_many_successful_pods_as_completions() {
        let job = |succeeded: u64, complete: &str| {
            let status = json!({ "succeeded": succeeded, "conditions": [{ "type": "Complete", "status": complete }] });
            let mut job = Record::clone(&set(1).expect("a record"));
            let before = "{\"metadata\":{\"resourceVersion\":";
            job.body = format!("{before}}},\"spec\":{{\"completions\":1}},\"status\":{status}}}").into();
            Some(Arc::new(job))
        };
        let success = |name: &'static str| {
            let mut done = Record::clone(&pod(name).expect("a record"));
            done.header.fields = [("status.phase".to_owned(), "Succeeded".to_owned())].into_iter().collect();
            ("pods", name, pod(name), Some(Arc::new(done)))
        };
        let created = || ("jobs", "j", None, job(0, "False"));
        let completed = |succeeded| ("jobs", "j", job(0, "False"), job(succeeded, "True"));
        check(&[created(), success("a"), completed(1)], &[]);
        check(&[created(), success("a"), success("b")], &[JOB_INVARIANT]);
        check(&[created(), completed(1)], &[JOB_INVARIANT]);
        check(&[created(), success("a"), completed(0)], &[JOB_INVARIANT]);
    }

    #[test]
    fn a_store_over_its_quota_does_not_grow() {
        let mut all = ChangeChecker::default();
        for (quota, bytes, is_broken) in [
            (0, 9 << 20, false),
            (1 << 20, 9 << 20, false),
            (1 << 20, 8 << 20, false),
            (1 << 20, 8 << 20, false),
            (1 << 20, (8 << 20) + 150, false),
            (1 << 20, 9 << 20, true),
            (1 << 20, 1 << 20, false),
            (1 << 20, (1 << 20) + (1 << 16), false),
        ] {
            assert_eq!(all.check_quota(quota, bytes).is_some(), is_broken, "{bytes} of {quota}");
        }
    }

    #[test]
    fn a_marked_pod_gets_one_replacement() {
        let mut lost = Record::clone(&pod("a").expect("a record"));
        lost.header.fields.insert(control::failover::replica::CONDITION, "NodeFailure");
        let lost = Some(Arc::new(lost));
        let created = |name: &'static str| ("pods", name, None, pod(name));
        let scaled = || ("replicasets", "s", None, set(1));
        let marked = || ("pods", "a", pod("a"), lost.clone());
        let unmarked = || ("pods", "a", lost.clone(), pod("a"));

        check(&[scaled(), created("a"), marked(), created("b"), unmarked()], &[]);
        check(&[scaled(), created("a"), marked(), unmarked(), created("b")], &[]);
        check(&[scaled(), created("a"), marked(), created("b"), created("c")], &["no pod is made twice"]);
    }

    #[test]
    fn a_replica_set_gets_no_more_pods_than_it_desired() {
        let of = ("replicasets", "s", None, set(1));
        check(&[of.clone(), ("pods", "a", None, pod("a"))], &[]);
        check(&[of.clone(), ("pods", "a", None, pod("a")), ("pods", "b", None, pod("b"))], &["no pod is made twice"]);
        check(
            &[of.clone(), ("pods", "a", None, pod("a")), ("pods", "a", pod("a"), None), ("pods", "b", None, pod("b"))],
            &[],
        );
        // The ReplicaSet was scaled down while its pods were being created.
        check(
            &[("replicasets", "s", None, set(2)), ("replicasets", "s", set(2), set(0)), ("pods", "a", None, pod("a"))],
            &[],
        );
    }
}
