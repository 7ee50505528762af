//! Reads from the cluster's state the facts that `fate` and `survivor` decide on.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodSpec, Taint};
use objects::meta;
use objects::typed::{self, items};
use serde_json::Value;
use state::{Key, Record, State};

use super::fate::{self, Anchor, Deadline, Fate, Idle, Mobility, NodeFacts, PodFacts, Stay, Step, Toleration};
use super::survivor::{self, Readiness, StandIn, Survivor, Wait};
use super::{CONDITION, Role, can_overlap};
use crate::failover::clock::Clock;
use crate::failover::fence::lease;
use crate::failover::gate::{self, Release};
use crate::failover::health::evidence::{Evidence, RemoteProbe};
use crate::failover::health::{self, Verdict, taints};
use crate::failover::timing::{self, OVERLAP_POLL, Timing};
use crate::network::backends;
use crate::node::placement;
use crate::object::header::{NodeHeader, NodeReadiness, PodHeader};
use crate::object::{conditions, query, record};
use crate::storage;
use crate::timers::monotonic::Timers;

/// An active pod of a tainted node.
pub(crate) struct TaintedPod<'a> {
    pub key: &'a Key,
    pub record: &'a Record,
    pub object: Value,
    /// The scheduling fields of the pod's spec.
    spec: PodSpec,
}

impl<'a> TaintedPod<'a> {
    /// Parses a pod. An unreadable one is skipped, because it may tolerate the taints.
    pub fn read(key: &'a Key, record: &'a Record) -> Option<Self> {
        let object = record::parse_or_skip(record)?;
        // A malformed spec tolerates nothing, so that it cannot keep a pod on a failed node.
        let spec = placement::scheduling_spec(&object["spec"]).unwrap_or_default();
        Some(Self { key, record, object, spec })
    }
}

/// Returns what ties a pod to its node, if no other node could take over for it.
pub(crate) fn anchor(state: &State, pod: &TaintedPod<'_>) -> Option<Anchor> {
    if PodHeader::new(pod.record).is_mirror() {
        Some(Anchor::StaticPod)
    } else if meta::controller(&pod.object).is_some_and(|owner| owner.kind == "DaemonSet") {
        Some(Anchor::DaemonSet)
    } else if storage::is_pinned(state, pod.record, &pod.record.header.node) {
        Some(Anchor::LocalVolume)
    } else {
        None
    }
}

/// A node whose `NoExecute` taints act on its pods.
pub(crate) struct TaintedNode<'a> {
    state: &'a State,
    pub record: &'a Record,
    timing: Timing,
    failure: Option<Failure<'a>>,
    /// The taints of users, each with the time at which it was added, in Unix milliseconds.
    orders: Vec<(&'a Taint, i64)>,
}

/// The failure of a node that the gate has released.
struct Failure<'a> {
    taint: &'a Taint,
    facts: NodeFacts,
}

impl<'a> TaintedNode<'a> {
    /// Returns whether a taint of this Node replaces or evicts pods now.
    pub fn is_acting(node: &Record, taint: &Taint) -> bool {
        taint.effect == "NoExecute" && (!taints::is_failure(taint) || gate::released_since_ms(node).is_some())
    }

    /// Reads the Node `name` with its current `taints`, or returns `None` if none of them acts.
    pub fn read(state: &'a State, name: &str, all: &'a [Taint], timing: Timing, timers: &mut Timers) -> Option<Self> {
        let record = state.get(&Key::node(name))?;
        let mut node = Self { state, record, timing, failure: None, orders: Vec::new() };
        for taint in all.iter().filter(|taint| Self::is_acting(record, taint)) {
            let stored_ms = typed::time_ms(&taint.time_added).unwrap_or(timers.now_ms());
            if taints::is_failure(taint) {
                let facts = node.facts(taint, stored_ms, timers)?;
                node.failure = Some(Failure { taint, facts });
            } else {
                node.orders.push((taint, timers.corrected_ms(&record.header.uid, stored_ms)));
            }
        }
        if node.failure.is_none() && node.orders.is_empty() { None } else { Some(node) }
    }

    /// Returns the facts about a released node, whose `taint` has the stored time `added_ms`.
    fn facts(&self, taint: &Taint, added_ms: i64, timers: &mut Timers) -> Option<NodeFacts> {
        let node = self.record;
        let uid = &node.header.uid;
        let released_ms = timers.corrected_ms(uid, gate::released_since_ms(node)?);
        let mut watched_ms = None;
        if taint.key == taints::UNREACHABLE {
            watched_ms = Some(timers.first_seen_ms(&format!("term-{}", self.state.applied().term), added_ms));
        }
        let unreachable_ms = NodeHeader::new(node).pods_unreachable_since_ms();
        Some(NodeFacts {
            since_ms: released_ms.max(timers.corrected_ms(uid, added_ms)),
            allows_evictions: Release::of(node) == Release::Evictions,
            verdict: Verdict::of(node),
            watched_ms,
            unreachable_ms: unreachable_ms.map(|stored_ms| timers.corrected_ms(uid, stored_ms)),
            is_out_of_service: taints::is_out_of_service(node),
            is_shutting_down: health::is_shutting_down(node),
            is_stalled: health::is_stalled(node),
        })
    }

    /// Returns the step that is due for one of the node's pods, if any.
    pub fn step(&self, pod: &TaintedPod<'_>, timers: &mut Timers, clock: &mut Clock) -> Option<Step> {
        let orders_ms = self.orders_ms(pod, timers);
        fate::step(self.fate(pod, timers), &orders_ms, clock)
    }

    /// Returns when one of the node's pods is evicted, or why it is not.
    pub fn eviction(&self, pod: &TaintedPod<'_>, timers: &mut Timers) -> Option<Result<Deadline, Stay>> {
        let orders_ms = self.orders_ms(pod, timers);
        fate::first_eviction(self.fate(pod, timers), &orders_ms)
    }

    /// Returns the end of the pod's toleration of each user's taint, in Unix milliseconds.
    fn orders_ms(&self, pod: &TaintedPod<'_>, timers: &mut Timers) -> Vec<i64> {
        let mut ends_ms = Vec::new();
        for &(taint, added_ms) in &self.orders {
            if let Some(toleration) = taints::toleration(&pod.spec, taint) {
                ends_ms.push(timing::after(added_ms.max(created_ms(pod, timers)), toleration));
            }
        }
        ends_ms
    }

    /// Returns what the node's failure means for one of its pods, or `None` unless it has failed and is released.
    fn fate(&self, pod: &TaintedPod<'_>, timers: &mut Timers) -> Option<Fate> {
        let Failure { taint, facts: node } = self.failure.as_ref()?;
        let header = PodHeader::new(pod.record);
        let mobility = self.mobility(pod);
        let idle = match mobility {
            Mobility::Anchored(_) | Mobility::Leased => None,
            Mobility::Sequential | Mobility::Overlapping => self.idle(pod),
        };
        let toleration = self.toleration(pod, taint);
        let no_schedule = Taint { effect: "NoSchedule".into(), ..(*taint).clone() };

        let facts = PodFacts {
            created_ms: created_ms(pod, timers),
            toleration,
            mobility,
            idle: idle.map(|idle| (idle, not_ready_since_ms(pod, timers))),
            has_controller: query::controller_of(pod.record).is_some(),
            needs_stand_in: header.role() != Role::Lost && !header.is_ready(),
            accepts_failed_node: taints::toleration(&pod.spec, &no_schedule).is_none(),
        };
        Some(fate::decide(node, &facts, self.timing))
    }

    fn mobility(&self, pod: &TaintedPod<'_>) -> Mobility {
        if let Some(anchor) = anchor(self.state, pod) {
            Mobility::Anchored(anchor)
        } else if lease::duration(pod.record).is_some() {
            Mobility::Leased
        } else if PodHeader::new(pod.record).role() == Role::Lost || can_overlap(self.state, pod.key, pod.record) {
            Mobility::Overlapping
        } else {
            Mobility::Sequential
        }
    }

    /// A toleration that admission may have added is the author's only if the controller's template has it.
    fn toleration(&self, pod: &TaintedPod<'_>, taint: &Taint) -> Toleration {
        let Some(duration) = taints::toleration(&pod.spec, taint) else { return Toleration::Unlimited };
        if duration == self.timing.default_toleration() && self.template_toleration(pod, taint) != Some(duration) {
            return Toleration::Default;
        }
        Toleration::Own(duration)
    }

    /// The controller may be of any kind that has a pod template in the usual place.
    fn template_toleration(&self, pod: &TaintedPod<'_>, taint: &Taint) -> Option<Duration> {
        let owner = self.state.by_uid(query::controller_of(pod.record)?)?;
        let owner = record::parse_or_skip(self.state.get(owner)?)?;
        let spec = placement::scheduling_spec(&owner["spec"]["template"]["spec"]).ok()?;
        taints::toleration(&spec, taint)
    }

    fn idle(&self, pod: &TaintedPod<'_>) -> Option<Idle> {
        let header = PodHeader::new(pod.record);
        if header.is_ready() {
            return None;
        }
        if NodeHeader::new(self.record).readiness() == NodeReadiness::NotReady {
            return Some(Idle::Reported);
        }
        let is_frozen = Evidence::of(self.record) == Some(Evidence::Frozen);
        if is_frozen && (header.is_pending() || RemoteProbe::of(pod.record).is_some()) {
            return Some(Idle::Frozen);
        }
        if header.is_pending() && meta::controller(&pod.object).is_some_and(|owner| owner.kind == "ReplicaSet") {
            return Some(Idle::Pending);
        }
        None
    }
}

fn created_ms(pod: &TaintedPod<'_>, timers: &mut Timers) -> i64 {
    timers.corrected_ms(&pod.record.header.uid, pod.record.header.creation_ms)
}

/// The pod's Ready condition has a time from the node's clock, so it counts from when this leader first saw it.
fn not_ready_since_ms(pod: &TaintedPod<'_>, timers: &mut Timers) -> i64 {
    let ready = conditions::find_on_pod(&pod.object, "Ready");
    let changed_ms = ready.and_then(|ready| typed::time_ms(&ready.last_transition_time));
    timers.first_seen_ms(&pod.record.header.uid, changed_ms.unwrap_or(pod.record.header.creation_ms))
}

/// Returns which of an `original` and its `stand_in` remains. `min_ready` is their workload's `minReadySeconds`.
///
/// # Errors
/// Returns why both stay for now.
pub(crate) fn survivor(
    state: &State,
    key: &Key,
    original: &Record,
    stand_in: &Record,
    min_ready: Duration,
    clock: &mut Clock,
) -> Result<Survivor, Wait> {
    let is_lost = PodHeader::new(original).role() == Role::Lost;
    let home = verdict(state, original).ok_or(Wait::Away)?;
    // `decide` would say the same. This is the usual case during a failover, and must not decode any pod.
    if is_lost && !home.is_unsteady {
        return Err(Wait::Away);
    }
    if !is_lost {
        clock.wake_after(OVERLAP_POLL);
    }

    // An unreadable pod cannot be unmarked.
    let pod = record::decode_or_skip::<Pod>(original).ok_or(Wait::Unreadable)?;
    // Its owner has withdrawn the declaration, so the overlap ends as soon as it can, and not at the original's cost.
    if !can_overlap(state, key, original) {
        return if is_lost { Err(Wait::Away) } else { Ok(Survivor::OverdueOriginal) };
    }
    let returned_ms = if is_lost { None } else { Some(marked_ms(original, &pod).ok_or(Wait::Unreadable)?) };
    let has_service = !backends::services_selecting(state, &key.namespace, [Some(original), None]).is_empty();

    let other = record::decode_or_skip::<Pod>(stand_in);
    let facts = survivor::Facts {
        home,
        returned_ms,
        original: readiness(original, Some(&pod)),
        stand_in: StandIn {
            created_ms: stand_in.header.creation_ms,
            has_node: !stand_in.header.node.is_empty(),
            is_on_unsteady_node: verdict(state, stand_in).is_some_and(|node| node.is_unsteady),
            may_take_over: gate::check_move(state, original, stand_in).is_ok() && (other.is_some() || !has_service),
            readiness: readiness(stand_in, other.as_ref()),
        },
        has_service,
        min_ready,
    };
    survivor::decide(&facts, clock)
}

fn verdict(state: &State, pod: &Record) -> Option<Verdict> {
    state.get(&Key::node(&pod.header.node)).map(|node| Verdict::of(node))
}

/// Returns when a marked pod got its current role, in Unix milliseconds.
fn marked_ms(stored: &Record, pod: &Pod) -> Option<i64> {
    let mark = conditions::find(&pod.status.as_ref()?.conditions, CONDITION)?;
    Some(typed::time_ms(&mark.last_transition_time).unwrap_or(stored.header.creation_ms))
}

fn readiness(stored: &Record, pod: Option<&Pod>) -> Readiness {
    let header = PodHeader::new(stored);
    Readiness {
        is_ready: header.is_ready(),
        since_ms: header.ready_since_ms(),
        unprobed_start_ms: pod.and_then(|pod| unprobed_start_ms(stored, pod)),
    }
}

/// The pod's creation is the lower limit of the result, because its node's clock may be behind.
fn unprobed_start_ms(stored: &Record, pod: &Pod) -> Option<i64> {
    let statuses = pod.status.as_ref().map_or(&[][..], |status| items(&status.container_statuses));
    let containers = pod.spec.as_ref()?.containers.iter();
    let unprobed = containers.filter(|one| one.readiness_probe.is_none() && one.startup_probe.is_none());
    let starts = unprobed.map(|container| {
        let status = statuses.iter().find(|status| status.name == container.name);
        let running = status.and_then(|status| status.state.as_ref()?.running.as_ref());
        let started_ms = running.and_then(|running| typed::time_ms(&running.started_at));
        started_ms.unwrap_or(i64::MIN).max(stored.header.creation_ms)
    });
    starts.max()
}
