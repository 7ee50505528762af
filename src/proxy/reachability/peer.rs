//! Judges one other node by its responses to probes. Pure.
//!
//! A check is a series of probes that ends with the first sign of health, or with a verdict.

use std::time::{Duration, Instant};

use edge::last_choices::Rank;
use ipnet::IpNet;
use problem::damping::Penalty;
use rpc::pb::path_fault::{Direction, Kind};

/// The time between two checks of a neighbour, and between two probes of a suspect.
pub const INTERVAL: Duration = Duration::from_millis(200);
/// A response that takes longer counts as lost.
pub const MAX_RTT: Duration = Duration::from_secs(1);
/// A node that has never responded gets this time, in which both sides set up their routes.
pub const STARTUP_GRACE: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(40);
const PROBES_IF_SILENT: u32 = 6;
/// A busy machine delays its processes more than its kernel, so they get more time.
const PROBES_IF_KERNEL_RESPONDS: u32 = 12;
const INITIAL_RTT_ALLOWANCE: Duration = Duration::from_millis(300);
/// A timer that fires later than this shows that this node was stalled itself.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(50);
/// A suspect must respond for this time. After repeated faults, a longer probation as a last choice follows.
const HOLD_DOWN: Duration = Duration::from_secs(1);
/// Failures within this time probably have one cause, and a request shows for as long that the way here works.
const RECENT: Duration = Duration::from_secs(3);

/// The hash of a node's name. It is the node's position on the ring, and identifies it in messages.
pub type NodeId = u64;

/// A node on another machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Name of the Node object.
    pub name: String,
    /// The machine's addresses and the node's pod CIDRs in all families, which hints may name.
    pub ranges: Vec<IpNet>,
    /// The node's IPv4 pod CIDR, whose gateway is probed.
    pub subnet: IpNet,
    /// The node's IPv6 pod CIDR, whose gateway is sampled too.
    pub secondary_subnet: Option<IpNet>,
}

/// The packets of one probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// A UDP request to the dataplane.
    Echo,
    /// Also a ping and a TCP connection, to which the kernel responds by itself.
    Full,
}

/// A response to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The dataplane runs.
    Echo,
    /// The dataplane runs, but the pods are still starting after a reboot.
    Starting,
    /// The kernel responded to the ping.
    Ping,
    /// The kernel accepted the connection, so a dataplane exists.
    Accepted,
    /// The kernel refused the connection, so the dataplane is absent.
    Refused,
}

/// The reason why a node is suspected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing responds.
    Unreachable,
    /// The kernel responds and a dataplane exists, but it does not respond.
    Frozen,
    /// The node says that its pods are still starting.
    Starting,
}

/// The round-trip time estimate of RFC 6298.
#[derive(Clone, Copy)]
struct Rtt {
    smoothed: Duration,
    variation: Duration,
}

struct Check {
    due: Instant,
    probes: u32,
    kernel_responds: bool,
    has_listener: bool,
}

/// What this node knows about another.
pub struct Peer {
    /// The node's name and addresses.
    pub node: Node,
    verdict: Option<Verdict>,
    check: Option<Check>,
    rtt: Option<Rtt>,
    /// Whether the node is believed to run a detector. If not, any response of its kernel is a sign of health.
    expects_echo: bool,
    /// Whether the dataplane responded when the node was last healthy.
    had_dataplane: bool,
    added_at: Instant,
    passed_at: Option<Instant>,
    recovering_since: Option<Instant>,
    failed_at: Option<Instant>,
    /// When the node's last request arrived.
    heard_at: Option<Instant>,
    /// Whether this node has taken the blame for the current fault.
    is_excused: bool,
    /// Its times count from `added_at`.
    penalty: Penalty,
    probation_until: Instant,
}

impl Peer {
    /// Creates a peer. `is_suspect` continues the verdict of a previous dataplane.
    pub fn new(node: Node, is_suspect: bool, now: Instant) -> Self {
        Self {
            node,
            verdict: is_suspect.then_some(Verdict::Unreachable),
            check: None,
            rtt: None,
            expects_echo: is_suspect,
            had_dataplane: false,
            added_at: now,
            passed_at: None,
            recovering_since: None,
            failed_at: None,
            heard_at: None,
            is_excused: false,
            penalty: Penalty::default(),
            probation_until: now,
        }
    }

    /// Returns why the node is suspected, if it is.
    pub fn verdict(&self) -> Option<Verdict> {
        self.verdict
    }

    /// Returns whether the node is suspected and has not begun to recover.
    pub fn is_down(&self) -> bool {
        self.verdict.is_some() && self.recovering_since.is_none()
    }

    /// Returns the fault of a node that does not respond. If its own requests still arrive, only the way there fails.
    pub fn fault(&self, now: Instant) -> Option<(Kind, Direction)> {
        if !self.is_down() {
            return None;
        }
        let is_heard = self.heard_at.is_some_and(|at| now < at + RECENT);
        match self.verdict? {
            Verdict::Unreachable if is_heard => Some((Kind::Unreachable, Direction::Outbound)),
            Verdict::Unreachable => Some((Kind::Unreachable, Direction::Both)),
            Verdict::Frozen => Some((Kind::Frozen, Direction::Both)),
            Verdict::Starting => None,
        }
    }

    /// Returns whether the node was added after `time`, and has never responded.
    pub fn is_unproven(&self, time: Instant) -> bool {
        self.rtt.is_none() && self.added_at > time
    }

    /// Returns whether the node has become a suspect in the last few seconds.
    pub fn has_just_failed(&self, now: Instant) -> bool {
        self.failed_at.is_some_and(|at| now < at + RECENT)
    }

    /// Returns the rank that the node's past faults give it.
    pub fn rank(&self, now: Instant) -> Rank {
        if now < self.probation_until {
            Rank::Probation
        } else if self.penalty.is_unsteady(now - self.added_at) {
            Rank::Unsteady
        } else {
            Rank::Healthy
        }
    }

    /// Records that a request of the node has arrived.
    pub fn record_request(&mut self, now: Instant) {
        self.heard_at = Some(now);
    }

    /// Waives the penalty and most of the hold-down for the current fault.
    pub fn excuse(&mut self) {
        self.is_excused = true;
    }

    /// Penalizes a fault that ended at `ended`, unless it was excused. Only then is it known who was to blame.
    pub fn end_fault(&mut self, ended: Instant) {
        if !std::mem::take(&mut self.is_excused) {
            let age = ended - self.added_at;
            self.penalty.record_fault(age);
            self.probation_until = ended + self.penalty.probation(HOLD_DOWN, age);
        }
    }

    /// Returns whether the node passed a check so recently that another would add nothing.
    pub fn has_just_passed(&self, now: Instant) -> bool {
        self.passed_at.is_some_and(|at| now < at + INTERVAL)
    }

    /// Returns when [`Self::poll`] must be called, or `None` if no check is running.
    pub fn due(&self) -> Option<Instant> {
        self.check.as_ref().map(|check| check.due)
    }

    /// Records that another node misses this one's responses, so that it can be found frozen at the first contact.
    pub fn expect_echo(&mut self) {
        self.expects_echo = true;
    }

    /// Starts a check, unless one is running.
    pub fn start_check(&mut self, now: Instant) {
        self.check.get_or_insert(Check { due: now, probes: 0, kernel_responds: false, has_listener: false });
    }

    /// Advances the running check, and returns the probe to send.
    pub fn poll(&mut self, now: Instant) -> Option<Probe> {
        let mut check = self.check.take_if(|check| check.due <= now)?;
        let limit = if check.kernel_responds {
            PROBES_IF_KERNEL_RESPONDS
        } else if self.is_down() && self.verdict == Some(Verdict::Unreachable) {
            1
        } else {
            PROBES_IF_SILENT
        };

        // As in Lifeguard: the responses may be waiting in this node's own socket.
        if now > check.due + MAX_TIMER_DELAY {
            check.probes = check.probes.min(limit / 2);
        }
        if check.probes >= limit {
            self.conclude(&check, now);
            return None;
        }

        check.probes += 1;
        let is_first = check.probes == 1 && !self.is_down();
        let interval = if self.is_down() { INTERVAL } else { RETRY_INTERVAL };
        let allowance = match self.rtt {
            Some(rtt) if check.probes == limit => MAX_RTT.min(rtt.smoothed + 4 * rtt.variation),
            None if check.probes == limit => INITIAL_RTT_ALLOWANCE,
            Some(rtt) if is_first => rtt.smoothed,
            _ => Duration::ZERO,
        };
        check.due = now + interval + allowance;
        self.check = Some(check);
        Some(if is_first { Probe::Echo } else { Probe::Full })
    }

    /// Records the response to a probe that was sent `rtt` ago.
    pub fn record(&mut self, response: Response, rtt: Duration, now: Instant) {
        if rtt > MAX_RTT {
            return;
        }

        // A returning node responds to queued probes first. Their delay must not stay in the estimate.
        self.rtt = Some(match self.rtt {
            Some(old) if self.verdict.is_none() => Rtt {
                smoothed: (7 * old.smoothed + rtt) / 8,
                variation: (3 * old.variation + old.smoothed.abs_diff(rtt)) / 4,
            },
            _ => Rtt { smoothed: rtt, variation: rtt / 2 },
        });

        if response == Response::Starting {
            self.expects_echo = true;
            self.check = None;
            self.fail(Verdict::Starting, now);
        } else if matches!(response, Response::Echo | Response::Refused) || !self.expects_echo {
            // A dataplane that has just started may not know yet that its pods are starting.
            if response == Response::Echo && self.is_booting() {
                self.recovering_since = None;
            }
            self.expects_echo = response == Response::Echo;
            self.pass(now);
        } else if let Some(check) = &mut self.check {
            check.kernel_responds = true;
            check.has_listener |= response == Response::Accepted;
        }
    }

    /// Returns whether the node is back without its dataplane. Docker restores the pod bridge before hactl starts.
    fn is_booting(&self) -> bool {
        self.verdict == Some(Verdict::Unreachable) && self.had_dataplane && !self.expects_echo
    }

    fn conclude(&mut self, check: &Check, now: Instant) {
        // The listen queue of a frozen node fills up, and it then responds only to pings.
        if check.has_listener || (check.kernel_responds && self.verdict == Some(Verdict::Frozen)) {
            self.fail(Verdict::Frozen, now);
        } else if check.kernel_responds {
            // A firewall drops the port, because the node's version does not admit it.
            self.expects_echo = false;
            self.pass(now);
        } else if self.rtt.is_some() || self.expects_echo || now >= self.added_at + STARTUP_GRACE {
            self.fail(Verdict::Unreachable, now);
        }
    }

    fn fail(&mut self, verdict: Verdict, now: Instant) {
        if self.verdict.is_none() {
            self.failed_at = Some(now);
            self.heard_at = None;
        }
        self.verdict = Some(verdict);
        self.recovering_since = None;
    }

    fn pass(&mut self, now: Instant) {
        self.check = None;
        self.passed_at = Some(now);
        if self.verdict.is_none() {
            self.had_dataplane = self.expects_echo;
            return;
        }

        let since = *self.recovering_since.get_or_insert(now);
        // A node that has rebooted was really down.
        if self.is_booting() || self.verdict == Some(Verdict::Starting) {
            self.is_excused = false;
        }
        let hold_down = if self.is_booting() {
            STARTUP_GRACE
        } else if self.is_excused {
            RETRY_INTERVAL
        } else {
            HOLD_DOWN
        };
        if now >= since + hold_down {
            self.verdict = None;
            self.recovering_since = None;
            self.end_fault(since);
        }
    }
}
