//! Fencing leases for at-most-once pods: which of them may run now, and when one is certain to have stopped.
//!
//! ```text
//! node requests ─▶ read index ─▶ lease from that state ─▶ the guard kills the pod at request time + duration
//! the state withholds the lease ─▶ the leader waits duration + margin ─▶ pod marked as fenced
//! ─▶ its volumes are detached ─▶ pod removed ─▶ replacement starts
//! ```
//!
//! Leases are derived from the state alone, so there is no lease table that a new leader could miss: it just restarts
//! the wait.
//!
//! **Invariant:** every lease was requested before the state that withholds it was committed, and so has expired before
//! the pod is fenced. Only the rates of clocks are compared, never their readings.
//!
//! A kubelet that announces a restart gets leases that last `RESTART_GRACE` longer, but only from a state in which its
//! Node records that restart. The record stays until no extended lease is left, and the leader waits correspondingly
//! longer in the meantime.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use objects::kinds::annotations::FENCED;
use objects::typed::DecodeError;
use state::resource::{NODES, PODS};
use state::{ChangeEvent, Key, Precondition, Record, Resource, Revision, State};

use crate::failover::fence::io;
use crate::failover::health;
use crate::failover::replica::pod_deletion::{delete_orphaned_pod, force_delete};
use crate::failover::timing::{self, RESTART_GRACE};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{NodeHeader, NodeReadiness, PodHeader};
use crate::object::{json, query, record, write};
use crate::{ReconcileContext, WriteBatch};

/// Returns the duration of a pod's fencing lease, or `None` if the pod needs none, is not bound or has finished.
pub fn duration(pod: &Record) -> Option<Duration> {
    let seconds = PodHeader::new(pod).fencing_lease_seconds()?;
    if pod.header.node.is_empty() || PodHeader::new(pod).is_finished() {
        return None;
    }
    Some(Duration::from_secs(seconds))
}

/// Returns whether a pod with a lease may still have processes or mounts on its node. A kubelet reports a terminating
/// pod as finished before it has dropped its mounts, so the phase alone does not end that.
pub(crate) fn occupies_node(pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    let is_leased = header.fencing_lease_seconds().is_some() && !pod.header.node.is_empty();
    is_leased && (!header.is_finished() || header.deletion_grace_seconds().is_some_and(|seconds| seconds > 0))
}

/// Returns whether a fenced pod is yet to be removed.
pub(crate) fn awaits_removal(pod: &Record) -> bool {
    PodHeader::new(pod).is_fenced() && occupies_node(pod)
}

/// Returns the intent that removes a pod whose lease has expired, and which is terminating or has lost its Node.
pub(crate) fn remove(key: &Key, pod: &Record, cx: &ReconcileContext) -> Option<WriteBatch> {
    if pod.header.deletion_ms == 0 { delete_orphaned_pod(key, pod, cx) } else { force_delete(key, pod, cx) }
}

/// Whether the pod opted in to running at most once and may still run, so that its replacement must wait. Unlike
/// [`duration`], this includes pods that have no lease because they cannot fail over.
pub(crate) fn is_exclusive(pod: &Record) -> bool {
    let is_running = !pod.header.node.is_empty() && !PodHeader::new(pod).is_finished();
    occupies_node(pod) || (is_running && PodHeader::new(pod).is_at_most_once())
}

/// The pods for which a node may obtain fencing leases.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EligiblePods {
    All,
    /// Only pods that are not terminating get a fencing lease, because the node's container runtime, disk or kubelet
    /// completes no work, so that it cannot stop the others.
    NotTerminating,
    None,
}

impl EligiblePods {
    fn from_node(node: Option<&Record>) -> Self {
        match node.map(|node| (node, NodeHeader::new(node).readiness())) {
            Some((node, NodeReadiness::NotReady)) if health::is_stalled(node) => Self::NotTerminating,
            Some((_, NodeReadiness::Ready | NodeReadiness::NotReady)) => Self::All,
            Some((_, NodeReadiness::Unknown)) | None => Self::None,
        }
    }

    fn for_node_name(state: &State, node: &str) -> Self {
        Self::from_node(state.get(&Key::node(node)).map(AsRef::as_ref))
    }

    fn covers(self, pod: &Record) -> bool {
        match self {
            Self::All => true,
            Self::NotTerminating => pod.header.deletion_ms == 0,
            Self::None => false,
        }
    }
}

/// Returns the UIDs of the pods for which a node gets a fencing lease, each with the duration counted from the node's
/// request. The state must have been confirmed by a quorum after that request.
pub fn leases_for_node<'a>(state: &'a State, node: &'a str) -> impl Iterator<Item = (&'a str, Duration)> {
    let eligibility = EligiblePods::for_node_name(state, node);
    let pods = state.on_node(node).filter_map(|key| state.get(key)).filter(move |pod| eligibility.covers(pod));
    pods.filter(|pod| !PodHeader::new(pod).is_fenced())
        .filter_map(|pod| Some((pod.header.uid.as_str(), duration(pod)?)))
}

/// Returns the intents that record a restart on every Node with a fenced pod. A restored or recovered state needs them,
/// because it may have lost the record of a lease extension that is still in force. Each kubelet removes the record
/// when it reconnects.
///
/// # Errors
/// Fails if the record of such a Node is damaged.
pub fn assume_extended(state: &State, cx: &ReconcileContext) -> Result<Vec<WriteBatch>, DecodeError> {
    let has_fenced_pod =
        |node: &str| state.on_node(node).filter_map(|key| state.get(key)).any(|pod| duration(pod).is_some());
    let nodes = state.list(NODES, None).filter(|(key, _)| has_fenced_pod(&key.name));
    nodes.filter_map(|(key, node)| health::record_restart(key, node, Some("unknown"), cx).transpose()).collect()
}

/// Tracks since when each pod's fencing lease has been withheld, and fences the pod once the lease has expired. A new
/// tracker makes the same decisions, only later.
#[derive(Debug, Default)]
pub struct LeaseExpiryTracker {
    withheld: BTreeMap<Key, Duration>,
    /// Nodes that this leader saw deleted with no restart recorded. Any other missing Node may have held extended
    /// leases.
    deleted_without_restart: BTreeSet<String>,
    revision: Option<Revision>,
}

impl LeaseExpiryTracker {
    /// Returns the intents that end pods that must be replaced and whose leases have expired. `now` comes from a
    /// monotonic clock and must be read after the state was taken.
    pub fn reconcile(&mut self, state: &State, now: Duration, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        match self.revision.replace(state.revision()).map(|revision| query::events_of(state, &[PODS, NODES], revision))
        {
            Some(Ok(events)) => events.for_each(|event| self.handle_event(state, event, now)),
            Some(Err(_)) | None => {
                self.withheld.clear();
                self.deleted_without_restart.clear();
                let fenced = state.list(PODS, None).filter(|(_, pod)| occupies_node(pod));
                fenced.for_each(|(key, _)| self.track_pod(state, key, now));
            }
        }
        self.deleted_without_restart.retain(|node| state.on_node(node).next().is_some());

        let mut writes = Vec::new();
        for (key, &since) in &self.withheld {
            if let Some(pod) = state.get(key)
                && self.expiry(state, pod).is_some_and(|expiry| now.saturating_sub(since) >= expiry)
            {
                writes.extend(fence_pod(state, key, pod, cx));
            }
        }
        writes
    }

    /// Returns how long a pod's lease must have been withheld, or `None` if it has no lease.
    fn expiry(&self, state: &State, pod: &Record) -> Option<Duration> {
        let lease = Duration::from_secs(PodHeader::new(pod).fencing_lease_seconds()?);
        if state::mutants::is_chosen("hasty-fence") {
            return Some(Duration::ZERO);
        }
        let may_be_extended = match state.get(&Key::node(&pod.header.node)) {
            Some(node) => NodeHeader::new(node).restarting_instance().is_some(),
            None => !self.deleted_without_restart.contains(&pod.header.node),
        };
        Some(timing::lease_expiry(if may_be_extended { lease + RESTART_GRACE } else { lease }))
    }

    fn handle_event(&mut self, state: &State, event: &ChangeEvent, now: Duration) {
        let resource = Resource::of(&event.key);
        if let (Some(node), None, NODES) = (&event.old, &event.new, resource) {
            match NodeHeader::new(node).restarting_instance() {
                Some(_) => self.deleted_without_restart.remove(&event.key.name),
                None => self.deleted_without_restart.insert(event.key.name.clone()),
            };
        }
        match resource {
            PODS => {
                if event.old.is_none() {
                    self.withheld.remove(&event.key);
                }
                self.track_pod(state, &event.key, now);
            }
            // The node may have obtained a lease, however briefly it was eligible.
            NODES if EligiblePods::from_node(event.old.as_deref()) != EligiblePods::from_node(event.new.as_deref()) => {
                for key in state.on_node(&event.key.name) {
                    self.withheld.remove(key);
                    self.track_pod(state, key, now);
                }
            }
            _ => {}
        }
    }

    fn track_pod(&mut self, state: &State, key: &Key, now: Duration) {
        let is_withheld =
            |pod: &Record| occupies_node(pod) && !EligiblePods::for_node_name(state, &pod.header.node).covers(pod);
        if state.get(key).is_some_and(|pod| is_withheld(pod) && !PodHeader::new(pod).is_fenced()) {
            self.withheld.entry(key.clone()).or_insert(now);
        } else {
            self.withheld.remove(key);
        }
    }
}

/// Returns the intent that fences a pod, or `None` if the pod still tolerates its node's absence and will run there
/// again when the node returns, or if one of its volumes has no I/O fence. A pod with nothing to detach is removed at
/// once; the fencing controller removes the others.
fn fence_pod(state: &State, key: &Key, pod: &Record, cx: &mut ReconcileContext) -> Option<WriteBatch> {
    let node = Key::node(&pod.header.node);
    let still_withheld = match state.get(&node) {
        Some(_) if pod.header.deletion_ms == 0 => return None,
        Some(current) => Precondition::revision(node, current.revision),
        None => Precondition::absent(node),
    };
    // Deleting a Node releases its pods, also those without a fence.
    if state.get(&Key::node(&pod.header.node)).is_some() && io::check_pod(state, key, pod).is_err() {
        return None;
    }

    let mut message =
        format!("Fencing lease on node {} has expired: the pod has stopped and can be replaced", pod.header.node);
    let intent = if io::claims_to_detach(state, key, pod).is_empty() {
        remove(key, pod, cx)?
    } else {
        message.push_str(" when its volumes are detached");
        let mut object = record::parse_or_skip(pod)?;
        json::set_entry(&mut object, "metadata.annotations", FENCED, "true".into());
        write::update_status(key, pod, &object, cx)?
    };
    let spec =
        EventSpec { component: "node-controller", event_type: EventType::Normal, reason: "Fenced", message: &message };
    let event = event::subject(key, pod, cx).and_then(|pod| event::record_event(state, &pod, &spec, cx));
    // The pod may lose its lease in the meantime.
    Some(intent.require(still_withheld).if_unchanged(key, pod).and(event))
}

#[cfg(test)]
mod tests {
    use objects::kinds::annotations::AT_MOST_ONCE;
    use serde_json::json;
    use state::resource::{CONFIG_MAPS, DEPLOYMENTS};
    use state::{Command, StoreTransactionOp};

    use super::*;
    use crate::harness::{ControllerTestHarness, deployment};

    /// Returns a cluster with one at-most-once pod, and the name of the pod's node, whose kubelet is dead.
    fn cluster_with_dead_node() -> (ControllerTestHarness, String) {
        let mut world = ControllerTestHarness::with_nodes(2);
        let mut once = deployment("once", 1);
        once["spec"]["template"]["metadata"]["annotations"] = json!({AT_MOST_ONCE: "true"});
        world.create(DEPLOYMENTS, once);
        world.settle();
        let node = world.pods()[0].1.header.node.clone();
        assert_eq!(
            Vec::from_iter(leases_for_node(&world.state, &node).map(|(_, lease_duration)| lease_duration.as_secs())),
            [5]
        );
        world.dead_nodes.insert(node.clone());
        (world, node)
    }

    /// Runs the fencing tracker at the given second and returns whether a pod is then on another node.
    fn has_moved(world: &mut ControllerTestHarness, fence: &mut LeaseExpiryTracker, second: u64) -> bool {
        let mut cx = world.cx();
        for intent in fence.reconcile(&world.state, Duration::from_secs(second), &mut cx) {
            world.write(intent);
        }
        world.settle();
        world.pods().iter().any(|(_, pod)| !world.dead_nodes.contains(&pod.header.node))
    }

    #[test]
    fn a_pod_moves_after_lease_and_margin_and_a_new_leader_restarts_the_wait() {
        let (mut world, node) = cluster_with_dead_node();
        let mut fence = LeaseExpiryTracker::default();
        world.report_silence(&[(&node, 6000)]);
        assert_eq!(leases_for_node(&world.state, &node).count(), 0);
        assert!(!has_moved(&mut world, &mut fence, 0));
        world.advance(Duration::from_secs(3600));
        assert!(!has_moved(&mut world, &mut fence, 7), "whatever the wall clock says");
        assert!(!has_moved(&mut world, &mut LeaseExpiryTracker::default(), 100));
        assert!(has_moved(&mut world, &mut fence, 8));
    }

    #[test]
    fn the_wait_goes_on_when_the_history_of_another_resource_is_evicted() {
        let (mut world, node) = cluster_with_dead_node();
        let mut fence = LeaseExpiryTracker::default();
        world.report_silence(&[(&node, 6000)]);
        assert!(!has_moved(&mut world, &mut fence, 0));
        world.advance(Duration::from_secs(3600));

        world.create(CONFIG_MAPS, json!({"metadata": {"name": "busy", "namespace": "default"}}));
        let revision = world.state.revision();
        let changes = query::events_of(&world.state, &[CONFIG_MAPS], 0).expect("complete");
        let evict = StoreTransactionOp::evict(changes.map(|event| event.revision).collect(), u64::MAX);
        world.apply(&Command { ops: vec![evict], ..Command::default() });
        assert_eq!(world.state.complete_after(), revision);
        assert!(has_moved(&mut world, &mut fence, 8));
    }

    #[test]
    fn the_wait_restarts_when_a_node_returns_briefly() {
        let (mut world, node) = cluster_with_dead_node();
        let mut fence = LeaseExpiryTracker::default();
        world.report_silence(&[(&node, 6000)]);
        assert!(!has_moved(&mut world, &mut fence, 0));
        world.advance(Duration::from_secs(6));
        let mut cx = world.cx();
        let late = fence.reconcile(&world.state, Duration::from_secs(8), &mut cx);
        let late = world.admit(late[0].clone()).expect("admitted");
        world.report_silence(&[(&node, 0)]);
        assert!(world.apply(&late).rejection.is_some());
        world.report_silence(&[(&node, 6000)]);
        assert!(!has_moved(&mut world, &mut fence, 9));
        assert!(has_moved(&mut world, &mut fence, 17));
    }

    #[test]
    fn a_rollout_waits_until_the_old_pod_has_stopped() {
        let (mut world, _) = cluster_with_dead_node();
        let key = DEPLOYMENTS.key("default", "once");
        world.edit(&key, |once| once["spec"]["template"]["spec"]["containers"][0]["image"] = json!("image:2"));
        world.settle();
        let counts = |world: &mut ControllerTestHarness| {
            world.settle();
            (world.list(PODS, "default").len(), world.pods().len())
        };
        assert_eq!(counts(&mut world), (1, 0));
        world.edit(&key, |once| once["spec"]["paused"] = json!(true));
        assert_eq!(counts(&mut world), (1, 0), "paused");
        let mut again = world.object(&key);
        again["spec"]["paused"] = json!(false);
        world.delete(&key);
        world.create(DEPLOYMENTS, again);
        assert_eq!(counts(&mut world), (1, 0), "deleted and made again");
        world.dead_nodes.clear();
        world.advance(Duration::from_secs(3));
        world.settle_and_verify();
        assert_eq!(world.list(PODS, "default")[0].1["spec"]["containers"][0]["image"], "image:2");
    }

    #[test]
    fn the_pods_of_a_deleted_node_are_waited_for_too() {
        let (mut world, node) = cluster_with_dead_node();
        let mut fence = LeaseExpiryTracker::default();
        assert!(!has_moved(&mut world, &mut fence, 0));
        world.remove(&Key::node(node));
        assert!(!has_moved(&mut world, &mut fence, 0));
        assert!(has_moved(&mut world, &mut fence, 8));
    }

    #[test]
    fn an_extended_lease_is_waited_for_even_if_the_node_is_deleted_and_the_leader_changes() {
        for (delete_node, new_leader) in [(false, false), (false, true), (true, false), (true, true)] {
            let (mut world, node) = cluster_with_dead_node();
            let mut fence = LeaseExpiryTracker::default();
            world.announce_restart(&node, Some("instance"));
            world.report_silence(&[(&node, 6000)]);
            assert!(!has_moved(&mut world, &mut fence, 0));
            world.advance(Duration::from_secs(10));
            if delete_node {
                world.remove(&Key::node(&node));
            }
            if new_leader {
                fence = LeaseExpiryTracker::default();
            }
            assert!(!has_moved(&mut world, &mut fence, 0));
            assert!(!has_moved(&mut world, &mut fence, 127), "{delete_node} {new_leader}");
            assert!(has_moved(&mut world, &mut fence, 129), "{delete_node} {new_leader}");
        }
    }

    #[test]
    fn a_restored_cluster_waits_as_if_the_lease_had_been_extended() {
        let (mut world, node) = cluster_with_dead_node();
        let mut fence = LeaseExpiryTracker::default();
        let cx = world.cx();
        let mut writes = assume_extended(&world.state, &cx).expect("the Nodes decode");
        assert_eq!(writes.len(), 1, "only the node with a fenced pod");
        world.write(writes.remove(0));
        world.report_silence(&[(&node, 6000)]);
        assert!(!has_moved(&mut world, &mut fence, 0));
        world.advance(Duration::from_secs(10));
        assert!(!has_moved(&mut world, &mut fence, 127));
        assert!(has_moved(&mut world, &mut fence, 129));
    }

    #[test]
    fn a_fenced_pod_moves_even_though_the_other_pods_of_its_silent_node_respond() {
        let (mut world, node) = cluster_with_dead_node();
        let mut fence = LeaseExpiryTracker::default();
        world.observe(&node, 6000, Some(true));
        assert!(!has_moved(&mut world, &mut fence, 0));
        assert!(!PodHeader::new(&world.pods()[0].1).is_ready(), "its guard has stopped it");
        world.advance(Duration::from_secs(6));
        assert!(has_moved(&mut world, &mut fence, 8));
    }
}
