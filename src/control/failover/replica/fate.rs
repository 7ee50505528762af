//! Decides when a pod of a failed node gets a stand-in, and when it is evicted. It is pure; `facts` reads its input.
//!
//! These times count from the node's release, which is 5 s after a power cut, or from the pod's creation if that is
//! later. *Own* is a toleration of the failure that the pod's author chose. 5 s is the default `pod-eviction-timeout`.
//! The first row that applies counts.
//!
//! | Pod | Stand-in | Evicted |
//! |---|---|---|
//! | tolerates the failure without a limit | never | never |
//! | could run on no other node | never | never |
//! | has a fencing lease | never | after 5 s, or own |
//! | its node has the taint `out-of-service`, with any effect | never | after 5 s, or own |
//! | may not overlap with a copy (see `overlap`) | never | after 300 s, or own |
//! | is still Ready, or was placed on the failed node knowingly | never | after 300 s, or own + 45 s |
//! | its machine is shutting down | at once | after 300 s, or own + 45 s |
//! | its machine is unsteady and Down, and it has no own | 5 s sooner than below | after 300 s |
//! | **any other that may overlap** | after 5 s, or own | after 300 s, or own + 45 s |
//!
//! Three rules can only postpone these times:
//!
//! 1. Both wait until the pod is known not to serve: see [`earliest_ms`]. A pod with a fencing lease and the stand-in
//!    for a shutdown do not.
//! 2. While the kubelet is silent, as on a machine that is Silent or has lost power, a toleration begins 45 s later,
//!    when Kubernetes would have tainted the node. **That makes 350 s after a power cut.** It does not end until this
//!    leader has watched the silence for 50 s. The first four rows are exempt, and the 45 s count once, also where
//!    the table has them.
//! 3. While the gate has halted evictions, only stand-ins start. If the leader doubts its own view, they also wait
//!    50 s for the node to count as Down (`health/doubt.rs`).
//!
//! The controller also asks `gate::check_eviction`, which keeps a pod that still serves and would fit nowhere else.
//!
//! A user's `NoExecute` taint overrides all of this: it evicts each pod when its toleration of that taint ends. The
//! usual `out-of-service=nodeshutdown:NoExecute` is such a taint, and so evicts at once.

use std::fmt;
use std::time::Duration;

use crate::failover::clock::Clock;
use crate::failover::health::{Health, Verdict};
use crate::failover::timing::{
    NOT_READY_TOLERATION, PENDING_TOLERATION, Timing, UNSTEADY_ADVANCE, UPSTREAM_GRACE_PERIOD, UPSTREAM_TOLERATION,
    after, millis,
};

/// A failed node that the gate has released. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeFacts {
    /// When the node was both tainted and released.
    pub since_ms: i64,
    /// Whether the release allows evictions, and not only stand-ins.
    pub allows_evictions: bool,
    pub verdict: Verdict,
    /// If the kubelet is silent: since when this leader has watched that silence.
    pub watched_ms: Option<i64>,
    /// Since when other nodes cannot reach its pods.
    pub unreachable_ms: Option<i64>,
    /// Whether an operator has declared the machine to be off.
    pub is_out_of_service: bool,
    /// Whether the kubelet has announced a shutdown of the machine.
    pub is_shutting_down: bool,
    /// Whether the kubelet reports that it, its disk or its container runtime completes no work.
    pub is_stalled: bool,
}

/// An active pod of such a node. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PodFacts {
    pub created_ms: i64,
    pub toleration: Toleration,
    pub mobility: Mobility,
    /// Why the pod itself is known not to serve, and since when this leader knows that.
    pub idle: Option<(Idle, i64)>,
    pub has_controller: bool,
    /// Whether the pod neither is Ready nor has been marked as lost.
    pub needs_stand_in: bool,
    /// Whether the pod lets the scheduler choose a failed node.
    pub accepts_failed_node: bool,
}

/// How long a pod tolerates the failure of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Toleration {
    /// For as long as admission has set, because its author chose nothing.
    Default,
    /// For as long as its author chose.
    Own(Duration),
    Unlimited,
}

/// How another pod can take a pod's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mobility {
    /// None can, so an eviction would only destroy it.
    Anchored(Anchor),
    /// When its fencing lease has expired.
    Leased,
    /// After its eviction.
    Sequential,
    /// While it may still run.
    Overlapping,
}

/// What ties a pod to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Anchor {
    StaticPod,
    DaemonSet,
    LocalVolume,
}

/// Why a pod is known not to serve, although its node may answer pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idle {
    /// Its kubelet reports that neither the node nor the pod is ready.
    Reported,
    /// Its machine is frozen, and the pod fails other nodes' probes or has not started.
    Frozen,
    /// It is a ReplicaSet's pod that has not started. Those of other controllers may have begun work meanwhile.
    Pending,
}

/// What becomes of a pod if its node stays as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fate {
    /// When the pod is marked as lost, so that it gets a stand-in, in Unix milliseconds.
    pub stand_in_ms: Option<i64>,
    /// When the pod is evicted, or why it is not.
    pub eviction: Result<Deadline, Stay>,
}

impl Fate {
    fn stay(reason: Stay) -> Self {
        Self { stand_in_ms: None, eviction: Err(reason) }
    }
}

/// The time of an eviction, in Unix milliseconds, and the rule that has set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    pub at_ms: i64,
    pub rule: Rule,
}

impl Deadline {
    fn not_before(self, at_ms: i64, rule: Rule) -> Self {
        if at_ms > self.at_ms { Self { at_ms, rule } } else { self }
    }
}

/// The rule that sets the time of an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    Timeout,
    Toleration,
    Upstream,
    MayServe,
    NewLeader,
    Order,
}

/// Formats the rule as a clause that follows the time.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Timeout => "when pod-eviction-timeout has passed",
            Self::Toleration => "when its toleration of the failure ends",
            Self::Upstream => "when Kubernetes would evict it",
            Self::MayServe => "because it may serve until then",
            Self::NewLeader => "when the leader has had time to hear from its node",
            Self::Order => "because a user has given its node a NoExecute taint",
        })
    }
}

/// Why a pod is not evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stay {
    Tolerant,
    Anchored(Anchor),
    MayServe,
    Halted,
}

/// Formats the reason as a clause about the pod.
impl fmt::Display for Stay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tolerant => "it tolerates the failure without a limit",
            Self::Anchored(Anchor::StaticPod) => "a static pod runs only on its own node",
            Self::Anchored(Anchor::DaemonSet) => "a DaemonSet pod runs only on its own node",
            Self::Anchored(Anchor::LocalVolume) => "its volume is on that node",
            Self::MayServe => "it may still serve, and its node could not stop it",
            Self::Halted => "most nodes are not Ready",
        })
    }
}

/// Returns what becomes of a pod.
pub(crate) fn decide(node: &NodeFacts, pod: &PodFacts, timing: Timing) -> Fate {
    let own = match pod.toleration {
        Toleration::Unlimited => return Fate::stay(Stay::Tolerant),
        Toleration::Own(duration) => Some(duration),
        Toleration::Default => None,
    };
    let timeout = own.unwrap_or(timing.timeout);
    // As in Kubernetes, a new pod gets its whole toleration, so that it is not replaced without pause.
    let start_ms = node.since_ms.max(pod.created_ms);

    let earliest_ms = match pod.mobility {
        Mobility::Anchored(anchor) => return Fate::stay(Stay::Anchored(anchor)),
        // Its user has opted in, and prefers failover to waiting.
        Mobility::Leased => Some(start_ms),
        Mobility::Sequential | Mobility::Overlapping => earliest_ms(node, pod, timeout.min(timing.timeout)),
    };
    let Some(earliest_ms) = earliest_ms else { return Fate::stay(Stay::MayServe) };
    let rule = if own.is_some() { Rule::Toleration } else { Rule::Timeout };
    let prompt = Deadline { at_ms: after(start_ms, timeout), rule }.not_before(earliest_ms, Rule::MayServe);

    let eviction = |deadline| if node.allows_evictions { Ok(deadline) } else { Err(Stay::Halted) };
    if state::mutants::is_chosen("hasty-eviction") {
        return Fate { stand_in_ms: None, eviction: eviction(prompt) };
    }
    if node.is_out_of_service || pod.mobility == Mobility::Leased {
        return Fate { stand_in_ms: None, eviction: eviction(prompt) };
    }

    let deadline = toleration_end(node, pod, own, timing).not_before(earliest_ms, Rule::MayServe);
    let may_overlap = pod.mobility == Mobility::Overlapping;
    let stand_in_ms = if may_overlap { stand_in_start_ms(node, pod, prompt.at_ms) } else { None };
    Fate { stand_in_ms, eviction: eviction(deadline) }
}

/// Returns the earliest time at which a pod may be replaced or evicted, however short its toleration, or `None` if it
/// stays. The first of these times counts, where `wait` is the shorter of `pod-eviction-timeout` and an own toleration:
///
/// | What is known | Earliest time |
/// |---|---|
/// | other nodes cannot reach the node's pods | `wait` after that |
/// | the pod has a controller, and is [`Idle`] | 15 s (reported), `wait` (frozen) or 30 s (pending) after that |
/// | the pod has no controller, and is [`Idle`] | 300 s after that, because nothing would replace it |
/// | nothing | after 300 s; never on a stalled node, which could not stop the pod |
fn earliest_ms(node: &NodeFacts, pod: &PodFacts, wait: Duration) -> Option<i64> {
    let when_unreachable = node.unreachable_ms.map(|since_ms| after(since_ms, wait));
    let when_idle = pod.idle.map(|(idle, since_ms)| {
        let wait = match idle {
            Idle::Reported | Idle::Frozen | Idle::Pending if !pod.has_controller => UPSTREAM_TOLERATION,
            Idle::Reported => NOT_READY_TOLERATION,
            Idle::Frozen => wait,
            Idle::Pending => PENDING_TOLERATION,
        };
        after(since_ms.max(node.since_ms), wait)
    });
    let at_the_latest = if node.is_stalled { None } else { Some(after(node.since_ms, UPSTREAM_TOLERATION)) };
    [when_unreachable, when_idle, at_the_latest].into_iter().flatten().min()
}

/// Returns the end of a pod's toleration, which is `own` if its author chose it.
fn toleration_end(node: &NodeFacts, pod: &PodFacts, own: Option<Duration>, timing: Timing) -> Deadline {
    let toleration = own.unwrap_or(timing.default_toleration());
    let upstream = toleration.saturating_add(timing.upstream_delay());
    let start_ms = node.since_ms.max(pod.created_ms);
    let mut deadline = Deadline { at_ms: after(start_ms, toleration), rule: Rule::Toleration };

    if let Some(watched_ms) = node.watched_ms {
        deadline = deadline.not_before(after(node.since_ms, upstream), Rule::Upstream);
        // The node may have returned while there was no leader to record that.
        deadline = deadline.not_before(after(watched_ms, UPSTREAM_GRACE_PERIOD), Rule::NewLeader);
    }
    // The stand-in gives the author the speed that they asked for, so the original can wait.
    if own.is_some() && pod.mobility == Mobility::Overlapping {
        deadline = deadline.not_before(after(start_ms, upstream), Rule::Upstream);
    }
    deadline
}

/// Returns when a pod that can overlap gets its stand-in. Without a special reason that is at `usual_ms`, which already
/// respects [`earliest_ms`].
fn stand_in_start_ms(node: &NodeFacts, pod: &PodFacts, usual_ms: i64) -> Option<i64> {
    // The scheduler chose the failed node for this pod, and would choose it for every stand-in.
    let would_repeat = pod.accepts_failed_node && pod.created_ms > node.since_ms;
    if would_repeat || !pod.needs_stand_in {
        return None;
    }
    if node.is_shutting_down {
        return Some(node.since_ms.max(pod.created_ms));
    }
    if node.verdict.is_unsteady && node.verdict.health == Health::Down && pod.toleration == Toleration::Default {
        return Some(usual_ms.saturating_sub(millis(UNSTEADY_ADVANCE)));
    }
    Some(usual_ms)
}

/// What the node lifecycle controller does with a pod of a tainted node now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Mark it as lost, so that its ReplicaSet creates a stand-in.
    MarkLost,
    /// Evict it for the failure of its node, if the gate agrees.
    Evict,
    /// Evict it for a user's `NoExecute` taint. That is an order, which passes no gate.
    EvictByOrder,
}

/// Returns the step that is due, if any. `fate` is absent unless the node has failed and is released, and `orders_ms`
/// has the end of the pod's toleration of each user's taint, in Unix milliseconds.
pub(crate) fn step(fate: Option<Fate>, orders_ms: &[i64], clock: &mut Clock) -> Option<Step> {
    let mut step = None;
    if let Some(Fate { stand_in_ms, eviction }) = fate {
        if stand_in_ms.is_some_and(|at_ms| clock.has_reached(at_ms)) {
            step = Some(Step::MarkLost);
        }
        if eviction.is_ok_and(|deadline| clock.has_reached(deadline.at_ms)) {
            step = Some(Step::Evict);
        }
    }
    for &at_ms in orders_ms {
        if clock.has_reached(at_ms) {
            step = Some(Step::EvictByOrder);
        }
    }
    step
}

/// Returns the eviction that comes first, or why there is none. The arguments are those of [`step`].
pub(crate) fn first_eviction(fate: Option<Fate>, orders_ms: &[i64]) -> Option<Result<Deadline, Stay>> {
    let Some(&at_ms) = orders_ms.iter().min() else { return fate.map(|fate| fate.eviction) };
    match fate.and_then(|fate| fate.eviction.ok()) {
        Some(deadline) if deadline.at_ms < at_ms => Some(Ok(deadline)),
        Some(_) | None => Some(Ok(Deadline { at_ms, rule: Rule::Order })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: Timing = Timing { grace_period: Duration::from_secs(5), timeout: Duration::from_secs(5) };
    /// A machine that lost power, and was released at time 0.
    const DOWN: NodeFacts = NodeFacts {
        since_ms: 0,
        allows_evictions: true,
        verdict: Verdict { health: Health::Down, is_unsteady: false },
        watched_ms: Some(0),
        unreachable_ms: Some(0),
        is_out_of_service: false,
        is_shutting_down: false,
        is_stalled: false,
    };
    const SILENT: NodeFacts =
        NodeFacts { verdict: Verdict { health: Health::Silent, is_unsteady: false }, unreachable_ms: None, ..DOWN };
    const NOT_READY: NodeFacts =
        NodeFacts { verdict: Verdict { health: Health::NotReady, is_unsteady: false }, watched_ms: None, ..SILENT };
    const REPLICA: PodFacts = PodFacts {
        created_ms: -60_000,
        toleration: Toleration::Default,
        mobility: Mobility::Overlapping,
        idle: None,
        has_controller: true,
        needs_stand_in: true,
        accepts_failed_node: false,
    };
    const JOB: PodFacts = PodFacts { mobility: Mobility::Sequential, ..REPLICA };

    fn own(seconds: u64, pod: PodFacts) -> PodFacts {
        PodFacts { toleration: Toleration::Own(Duration::from_secs(seconds)), ..pod }
    }

    fn unsteady(node: NodeFacts) -> NodeFacts {
        NodeFacts { verdict: Verdict { is_unsteady: true, ..node.verdict }, ..node }
    }

    /// Checks the times of the stand-in and of the eviction, in seconds.
    #[track_caller]
    fn check(node: NodeFacts, pod: PodFacts, stand_in: Option<i64>, eviction: Result<(i64, Rule), Stay>) {
        let eviction = eviction.map(|(seconds, rule)| Deadline { at_ms: seconds * 1000, rule });
        let expected = Fate { stand_in_ms: stand_in.map(|seconds| seconds * 1000), eviction };
        assert_eq!(decide(&node, &pod, TIMING), expected);
    }

    #[test]
    fn the_first_row_that_applies_counts() {
        let anchored = PodFacts { mobility: Mobility::Anchored(Anchor::LocalVolume), ..REPLICA };
        let leased = PodFacts { mobility: Mobility::Leased, ..REPLICA };
        let out_of_service = NodeFacts { is_out_of_service: true, ..DOWN };
        let shutting_down = NodeFacts { is_shutting_down: true, ..NOT_READY };

        check(out_of_service, PodFacts { toleration: Toleration::Unlimited, ..leased }, None, Err(Stay::Tolerant));
        check(out_of_service, anchored, None, Err(Stay::Anchored(Anchor::LocalVolume)));
        check(SILENT, leased, None, Ok((5, Rule::Timeout)));
        check(SILENT, own(20, leased), None, Ok((20, Rule::Toleration)));
        check(out_of_service, REPLICA, None, Ok((5, Rule::Timeout)));
        check(DOWN, JOB, None, Ok((345, Rule::Upstream)));
        check(NOT_READY, own(400, JOB), None, Ok((400, Rule::Toleration)));
        check(shutting_down, REPLICA, Some(0), Ok((300, Rule::Toleration)));
        check(unsteady(DOWN), REPLICA, Some(0), Ok((345, Rule::Upstream)));
        check(unsteady(DOWN), own(20, REPLICA), Some(20), Ok((65, Rule::Upstream)));
        check(unsteady(SILENT), REPLICA, Some(300), Ok((345, Rule::Upstream)));
        check(DOWN, REPLICA, Some(5), Ok((345, Rule::Upstream)));
        check(DOWN, own(0, REPLICA), Some(0), Ok((50, Rule::NewLeader)));
    }

    #[test]
    fn a_pod_that_may_serve_is_neither_replaced_nor_evicted_early() {
        let idle = |idle, seconds: i64| own(2, PodFacts { idle: Some((idle, seconds * 1000)), ..JOB });
        let stalled = NodeFacts { is_stalled: true, ..NOT_READY };

        check(SILENT, own(2, REPLICA), Some(300), Ok((300, Rule::MayServe)));
        check(NodeFacts { unreachable_ms: Some(40_000), ..DOWN }, REPLICA, Some(45), Ok((345, Rule::Upstream)));
        check(NodeFacts { unreachable_ms: Some(80_000), ..DOWN }, own(20, JOB), None, Ok((85, Rule::MayServe)));
        check(NOT_READY, idle(Idle::Reported, 10), None, Ok((25, Rule::MayServe)));
        check(NOT_READY, idle(Idle::Reported, -10), None, Ok((15, Rule::MayServe)));
        check(SILENT, idle(Idle::Frozen, 60), None, Ok((62, Rule::MayServe)));
        check(SILENT, idle(Idle::Pending, 60), None, Ok((90, Rule::MayServe)));
        check(stalled, PodFacts { has_controller: false, ..idle(Idle::Reported, 10) }, None, Ok((310, Rule::MayServe)));
        check(stalled, REPLICA, None, Err(Stay::MayServe));
    }

    #[test]
    fn a_silent_node_gets_the_time_that_kubernetes_would_give_it() {
        check(NOT_READY, JOB, None, Ok((300, Rule::Toleration)));
        check(DOWN, own(300, JOB), None, Ok((345, Rule::Upstream)));
        check(DOWN, own(20, JOB), None, Ok((65, Rule::Upstream)));
        check(NodeFacts { watched_ms: Some(900_000), ..DOWN }, JOB, None, Ok((950, Rule::NewLeader)));
    }

    #[test]
    fn a_new_pod_gets_its_whole_toleration() {
        let new = PodFacts { created_ms: 100_000, ..REPLICA };
        check(DOWN, new, Some(105), Ok((400, Rule::Toleration)));
        check(NodeFacts { is_shutting_down: true, ..NOT_READY }, new, Some(100), Ok((400, Rule::Toleration)));
    }

    #[test]
    fn a_stand_in_starts_only_where_it_helps() {
        let accepting = PodFacts { accepts_failed_node: true, ..REPLICA };
        check(DOWN, PodFacts { created_ms: 0, ..accepting }, Some(5), Ok((345, Rule::Upstream)));
        check(DOWN, PodFacts { created_ms: 1_000, ..accepting }, None, Ok((345, Rule::Upstream)));
        check(DOWN, PodFacts { needs_stand_in: false, ..REPLICA }, None, Ok((345, Rule::Upstream)));
        check(NodeFacts { allows_evictions: false, ..DOWN }, REPLICA, Some(5), Err(Stay::Halted));
    }

    #[test]
    fn the_most_final_step_that_is_due_is_taken() {
        let fate = decide(&DOWN, &REPLICA, TIMING);
        for (seconds, orders_ms, expected, wait) in [
            (4, &[][..], None, Some(1)),
            (5, &[], Some(Step::MarkLost), Some(340)),
            (345, &[400_000], Some(Step::Evict), Some(55)),
            (400, &[400_000], Some(Step::EvictByOrder), None),
        ] {
            let mut clock = Clock::at(seconds * 1000);
            assert_eq!(step(Some(fate), orders_ms, &mut clock), expected, "{seconds} s");
            assert_eq!(clock.wait(), wait.map(Duration::from_secs), "{seconds} s");
        }
    }

    #[test]
    fn a_users_taint_is_named_unless_the_failure_evicts_first() {
        let fate = decide(&DOWN, &REPLICA, TIMING);
        let order = |at_ms| Some(Ok(Deadline { at_ms, rule: Rule::Order }));
        assert_eq!(first_eviction(None, &[]), None);
        assert_eq!(first_eviction(Some(fate), &[]), Some(fate.eviction));
        assert_eq!(first_eviction(Some(fate), &[345_001]), Some(fate.eviction));
        assert_eq!(first_eviction(Some(fate), &[400_000, 345_000]), order(345_000));
        assert_eq!(first_eviction(Some(Fate::stay(Stay::Tolerant)), &[400_000]), order(400_000));
    }

    #[test]
    fn reasons_continue_the_sentences_of_an_explanation() {
        assert_eq!(Rule::Upstream.to_string(), "when Kubernetes would evict it");
        assert_eq!(Stay::Anchored(Anchor::LocalVolume).to_string(), "its volume is on that node");
    }
}
