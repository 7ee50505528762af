//! Every delay of the failover, its reason, and the order that must hold between them.
//!
//! With the default settings, a machine that loses power at time 0 goes through these steps:
//!
//! | Time | Step | Delay |
//! |---|---|---|
//! | 2.5 s | other nodes start to ping its pods | half of [`Timing::grace_period`] |
//! | 5 s | it is Down and is released; its pods lose their endpoints and leases | [`Timing::grace_period`] |
//! | 10 s | pods that may overlap get stand-ins, and pods with a fencing lease are evicted | + [`Timing::timeout`] |
//! | 12 s | a pod with the default lease of 5 s is known to have stopped | 5 s + [`lease_expiry`] |
//! | 350 s | the other pods are evicted | [`UPSTREAM_GRACE_PERIOD`] + [`UPSTREAM_TOLERATION`] |
//!
//! Three delays belong to other processes. A kubelet sends a heartbeat every second. Its guard checks fencing leases
//! every 100 ms. A machine's penalty decays by `problem::damping`, which the proxy also uses.

use std::time::Duration;

use crate::Settings;

// Kubernetes' defaults, which the steps that cannot be undone follow.

/// How long Kubernetes waits for a heartbeat before it taints a node: its `--node-monitor-grace-period`.
pub const UPSTREAM_GRACE_PERIOD: Duration = Duration::from_secs(50);
/// Kubernetes' default toleration of a failed node. A pod that may still serve also stays this long.
pub const UPSTREAM_TOLERATION: Duration = Duration::from_secs(300);
/// How long a new pod waits for the node that it names to join. Upstream: `quarantineTime`.
pub const NODE_JOIN_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a node that is not Ready has to unmount a volume whose last pod there has finished or was removed. It is
/// then detached regardless. Upstream: `ReconcilerMaxWaitForUnmountDuration`.
pub const MAX_UNMOUNT_WAIT: Duration = Duration::from_secs(360);

// Heartbeats: when silence counts.

/// Time without a heartbeat after which a node is late. A healthy node's heartbeat is at most 2 s old on the leader:
/// one interval of the kubelet and one of the master that relays it.
pub const LATE_AFTER: Duration = Duration::from_secs(3);
/// The most that overloaded masters add to the grace period. With the default, the sum is Kubernetes' 50 s.
pub const MAX_GRACE_EXTENSION: Duration = Duration::from_secs(45);
/// Replaces [`MAX_GRACE_EXTENSION`] while silent nodes keep returning. The thousands of nodes of a failed master can
/// need more than a minute to open new sessions with busy masters.
pub const MAX_RECONNECT_EXTENSION: Duration = Duration::from_secs(295);
/// How long silent nodes count as returning after many have, so that a pause between two groups does not end that.
pub const RECONNECT_PROGRESS_PERIOD: Duration = Duration::from_secs(15);
/// How long a node stays Ready after its kubelet has announced a restart, so that an upgrade moves no pod. It ends
/// early if the pods stop responding. The node's fencing leases last this much longer too.
pub const RESTART_GRACE: Duration = Duration::from_secs(120);
/// How long a machine has to boot after a start of all masters, which suggests a power cut of the whole site.
pub const BOOT_GRACE: Duration = UPSTREAM_TOLERATION;
/// How long a silent machine does not count as Down while the leader may be the one that is cut off. Meanwhile its pods
/// keep their endpoints and get no stand-ins.
pub const DOUBT_PERIOD: Duration = UPSTREAM_GRACE_PERIOD;
/// How long that doubt outlasts its cause. Meanwhile the other nodes return, and the failures seen during it expire.
pub const DOUBT_EXTENSION: Duration = Duration::from_secs(10);

// Pings and probes: whether the pods of a silent node still serve.

/// Time that other nodes have to report a reply after the first failed ping, whose sender may be at fault.
pub const PING_CONFIRMATION: Duration = Duration::from_secs(1);
/// Minimum time between the first and the latest failed ping, so that they come from at least two rounds.
pub const MIN_PING_SPAN: Duration = Duration::from_millis(500);
/// Minimum time between the first and the latest timeout of a frozen node's probes, for the same reason.
pub const MIN_TIMEOUT_SPAN: Duration = Duration::from_secs(5);
/// How long the result of a probe is current. It is longer than the slowest round of probes.
pub const RESULT_LIFETIME: Duration = Duration::from_secs(15);
/// Time without a result from the senior witness after which the failures of any node count. The witness may be too
/// busy, or lack a route.
pub const WITNESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without a heartbeat or a response after which evidence is missing. Kubernetes would remove the endpoints then.
pub const MISSING_AFTER: Duration = UPSTREAM_GRACE_PERIOD;
/// Time after which the pods to probe are selected again. A selection decodes pods, so it is not made at every check.
pub const SELECTION_LIFETIME: Duration = Duration::from_secs(30);
/// Expected time from suspecting a node, or its first failed ping, to the end of its failover. The leader checks more
/// often meanwhile.
pub const FAILOVER_PERIOD: Duration = Duration::from_secs(20);

// Memory: when a machine is unsteady or degraded.

/// Time without trouble that ends an episode. An episode earns at most one penalty. After the same time,
/// the pods of an isolated machine count as reachable again.
pub const EPISODE_GAP: Duration = Duration::from_secs(3);
/// Time after which a fault counts. By then it is known whether it was announced, or most machines share it.
pub const COUNT_AFTER: Duration = Duration::from_secs(5);
/// Faults of several machines that begin within this time may have one cause.
pub const SHARED_WITHIN: Duration = Duration::from_secs(10);
/// How long a machine must work badly to be degraded, so that a burst of load does not count.
pub const DEGRADED_AFTER: Duration = Duration::from_secs(10);
/// How long it must then work well.
pub const RECOVERED_AFTER: Duration = Duration::from_secs(30);

// The pods of a failed node.

/// How long a pod may be not ready on a node that reports itself not Ready. When all nodes are slow, the others report
/// that meanwhile, which halts evictions.
pub const NOT_READY_TOLERATION: Duration = Duration::from_secs(15);
/// How long a ReplicaSet's pod may be Pending on a silent node. It gets no traffic until the node reports again.
pub const PENDING_TOLERATION: Duration = Duration::from_secs(30);
/// How much sooner stand-ins start on an unsteady machine. Its pods would otherwise never leave it if each absence ends
/// within the default [`Timing::timeout`].
pub const UNSTEADY_ADVANCE: Duration = Duration::from_secs(5);
/// How long after its grace period a pod that hactl has evicted holds up its replacement if its node has failed. The
/// failure alone would have led to a replacement by then.
pub const MAX_STOP_WAIT: Duration = UPSTREAM_GRACE_PERIOD.saturating_add(UPSTREAM_TOLERATION);
/// Time that a running kubelet gets, beyond a pod's grace period, to learn that its Node was deleted and kill the pod.
pub const REMOVAL_NOTICE: Duration = Duration::from_secs(5);
/// Time without a heartbeat after which a cloud machine that holds no data is replaced, although it runs.
pub const MACHINE_TIMEOUT: Duration = UPSTREAM_TOLERATION;

// The return of a machine.

/// How long a pod must be Ready after its node's return. At first, its status may date from before a reboot.
pub const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Time after which a container without a readiness or startup probe is taken to serve. It is Ready at once.
pub const WARM_UP_TIME: Duration = Duration::from_secs(60);
/// Time after a machine's return at which only one of a pod and its stand-in is kept, whatever their state.
pub const MAX_OVERLAP: Duration = Duration::from_secs(300);
/// Maximum age of a heartbeat that proves a machine alive. One that another master relays is up to 1 s old on arrival.
pub const MAX_PROOF_AGE: Duration = Duration::from_millis(1250);

// The gate.

/// The period in which at most `node-eviction-limit` nodes that are Down are released, and as many others.
pub const RELEASE_WINDOW: Duration = Duration::from_secs(10);
/// How long a node counts as a failure after its release. Machines that are gone for good must not halt all evictions.
pub const FAILURE_RETENTION: Duration = Duration::from_secs(300);
/// How long an evicted pod reserves capacity, because its replacement may have no node yet.
pub const RESERVATION: Duration = Duration::from_secs(10);
/// How long the replacement of a pod waits after it has exhausted its first, second and further nodes. From the second
/// on, they outlast a node's pressure condition, so that one node has recovered before the next is at risk.
pub const PRESSURE_DELAYS: [Duration; 4] =
    [Duration::from_secs(30), Duration::from_secs(360), Duration::from_secs(720), Duration::from_secs(1440)];
/// How long such an eviction counts towards the next delay.
pub const PRESSURE_WINDOW: Duration = Duration::from_secs(3600);

// Fences.

/// Extra wait after a fencing lease has expired, so that the node's guard can notice that and kill the pod.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
/// A node's clock may be slower than the leader's by one part in this number.
const CLOCK_DRIFT_DIVISOR: u32 = 100;

/// Returns how long the leader must have withheld a fencing lease of this duration to know that its pod has stopped.
pub fn lease_expiry(lease: Duration) -> Duration {
    lease + lease / CLOCK_DRIFT_DIVISOR + LEASE_MARGIN
}

// Intervals for deciding again about changes that no watch reports. They delay a step, and never cause one.

/// For the endpoints of other nodes, while an endpoint without evidence may be the last of its Service.
pub const LAST_ENDPOINT_POLL: Duration = Duration::from_secs(2);
/// For Nodes and PodDisruptionBudgets, while a returned pod has a stand-in.
pub const OVERLAP_POLL: Duration = Duration::from_secs(2);
/// For the next heartbeat, while a step waits for proof that a machine is alive.
pub const PROOF_POLL: Duration = Duration::from_millis(200);
/// For capacity, while the gate keeps a pod that still serves.
pub const CAPACITY_POLL: Duration = Duration::from_secs(30);
/// For other pods and cloud disks, while a fenced pod waits for its volumes to be detached.
pub const DETACH_POLL: Duration = Duration::from_secs(5);

// The order that must hold. A change that breaks it does not compile.
const _: () = {
    const fn is_shorter(first: Duration, second: Duration) -> bool {
        first.as_millis() < second.as_millis()
    }
    const RELAY_DELAY: Duration = Duration::from_secs(1);

    assert!(is_shorter(PROOF_POLL.saturating_add(RELAY_DELAY), MAX_PROOF_AGE), "a poll must see a relayed heartbeat");
    assert!(is_shorter(MAX_PROOF_AGE, LATE_AFTER), "a late node must not count as proven alive");
    assert!(is_shorter(MAX_GRACE_EXTENSION, UPSTREAM_GRACE_PERIOD), "overload must not be slower than Kubernetes");
    assert!(is_shorter(MAX_GRACE_EXTENSION, MAX_RECONNECT_EXTENSION), "returning nodes must get more time, not less");
    assert!(is_shorter(MIN_TIMEOUT_SPAN, MISSING_AFTER), "a freeze must be recognized before evidence is missing");
    assert!(is_shorter(RESULT_LIFETIME, MISSING_AFTER), "evidence must not be missing while a response counts");
    assert!(is_shorter(RESULT_LIFETIME, WITNESS_TIMEOUT), "nodes that delay a round must not outlast the witness");
    assert!(is_shorter(WITNESS_TIMEOUT, UPSTREAM_GRACE_PERIOD), "a mute witness must not be slower than Kubernetes");
    assert!(is_shorter(EPISODE_GAP, DEGRADED_AFTER), "one short fault must not degrade a machine");
    assert!(is_shorter(DEGRADED_AFTER, RECOVERED_AFTER), "recovery must be the slower step, or the taint flaps");
    assert!(is_shorter(NOT_READY_TOLERATION, UPSTREAM_TOLERATION), "a pod that is down leaves before one that serves");
    assert!(is_shorter(PENDING_TOLERATION, UPSTREAM_TOLERATION), "a pod that is down leaves before one that serves");
    assert!(is_shorter(SETTLE_TIME, MAX_OVERLAP), "a returned pod must be able to settle before the overlap ends");
    assert!(is_shorter(WARM_UP_TIME, MAX_OVERLAP), "a returned pod must be able to warm up before the overlap ends");
    assert!(is_shorter(RELEASE_WINDOW, FAILURE_RETENTION), "a release counts against the rate only while retained");
    assert!(is_shorter(PRESSURE_DELAYS[3], PRESSURE_WINDOW), "an eviction must still count when its delay ends");
};

/// The delays that the cluster's settings choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// `node-monitor-grace-period`, by default 5 s: the silence after which a node is not Ready.
    pub grace_period: Duration,
    /// `pod-eviction-timeout`, by default 5 s: how long a pod is down before its stand-in starts. Despite its name,
    /// it times an eviction only with a fencing lease or on a node that is out of service.
    pub timeout: Duration,
}

impl Timing {
    /// Returns the delays of these settings.
    pub fn of(settings: &Settings) -> Self {
        let timeout = Duration::from_secs(settings.default_toleration_seconds.max(0).unsigned_abs());
        Self { grace_period: settings.node_monitor_grace_period, timeout }
    }

    /// Returns the toleration of a failed node that admission adds to pods. It is never shorter than the timeout, so a
    /// stand-in never comes later than the eviction.
    pub fn default_toleration(self) -> Duration {
        self.timeout.max(UPSTREAM_TOLERATION)
    }

    /// Returns how much later Kubernetes would taint a silent node.
    pub fn upstream_delay(self) -> Duration {
        UPSTREAM_GRACE_PERIOD.saturating_sub(self.grace_period)
    }
}

/// Returns a duration in milliseconds, or `i64::MAX` if it is longer.
pub fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the time at which a delay ends that begins at `since_ms`. Both times are in Unix milliseconds.
pub fn after(since_ms: i64, delay: Duration) -> i64 {
    since_ms.saturating_add(millis(delay))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_delays_add_up_to_those_of_kubernetes() {
        let timing = Timing::of(&Settings::default());
        assert_eq!(timing.grace_period + timing.upstream_delay(), UPSTREAM_GRACE_PERIOD);
        assert_eq!(timing.grace_period + MAX_GRACE_EXTENSION, UPSTREAM_GRACE_PERIOD);
        assert_eq!(timing.default_toleration(), UPSTREAM_TOLERATION);
    }

    #[test]
    fn a_lease_is_awaited_for_its_duration_the_drift_of_clocks_and_the_guard() {
        assert_eq!(lease_expiry(Duration::from_secs(5)), Duration::from_millis(7_050));
        assert_eq!(lease_expiry(Duration::from_secs(1000)), Duration::from_secs(1012));
    }
}
