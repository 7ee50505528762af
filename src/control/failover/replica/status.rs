//! Decides how a pod follows the state of its node without a deadline. The first row that applies counts.
//!
//! | Pod | Step |
//! |---|---|
//! | is terminating, and its node is out of service | [`Step::Remove`] |
//! | is Ready, but down by the table below | [`Step::StopTraffic`] |
//! | was down, is not any more, and its containers are ready | [`Step::ResumeTraffic`] |
//! | can overlap, and other nodes cannot reach its Ready node | [`Step::MarkLost`]; it is never evicted for that |
//! | is lost, and it or its node is Ready again and reachable | [`Step::MarkReturned`] |
//! | holds up its replacement on a failed node, 350 s after its grace period | [`Step::Unmark`] |
//! | is a replica that a shutdown has ended | [`Step::Delete`] |
//!
//! Only a pod that is younger than the senior witness is lost for that reason. Nodes that have joined later could
//! otherwise take it by dropping the packets of its healthy node.
//!
//! | Node | Its pod is down |
//! |---|---|
//! | `storage_grace` lasts, and the pod holds data | no |
//! | Down, or silent while the pod has a fencing lease | yes |
//! | frozen, and the pod can be probed | yes |
//! | no evidence, but after an announced restart | no |
//! | frozen otherwise, or no evidence either way | yes, unless it is in no Service or a Service's last endpoint |
//! | any other | no; its kubelet's last report stands |
//!
//! If the Node itself is deleted, its pods are removed: see [`orphans`].

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Service};
use state::resource::{PODS, REPLICA_SETS, REPLICATION_CONTROLLERS};
use state::{Key, Record, Resource, Revision, State};

use super::pod_deletion::was_shut_down;
use super::{Role, can_overlap};
use crate::failover::clock::Clock;
use crate::failover::fence::lease;
use crate::failover::health::evidence::{Evidence, RemoteProbe};
use crate::failover::health::{self, Degradation, Health, STATUS_UNKNOWN_REASON, Verdict, storage_grace, taints};
use crate::failover::timing::{self, LAST_ENDPOINT_POLL, MAX_STOP_WAIT, NODE_JOIN_TIMEOUT, REMOVAL_NOTICE};
use crate::network::backends;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, query, record};
use crate::timers::monotonic::Timers;

/// What the node lifecycle controller does with a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// End its deletion without its kubelet.
    Remove,
    /// Set its Ready condition to false, whatever its kubelet has last reported.
    StopTraffic,
    /// Undo that.
    ResumeTraffic,
    /// Give it the role [`Role::Lost`].
    MarkLost,
    /// Give it the role [`Role::Returned`].
    MarkReturned,
    /// Take the role [`Role::Stopping`] from it, so that it is replaced as after an eviction for its node's failure.
    Unmark,
    /// Delete it. Other controllers than ReplicaSets delete or count their own failed pods.
    Delete,
}

/// Decides about the pods of one node during one reconcile.
pub(crate) struct Policy<'a> {
    state: &'a State,
    node: &'a Record,
    is_out_of_service: bool,
    is_isolated: bool,
    /// If the node is isolated, the revision after which a pod must have been created to get a stand-in.
    witnessed_since: Option<Revision>,
    /// For each Service that has been checked, whether it has an endpoint that is known to serve.
    served: BTreeMap<Key, bool>,
}

impl<'a> Policy<'a> {
    /// Creates the policy for the pods of the Node `name`.
    pub fn new(state: &'a State, name: &str, node: &'a Record) -> Self {
        let is_isolated = Degradation::of(node).is_some_and(Degradation::isolates_pods);
        Self {
            state,
            node,
            is_out_of_service: taints::is_out_of_service(node),
            is_isolated,
            witnessed_since: if is_isolated { health::witnessed_since(state, name) } else { None },
            served: BTreeMap::new(),
        }
    }

    /// Returns the step for one of the node's pods, if it needs one.
    pub fn step(&mut self, key: &Key, pod: &Record, clock: &mut Clock) -> Option<Step> {
        let header = PodHeader::new(pod);
        if self.is_out_of_service && pod.header.deletion_ms != 0 {
            return Some(Step::Remove);
        }

        let is_down = self.is_down(key, pod, clock);
        if !header.is_finished() {
            if is_down && header.is_ready() {
                return Some(Step::StopTraffic);
            }
            if !is_down && !header.is_ready() && can_resume(pod) {
                return Some(Step::ResumeTraffic);
            }
        }

        match header.role() {
            // Halted evictions and a new leader leave it lost.
            Role::Lost => {
                if !self.is_isolated && (NodeHeader::new(self.node).is_ready() || header.is_ready()) {
                    return Some(Step::MarkReturned);
                }
            }
            Role::Stopping => {
                if !NodeHeader::new(self.node).is_ready() && is_stop_overdue(pod, clock) {
                    return Some(Step::Unmark);
                }
            }
            Role::Replica | Role::Returned | Role::Restored | Role::Rebalancing => {
                let is_witnessed = self.witnessed_since.is_some_and(|revision| revision < pod.created);
                if is_witnessed && header.is_active() && can_overlap(self.state, key, pod) {
                    return Some(Step::MarkLost);
                }
            }
        }

        if header.is_finished() && pod.header.deletion_ms == 0 && is_replica(self.state, pod) && was_shut_down(pod) {
            return Some(Step::Delete);
        }
        None
    }

    /// Returns whether a pod must get no traffic.
    fn is_down(&mut self, key: &Key, pod: &Record, clock: &mut Clock) -> bool {
        let node = NodeHeader::new(self.node);
        if node.is_status_late() && storage_grace::covers(self.state, key, pod) {
            return false;
        }
        // The guard stops a pod that has lost its fencing lease, whatever the node's other pods do.
        let has_lost_lease = node.is_unknown() && lease::duration(pod).is_some();
        if has_lost_lease || Verdict::of(self.node).health == Health::Down {
            return true;
        }

        match Evidence::of(self.node) {
            None | Some(Evidence::Serving) => false,
            Some(Evidence::Missing) if node.restarting_instance().is_some() => false,
            Some(Evidence::Frozen) if RemoteProbe::of(pod).is_some() => true,
            Some(Evidence::Frozen | Evidence::Missing) => self.is_spare_endpoint(key, pod, clock),
        }
    }

    /// Returns whether the pod belongs to a Service, and all of its Services can do without it.
    fn is_spare_endpoint(&mut self, key: &Key, pod: &Record, clock: &mut Clock) -> bool {
        let state = self.state;
        let services = backends::services_selecting(state, &key.namespace, [Some(pod), None]);
        if services.is_empty() {
            return false;
        }
        clock.wake_after(LAST_ENDPOINT_POLL);
        services.into_iter().all(|service| *self.served.entry(service).or_insert_with_key(|key| is_served(state, key)))
    }
}

/// Returns whether [`MAX_STOP_WAIT`] has passed since the end of a terminating pod's grace period. It counts from the
/// deletion, because a later start would be taken for a wrong clock.
fn is_stop_overdue(pod: &Record, clock: &mut Clock) -> bool {
    let grace = Duration::from_secs(PodHeader::new(pod).deletion_grace_seconds().unwrap_or(0).unsigned_abs());
    let deleted_ms = pod.header.deletion_ms.saturating_sub(timing::millis(grace));
    clock.has_passed(grace.saturating_add(MAX_STOP_WAIT), deleted_ms)
}

/// Returns whether a Service has a ready pod on a node that reports or is known to serve.
fn is_served(state: &State, key: &Key) -> bool {
    let Some(service) = state.get(key).and_then(|one| record::decode_or_skip::<Service>(one)) else { return false };
    let Some(selector) = backends::selector_of(&service) else { return false };

    let pods = query::candidates(state, PODS, &key.namespace, &selector);
    pods.into_iter().any(|(_, pod)| {
        let Some(node) = state.get(&Key::node(&pod.header.node)) else { return false };
        let is_known = !NodeHeader::new(node).is_unknown() || Evidence::of(node) == Some(Evidence::Serving);
        let header = PodHeader::new(pod);
        is_known && header.is_active() && header.is_ready() && query::is_selected(&selector, pod)
    })
}

/// Returns whether only [`Step::StopTraffic`] keeps a pod from being Ready.
fn can_resume(pod: &Record) -> bool {
    let Some(pod) = record::parse_or_skip(pod) else { return false };
    let ready = conditions::find_on_pod(&pod, "Ready");
    let containers = conditions::find_on_pod(&pod, "ContainersReady");
    ready.is_some_and(|ready| ready.reason.as_deref() == Some(STATUS_UNKNOWN_REASON))
        && containers.is_some_and(|containers| containers.status == "True")
}

fn is_replica(state: &State, pod: &Record) -> bool {
    let owner = query::controller_of(pod).and_then(|uid| state.by_uid(uid));
    owner.is_some_and(|owner| matches!(Resource::of(owner), REPLICA_SETS | REPLICATION_CONTROLLERS))
}

/// Returns those of the `pods` of the missing Node `node` that are removed now. To delete a Node is to declare that its
/// machine is off. These pods wait:
///
/// | Pod | Until |
/// |---|---|
/// | has a fencing lease | that has expired |
/// | runs on a Node that was deleted while its kubelet reported, and may not overlap | the kubelet has stopped it |
/// | is new | its node has had time to join |
pub(crate) fn orphans<'a>(
    state: &State,
    node: &Key,
    mut pods: Vec<(&'a Key, &'a Record)>,
    timers: &mut Timers,
    clock: &mut Clock,
) -> Vec<(&'a Key, &'a Record)> {
    pods.retain(|&(key, pod)| {
        if lease::duration(pod).is_some() {
            return false;
        }
        let Some(last) = query::deleted_after(state, node, pod.created) else {
            return !may_await_its_node(pod, timers, clock);
        };
        let was_reporting = !NodeHeader::new(last).is_unknown() && !taints::is_out_of_service(last);
        if !was_reporting || can_overlap(state, key, pod) {
            return true;
        }
        let Some(stop_time) = time_to_stop(pod) else { return true };
        let deleted_ms = timers.first_seen_ms(&last.header.uid, last.header.creation_ms);
        clock.has_reached(timing::after(deleted_ms, stop_time))
    });
    pods
}

fn may_await_its_node(pod: &Record, timers: &mut Timers, clock: &mut Clock) -> bool {
    let deadline_ms = timing::after(timers.corrected_ms(&pod.header.uid, pod.header.creation_ms), NODE_JOIN_TIMEOUT);
    PodHeader::new(pod).is_pending() && pod.header.deletion_ms == 0 && !clock.has_reached(deadline_ms)
}

/// Returns how long a kubelet needs to learn of its removal and stop a pod, or `None` if no container of it runs.
fn time_to_stop(pod: &Record) -> Option<Duration> {
    let pod = record::decode_or_skip::<Pod>(pod).filter(query::runs_container)?;
    let grace = Duration::from_secs(pod.spec?.termination_grace_period_seconds?.unsigned_abs());
    Some(grace.saturating_add(REMOVAL_NOTICE))
}
