//! The static stability invariant: no failure of kubelets or masters harms a pod that needs no fencing lease.
//!
//! A pod is *protected* once it runs and is Ready. From then on its containers must keep running, it must stay Ready,
//! and it must not be evicted before its node has been not Ready for 300 s. Protection ends when a workload deletes the
//! pod, or a fault hits the pod or its machine. Such a fault declares itself with [`StaticStabilityChecker::exempt`];
//! every other fault must be harmless. Of a pod and its stand-in, one may be deleted while the other is Ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::failover::fence::lease;
use control::failover::replica;
use control::object::header::{NodeHeader, PodHeader};
use control::object::{json, record};
use kubelet::runtime::{RuntimeContainer, label};
use parking_lot::{Mutex, MutexGuard};
use state::resource::PODS;
use state::{ChangeEvent, Key, Record, State};
use tokio::time::Instant;

use super::workloads::steady;

/// The name under which violations are reported.
pub const INVARIANT: &str = "a healthy pod outlives failures of hactl";
/// After a fault, how long a pod must run before it is protected again. The leader acts on ping results that are up to
/// 5 s old.
const RECOVERY_PERIOD: Duration = Duration::from_secs(10);
/// 300 s, as measured by the fastest clock of the fault `drift`.
const MIN_EVICTION_DELAY: Duration = Duration::from_secs(270);
/// Every simulated pod has a sandbox and one app container.
pub const CONTAINERS_PER_POD: usize = 2;

/// The component that a fault affects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SimFaultTarget {
    /// The machine of the node with this name, or its link to the other nodes.
    Machine(String),
    /// A container of the pod with this uid.
    Pod(String),
    /// The wall clock of a master. A leader compares a taint with it once, so a jump excuses an early eviction and
    /// nothing else.
    Clock,
}

/// Checks the static stability invariant against every state change and the containers that really run.
#[derive(Default)]
pub struct StaticStabilityChecker(Mutex<CheckerState>);

#[derive(Default)]
struct CheckerState {
    /// The newest state that any master has published.
    state: Arc<State>,
    /// The protected and recovering pods, by uid.
    pods: BTreeMap<String, TrackedPod>,
    faults: BTreeMap<SimFaultTarget, FaultCounter>,
    /// The time since which each node has been not Ready, by node name.
    not_ready_since: BTreeMap<String, Instant>,
    /// Whether a pod or node has changed or a fault has ended since the containers were last checked.
    is_outdated: bool,
}

struct TrackedPod {
    key: Key,
    node: String,
    container_ids: BTreeSet<String>,
    protected_from: Instant,
}

#[derive(Default)]
struct FaultCounter {
    active: u32,
    last_end: Option<Instant>,
}

/// Suspends the protection of the pods that a fault hits, until it is dropped.
pub struct ExemptionGuard<'a> {
    checker: &'a StaticStabilityChecker,
    target: SimFaultTarget,
}

impl Drop for ExemptionGuard<'_> {
    fn drop(&mut self) {
        let mut inner = self.checker.lock();
        let history = inner.faults.entry(self.target.clone()).or_default();
        history.active -= 1;
        history.last_end = Some(Instant::now());
        inner.is_outdated = true;
    }
}

impl StaticStabilityChecker {
    fn lock(&self) -> MutexGuard<'_, CheckerState> {
        self.0.lock()
    }

    /// Declares a fault that may harm pods. Call it before the fault takes effect.
    pub fn exempt(&self, target: SimFaultTarget) -> ExemptionGuard<'_> {
        let mut inner = self.lock();
        inner.pods.retain(|uid, pod| !targets(uid, &pod.node).contains(&target));
        inner.faults.entry(target.clone()).or_default().active += 1;
        ExemptionGuard { checker: self, target }
    }

    /// Returns the newest state that any master has published.
    pub fn state(&self) -> Arc<State> {
        self.lock().state.clone()
    }

    /// Returns whether [`Self::check_containers`] may begin to protect a pod although no container has changed.
    pub fn is_outdated(&self) -> bool {
        self.lock().is_outdated
    }

    /// Returns the number of pods that are currently protected.
    pub fn protected_pods(&self) -> usize {
        self.lock().pods.values().filter(|pod| pod.protected_from <= Instant::now()).count()
    }

    /// Checks the changes that `state` has beyond the newest state so far, and returns the violations.
    pub fn check_state(&self, state: &Arc<State>) -> Vec<String> {
        let mut inner = self.lock();
        if state.revision() <= inner.state.revision() {
            return Vec::new();
        }
        let previous = std::mem::replace(&mut inner.state, state.clone());
        let Ok(events) = state.events_after(previous.revision()) else {
            // The changes were compacted, so the reason for a deletion is unknown.
            inner.pods.clear();
            inner.is_outdated = true;
            return Vec::new();
        };
        events.filter_map(|event| inner.check_event(event)).collect()
    }

    /// Checks the containers that run on all nodes, begins to protect healthy pods, and returns the violations.
    pub fn check_containers(&self, running: &[RuntimeContainer]) -> Vec<String> {
        let mut by_pod: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for container in running {
            by_pod.entry(container.label(label::POD_UID)).or_default().insert(container.id.clone());
        }
        let mut inner = self.lock();
        inner.is_outdated = false;
        let stopped = inner.pods.extract_if(.., |uid, pod| by_pod.get(uid.as_str()) != Some(&pod.container_ids));
        let violations = stopped.filter_map(|(_, pod)| pod.violation("had a container stopped")).collect();
        for (uid, container_ids) in by_pod.into_iter().filter(|(_, ids)| ids.len() == CONTAINERS_PER_POD) {
            if !inner.pods.contains_key(uid)
                && let Some(pod) = inner.track(uid, container_ids)
            {
                inner.pods.insert(uid.to_owned(), pod);
            }
        }
        violations
    }
}

/// Returns the fault targets that may harm this pod.
fn targets(uid: &str, node: &str) -> [SimFaultTarget; 2] {
    [SimFaultTarget::Pod(uid.to_owned()), SimFaultTarget::Machine(node.to_owned())]
}

impl TrackedPod {
    fn violation(&self, harm: &str) -> Option<String> {
        (self.protected_from <= Instant::now()).then(|| format!("pod {} on {} {harm}", self.key.name, self.node))
    }
}

impl CheckerState {
    /// Returns `None` if the running pod with this uid is fenced, unhealthy or under a fault.
    fn track(&self, uid: &str, container_ids: BTreeSet<String>) -> Option<TrackedPod> {
        let key = self.state.by_uid(uid)?;
        let pod =
            self.state.get(key).filter(|pod| PodHeader::new(pod).is_active() && PodHeader::new(pod).is_ready())?;
        let node = self.state.get(&Key::node(&pod.header.node))?;
        let faults = Vec::from_iter(targets(uid, &pod.header.node).iter().filter_map(|one| self.faults.get(one)));
        // Without a fault of the machine, "unreachable" is a false verdict and no reason to leave a pod unprotected.
        let is_recovering =
            faults.iter().any(|fault| fault.active > 0 || NodeHeader::new(node).pods_unreachable_since_ms().is_some());
        (lease::duration(pod).is_none() && !is_recovering).then(|| TrackedPod {
            key: key.clone(),
            node: pod.header.node.clone(),
            container_ids,
            protected_from: Instant::now() + if faults.is_empty() { Duration::ZERO } else { RECOVERY_PERIOD },
        })
    }

    fn check_event(&mut self, event: &ChangeEvent) -> Option<String> {
        self.is_outdated |= matches!(event.key.resource.as_str(), "nodes" | "pods");
        if event.key.resource == "nodes" {
            if event.new.as_deref().is_some_and(|node| !NodeHeader::new(node).is_ready()) {
                self.not_ready_since.entry(event.key.name.clone()).or_insert_with(Instant::now);
            } else {
                self.not_ready_since.remove(&event.key.name);
            }
            return None;
        }
        let old = event.old.as_deref().filter(|_| event.key.resource == "pods")?;
        let new = event.new.as_deref();
        if new.is_some_and(|pod| PodHeader::new(pod).is_active() && PodHeader::new(pod).is_ready()) {
            return None;
        }
        let pod = self.pods.remove(&old.header.uid)?;
        match new {
            Some(new) if new.header.deletion_ms == 0 => {
                let object = record::parse(new).expect("readable");
                let reason = json::condition(&object, "Ready").map_or("", |ready| json::text(ready, "reason"));
                pod.violation(&format!("was marked not Ready ({reason})"))
            }
            Some(new) if is_evicted(new) && self.may_evict(&pod.node) => None,
            Some(new) if is_evicted(new) => pod.violation("was evicted"),
            _ if self.is_relieved(&event.key, old) => None,
            _ if steady::owns(old) => pod.violation("was deleted"),
            // The other workloads scale down and roll out all the time.
            _ => None,
        }
    }

    /// Returns whether the original or the stand-in of a deleted pod is Ready in its place.
    fn is_relieved(&self, key: &Key, pod: &Record) -> bool {
        let replica = replica::replica_name(key, pod);
        self.state.list(PODS, Some(key.namespace.as_str())).any(|(other_key, other)| {
            let header = PodHeader::new(other);
            other_key != key
                && replica::replica_name(other_key, other) == replica
                && header.is_active()
                && header.is_ready()
        })
    }

    fn may_evict(&self, node: &str) -> bool {
        self.not_ready_since.get(node).is_some_and(|since| {
            let clock = self.faults.get(&SimFaultTarget::Clock);
            since.elapsed() >= MIN_EVICTION_DELAY
                || clock.is_some_and(|clock| {
                    clock.active > 0 || clock.last_end.is_some_and(|end| end + RECOVERY_PERIOD >= *since)
                })
        })
    }
}

fn is_evicted(pod: &Record) -> bool {
    json::condition_status(&record::parse(pod).expect("readable"), "DisruptionTarget") == "True"
}

#[cfg(test)]
mod tests {
    use kubelet::runtime::hollow::HollowRuntime;
    use kubelet::runtime::{ContainerConfig, ImageService as _, RuntimeService as _};
    use state::{Command, PutObjectOp, RaftEntryId, RecordHeader, StoreTransactionOp};

    use super::*;

    /// Returns a checker that knows one Ready pod on node n1, and the running containers of that pod.
    async fn one_pod() -> (StaticStabilityChecker, Vec<RuntimeContainer>) {
        let put = |key: Key, node: &str| {
            let mut header = RecordHeader { uid: key.name.clone(), node: node.to_owned(), ..RecordHeader::default() };
            header.fields = [("ready".to_owned(), "true".to_owned())].into_iter().collect();
            StoreTransactionOp::put(PutObjectOp { key, header, ..PutObjectOp::default() })
        };
        let pod = Key::new("", "pods", "default", "a");
        let ops = vec![put(Key::node("n1"), ""), put(Key::namespace("default"), ""), put(pod, "n1")];
        let mut state = State::default();
        state.apply(RaftEntryId { term: 1, index: 1 }, &Command { ops, ..Command::default() });
        let engine = HollowRuntime::new("cluster", "n1");
        engine.publish("image");
        engine.pull_image("image", None, &mut |_, _| {}).await.expect("it is published");
        for name in ["sandbox", "app"] {
            let labels = [(label::POD_UID.to_owned(), "a".to_owned())].into();
            let spec =
                ContainerConfig { name: name.into(), image: "image".into(), labels, ..ContainerConfig::default() };
            engine
                .start_container(&engine.create_container(&spec).await.expect("its image is here"))
                .await
                .expect("it was created");
        }
        let checker = StaticStabilityChecker::default();
        assert!(checker.check_state(&Arc::new(state)).is_empty());
        assert!(checker.check_containers(&engine.all_running()).is_empty());
        (checker, engine.all_running())
    }

    #[tokio::test(start_paused = true)]
    async fn a_stopped_container_is_a_violation_unless_a_fault_hit_its_pod_or_machine() {
        for (target, is_excused) in [
            (SimFaultTarget::Machine("n1".into()), true),
            (SimFaultTarget::Pod("a".into()), true),
            (SimFaultTarget::Machine("n2".into()), false),
            (SimFaultTarget::Clock, false),
        ] {
            let (checker, containers) = one_pod().await;
            let _exemption = checker.exempt(target.clone());
            assert!(checker.check_containers(&containers).is_empty());
            assert_eq!(checker.check_containers(&containers[..1]).is_empty(), is_excused, "{target:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_is_protected_again_after_it_has_recovered() {
        let (checker, containers) = one_pod().await;
        drop(checker.exempt(SimFaultTarget::Machine("n1".into())));
        assert!(checker.check_containers(&containers).is_empty());
        assert_eq!(checker.protected_pods(), 0);
        tokio::time::sleep(RECOVERY_PERIOD).await;
        assert_eq!(checker.check_containers(&[]), ["pod a on n1 had a container stopped"]);
    }
}
