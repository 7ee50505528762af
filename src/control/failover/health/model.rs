//! Turns all observations of the leader into findings about each machine.
//!
//! A check reads only the Nodes that have changed, are late, are accused or have something to remember.
//!
//! **Invariant:** overload postpones the verdict on a silent node by at most [`MAX_GRACE_EXTENSION`], or by
//! [`MAX_RECONNECT_EXTENSION`] while many other nodes are returning. It never counts as a heartbeat, so it does not
//! make an Unknown node Ready.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use objects::typed::text;
use state::resource::NODES;
use state::{Key, Record, Resource, Revision, State, WatchTopic};

use super::doubt::{DOUBT_PERIOD, Loss, doubts_itself, has_remote_master};
use super::evidence::Evidence;
use super::marks::{Degradation, Marks};
use super::memory::{Memory, Now, Symptoms};
use super::paths::{self, PathFault, PathReport};
use super::probation::Probation;
use super::readiness::{MACHINE_STALLS, NodeLivenessObservations, ready_condition};
use super::suspects::{ProbeOrder, ProbeResult, Suspects};
use crate::Settings;
use crate::object::header::{NodeHeader, NodeReadiness};

/// Time without a heartbeat after which a node counts as late. A healthy node's heartbeat is at most 2 s old on the
/// leader: one interval of the kubelet and one of the master that reports it.
pub const LATE_AFTER: Duration = Duration::from_secs(3);
/// The most that overload adds to a node's grace period. With the default settings, the sum is Kubernetes' 50 s.
pub const MAX_GRACE_EXTENSION: Duration = Duration::from_secs(45);
/// Number of nodes that, if they are late at the same time, more likely share a cause than have all failed.
pub const MIN_LATE_NODES: usize = 16;
/// Replaces [`MAX_GRACE_EXTENSION`] while silent nodes keep returning. The thousands of nodes of a failed master can
/// need more than a minute to open new sessions with busy masters.
const MAX_RECONNECT_EXTENSION: Duration = Duration::from_secs(295);
/// Silent nodes count as returning for this long after their number has fallen by [`MIN_LATE_NODES`].
const RECONNECT_PROGRESS_PERIOD: Duration = Duration::from_secs(15);
/// Maximum number of Ready nodes whose pods are pinged at once. Under overload, thousands of nodes can be late.
const MAX_READY_SUSPECTS: usize = 128;
/// Time for which the leader's doubt outlasts its cause. Meanwhile the other nodes return, and the failures that were
/// seen during the doubt expire.
const DOUBT_EXTENSION: Duration = Duration::from_secs(10);
/// The message of the Ready condition during a graceful node shutdown, as in Kubernetes.
const SHUTDOWN_MESSAGE: &str = "node is shutting down";

/// The time for which a node has sent no heartbeat.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeSilence {
    /// The time since the last heartbeat, or since the start of the initial grace period.
    pub age: Duration,
    /// The part of `age` during which a master could not have seen a heartbeat.
    pub stalled: Duration,
    /// Whether no heartbeat has been received yet. If the initial grace period counted as one, a new leader would
    /// consider every dead node alive.
    pub assumed: bool,
    /// Whether the node has sent no heartbeat since all masters started.
    pub unseen: bool,
}

/// What the masters have collected for one check. Maps are by node name.
#[derive(Debug, Default)]
pub struct Observations {
    /// The silence of at least the nodes that exceed [`Model::suspect_after`], and of those in [`Model::watched`].
    pub silences: BTreeMap<String, NodeSilence>,
    /// The current reports that name a fault. A missing report is no evidence.
    pub paths: BTreeMap<String, PathReport>,
    /// The results of [`Model::orders`] since the last check, oldest first.
    pub results: Vec<ProbeResult>,
    /// Whether heartbeats may be waiting in busy masters.
    pub is_overloaded: bool,
}

/// What the change of a Node means for the record of its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeChange {
    /// The Node exists, and may be new.
    Present,
    /// Its kubelet is back. That write can reach the leader before the heartbeat does, and must count as one.
    Returned,
    /// The Node was deleted.
    Removed,
}

/// The model's state after a check, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// The number of silent nodes whose verdict is postponed.
    pub postponed: u32,
    /// The number of unsteady machines.
    pub unsteady: u32,
    /// The number of degraded machines.
    pub degraded: u32,
    /// Whether the leader doubts its own view.
    pub is_in_doubt: bool,
}

/// What a Node says about its machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Trouble {
    is_not_ready: bool,
    is_unknown: bool,
    is_restarting: bool,
    is_shutting_down: bool,
    is_stalled: bool,
    has_slow_disk: bool,
    has_unreachable_pods: bool,
}

impl Trouble {
    fn of(node: &Record) -> Self {
        let header = NodeHeader::new(node);
        let reported = if header.readiness() == NodeReadiness::NotReady { ready_condition(node) } else { None };
        Self {
            is_not_ready: !header.is_ready(),
            is_unknown: header.is_unknown(),
            is_restarting: header.restarting_instance().is_some(),
            is_shutting_down: reported.as_ref().is_some_and(|ready| text(&ready.message) == SHUTDOWN_MESSAGE),
            is_stalled: reported.as_ref().is_some_and(|ready| MACHINE_STALLS.contains(&text(&ready.reason))),
            has_slow_disk: header.has_slow_disk() && !header.is_unknown(),
            has_unreachable_pods: header.pods_unreachable_since_ms().is_some(),
        }
    }
}

#[derive(Debug, Default)]
struct Machine {
    trouble: Trouble,
    memory: Memory,
    probation: Probation,
}

impl Machine {
    fn needs_watching(&self) -> bool {
        self.trouble != Trouble::default() || !self.memory.is_empty() || self.probation.is_running()
    }
}

/// The health model of one leader. Each check calls [`Self::sync`] and then [`Self::check`].
#[derive(Debug, Default)]
pub struct Model {
    /// The revision up to which `nodes` and `machines` reflect the Nodes.
    revision: Option<Revision>,
    nodes: BTreeSet<String>,
    /// The machines that are checked even while their heartbeats arrive.
    machines: BTreeMap<String, Machine>,
    suspects: Suspects,
    doubted_at: Option<Duration>,
    /// Until when faults earn no penalty, because they are shared or may be the observer's own.
    excused_until: Option<Duration>,
    /// The node whose recent loss no second machine can confirm.
    unconfirmed: Option<String>,
    /// The highest number of silent nodes since `nodes_returned_at`.
    most_silent_nodes: usize,
    nodes_returned_at: Option<Duration>,
    summary: Summary,
}

impl Model {
    /// Returns the silence after which the model must be told about a node, given the grace period.
    pub fn suspect_after(grace: Duration) -> Duration {
        LATE_AFTER.min(grace / 2)
    }

    /// Takes note of the Nodes that have changed since the last call, and returns their names.
    pub fn sync(&mut self, state: &State, now: Now) -> Vec<(String, NodeChange)> {
        let topic = WatchTopic::resource(NODES);
        let mut names = BTreeSet::new();
        match self.revision.replace(state.revision()).map(|revision| state.events_on(topic, revision)) {
            Some(Ok(events)) => {
                let events = events.filter(|event| Resource::of(&event.key) == NODES);
                names.extend(events.map(|event| event.key.name.clone()));
            }
            _ => {
                names.extend(state.list(NODES, None).map(|(key, _)| key.name.clone()));
                names.extend(self.nodes.iter().cloned());
            }
        }
        let changes = names.into_iter().map(|name: String| {
            let change = self.sync_node(state, &name, now);
            (name, change)
        });
        changes.collect()
    }

    fn sync_node(&mut self, state: &State, name: &str, now: Now) -> NodeChange {
        let mut machine = self.machines.remove(name).unwrap_or_default();
        let Some(node) = state.get(&Key::node(name)) else {
            self.nodes.remove(name);
            return NodeChange::Removed;
        };
        let trouble = Trouble::of(node);
        let before = std::mem::replace(&mut machine.trouble, trouble);
        machine.memory.load(Marks::of(node), now);
        let is_new = self.nodes.insert(name.to_owned());
        if is_new && (trouble.is_not_ready || machine.memory.stored().degradation.is_some()) {
            machine.memory.inherit_episode(now.monotonic);
        }
        if machine.needs_watching() {
            self.machines.insert(name.to_owned(), machine);
        }

        // Only a live kubelet ends either state.
        let has_returned =
            (before.is_unknown && !trouble.is_unknown) || (before.is_restarting && !trouble.is_restarting);
        if has_returned { NodeChange::Returned } else { NodeChange::Present }
    }

    /// Returns the names of the nodes that are checked even while their heartbeats arrive.
    pub fn watched(&self) -> impl Iterator<Item = &str> {
        self.machines.keys().map(String::as_str)
    }

    /// Returns how many of these nodes are late without a known reason.
    pub fn count_late(&self, silences: &BTreeMap<String, NodeSilence>) -> usize {
        let late = silences.iter().filter(|(_, silence)| silence.age > LATE_AFTER);
        late.map(|(name, _)| self.trouble(name)).filter(|node| !node.is_unknown && !node.is_restarting).count()
    }

    /// Returns what other nodes are to send to each suspect, in the order of the suspects' names.
    pub fn orders(&self) -> impl Iterator<Item = (&str, &ProbeOrder)> {
        self.suspects.orders()
    }

    /// Returns whether a failover may be in progress at the monotonic time `now`.
    pub fn has_recent_suspect(&self, now: Duration) -> bool {
        self.suspects.has_recent(now)
    }

    /// Returns the state after the last check.
    pub fn summary(&self) -> Summary {
        self.summary
    }

    /// Returns the findings, which [`super::sync_nodes`] turns into writes.
    pub fn check(
        &mut self,
        state: &State,
        observed: &Observations,
        settings: &Settings,
        now: Now,
    ) -> NodeLivenessObservations {
        let grace = settings.node_monitor_grace_period;
        let time = now.monotonic;
        let late = observed.silences.iter().filter(|(_, silence)| silence.age > Self::suspect_after(grace));
        let late = BTreeSet::from_iter(late.map(|(name, _)| name.as_str()));
        let accused = if paths::is_shared(&observed.paths, self.nodes.len()) {
            self.excused_until = Some(time + DOUBT_EXTENSION);
            BTreeMap::new()
        } else {
            paths::attribute(&observed.paths, &late, self.nodes.len())
        };
        for name in late.iter().chain(accused.keys()).filter(|name| self.nodes.contains(**name)) {
            self.machines.entry((*name).to_owned()).or_default();
        }

        observed.results.iter().for_each(|result| self.suspects.record(result));
        let suspects = self.select_suspects(&observed.silences, grace);
        self.suspects.select(state, suspects, settings, time);
        let evidence = self.suspects.probe(state, time, grace);

        let is_in_doubt = self.update_doubt(state, &observed.silences, settings, time);
        self.summary = Summary { is_in_doubt, ..Summary::default() };
        let mut findings = NodeLivenessObservations { evidence, ..Default::default() };
        self.remember(observed, &accused, now, grace, &mut findings);
        self.judge_silence(observed, &accused, time, grace, &mut findings);
        self.machines.retain(|_, machine| machine.needs_watching());
        findings
    }

    fn trouble(&self, node: &str) -> Trouble {
        self.machines.get(node).map(|machine| machine.trouble).unwrap_or_default()
    }

    /// Returns the nodes whose pods are pinged, with their silence: all that are not Ready, and of the others those
    /// that have been silent the longest. Pings start after half of the grace period, to have a result when it ends.
    fn select_suspects<'a>(
        &self,
        silences: &'a BTreeMap<String, NodeSilence>,
        grace: Duration,
    ) -> Vec<(&'a str, Duration)> {
        let ages = silences.iter().map(|(name, silence)| (name.as_str(), silence.age));
        let (mut suspects, mut ready): (Vec<_>, Vec<_>) = ages.partition(|(name, _)| self.trouble(name).is_not_ready);
        ready.retain(|(_, age)| *age > grace / 2);
        if ready.len() > MAX_READY_SUSPECTS {
            ready.select_nth_unstable_by_key(MAX_READY_SUSPECTS, |(_, age)| Reverse(*age));
            ready.truncate(MAX_READY_SUSPECTS);
        }
        suspects.extend(ready);
        suspects
    }

    fn measure_loss<'a>(
        &self,
        state: &State,
        silences: &'a BTreeMap<String, NodeSilence>,
        settings: &Settings,
        now: Duration,
    ) -> Loss<'a> {
        let grace = settings.node_monitor_grace_period;
        let mut missing = BTreeSet::<&str>::new();
        let mut lost = BTreeSet::new();
        for (name, silence) in silences.iter().filter(|(_, silence)| silence.age > Self::suspect_after(grace)) {
            let trouble = self.trouble(name);
            let is_explained = trouble.has_unreachable_pods || trouble.is_restarting || silence.unseen;
            if self.suspects.is_reachable(name, now, grace) == Some(true) {
                continue;
            }
            missing.insert(name.as_str());
            if !is_explained && silence.age <= DOUBT_PERIOD {
                lost.insert(name.as_str());
            }
        }

        let witnesses = self.nodes.len().saturating_sub(missing.len());
        let mut remaining = self.nodes.iter().filter(|name| !missing.contains(name.as_str()));
        let is_remote = witnesses == 1
            && !lost.is_empty()
            && remaining.any(|name| has_remote_master(state, name, &settings.masters));
        Loss { lost, witnesses, has_remote_master: is_remote }
    }

    /// Returns whether the leader, with the witnesses that it still hears, may be the one that is cut off.
    fn update_doubt(
        &mut self,
        state: &State,
        silences: &BTreeMap<String, NodeSilence>,
        settings: &Settings,
        now: Duration,
    ) -> bool {
        let grace = settings.node_monitor_grace_period;
        let loss = self.measure_loss(state, silences, settings, now);

        // The mesh can show that a node is down before the pings show whose fault that is.
        let is_recent = |silence: &NodeSilence| silence.age > grace && silence.age <= DOUBT_PERIOD;
        let previous = self.unconfirmed.take().filter(|name| silences.get(name).is_some_and(is_recent));
        self.unconfirmed = loss.unconfirmed().map(str::to_owned).or(previous);
        // No link is between the nodes of a master that listens only on the loopback interface.
        if let Some(name) = &self.unconfirmed
            && settings.masters.iter().any(|master| !master.ip().is_loopback())
        {
            self.suspects.check_gateway(name);
        }

        // Many nodes are late for a moment when their master fails. That delays no verdict afterwards.
        let has_overdue =
            silences.iter().any(|(name, silence)| silence.age > grace && !self.trouble(name).has_unreachable_pods);
        if loss.is_most() {
            let until = if has_overdue { now + DOUBT_EXTENSION } else { now };
            self.excused_until = self.excused_until.max(Some(until));
        }
        let is_in_doubt = loss.is_doubtful(state);
        if is_in_doubt && has_overdue {
            self.doubted_at = Some(now);
        }
        is_in_doubt || self.doubted_at.is_some_and(|at| now <= at + DOUBT_EXTENSION)
    }

    /// Updates the memory of each machine, and adds the marks that change to `findings`.
    fn remember(
        &mut self,
        observed: &Observations,
        accused: &BTreeMap<&str, PathFault>,
        now: Now,
        grace: Duration,
        findings: &mut NodeLivenessObservations,
    ) {
        let time = now.monotonic;
        let new_faults = self.machines.values().filter(|machine| machine.memory.has_new_fault(time)).count();
        let is_shared =
            self.excused_until.is_some_and(|until| time <= until) || doubts_itself(new_faults, self.nodes.len());
        for (name, Machine { trouble, memory, probation }) in &mut self.machines {
            let silence = observed.silences.get(name).copied().unwrap_or_default();
            let is_silent = silence.age > grace;
            let path = accused.get(name.as_str()).copied();
            let evidence = findings.evidence.get(name).copied();
            let have_pings_failed = is_silent && self.suspects.is_reachable(name, time, grace) == Some(false);
            let has_path_fault = path.is_some_and(|fault| fault != PathFault::Frozen);
            let is_unconfirmed = self.unconfirmed.as_ref() == Some(name);
            let symptoms = Symptoms {
                has_trouble: trouble.is_not_ready || trouble.is_restarting || silence.age > Self::suspect_after(grace),
                is_silent,
                has_fault: trouble.is_stalled
                    || has_path_fault
                    || have_pings_failed
                    || evidence == Some(Evidence::Frozen),
                looks_frozen: is_silent && path == Some(PathFault::Frozen),
                is_serving: evidence == Some(Evidence::Serving),
                is_excused: is_shared || trouble.is_restarting || trouble.is_shutting_down || silence.unseen,
                is_witnessed: is_unconfirmed.then(|| self.suspects.is_loss_witnessed(name, time, grace)),
            };
            memory.observe(&symptoms, time);
            if !silence.assumed && (trouble.is_unknown || probation.is_running()) {
                probation.observe(silence.age > Self::suspect_after(grace), time, grace);
            }

            let cause = match path {
                Some(PathFault::LargePackets) => Some(Degradation::LargePackets),
                Some(PathFault::Loss) => Some(Degradation::Loss),
                // A silent machine is down instead, and is not degraded on its return.
                Some(PathFault::Unreachable) if !is_silent && !trouble.is_unknown => Some(Degradation::Unreachable),
                _ => trouble.has_slow_disk.then_some(Degradation::SlowDisk),
            };
            let marks = memory.update_marks(cause, now);
            self.summary.unsteady += u32::from(marks.is_unsteady);
            self.summary.degraded += u32::from(marks.degradation.is_some());
            if marks != *memory.stored() {
                findings.marks.insert(name.clone(), marks);
            }
        }
    }

    /// Adds to `findings` whose pods are reachable, and the silences whose verdict is not postponed.
    fn judge_silence(
        &mut self,
        observed: &Observations,
        accused: &BTreeMap<&str, PathFault>,
        now: Duration,
        grace: Duration,
        findings: &mut NodeLivenessObservations,
    ) {
        let silent_nodes = observed.silences.values().filter(|silence| silence.age > LATE_AFTER).count();
        let max_extension = self.max_extension(silent_nodes, now);
        for (name, silence) in &observed.silences {
            let Some(Machine { trouble, memory, probation }) = self.machines.get(name) else { continue };
            let is_silent = silence.age > grace;
            let drops_large_packets = memory.stored().degradation == Some(Degradation::LargePackets);
            let is_cut_off = is_silent && accused.get(name.as_str()) == Some(&PathFault::Unreachable);
            let witnessed = if drops_large_packets && (trouble.is_unknown || (is_silent && !trouble.is_restarting)) {
                // Pings are small, so their replies prove nothing.
                Some(false)
            } else {
                self.suspects.is_reachable(name, now, grace).or(is_cut_off.then_some(false))
            };
            let reachable = if self.suspects.runs_nothing(name) {
                // Pods that have not started may move, unless the kubelet is about to return.
                (trouble.is_not_ready || !trouble.is_restarting).then_some(false)
            } else {
                witnessed
            };
            let is_trusted = !self.summary.is_in_doubt || silence.age > DOUBT_PERIOD;
            if let Some(reachable) = reachable.filter(|reachable| *reachable || is_trusted) {
                findings.pods_reachable.insert(name.clone(), reachable);
            }

            // What witnesses see does not depend on the masters' load.
            let is_conclusive =
                silence.age > grace + silence.stalled && (!observed.is_overloaded || witnessed == Some(false));
            let is_due = is_conclusive || silence.age > grace + max_extension || trouble.is_unknown;
            let is_unproven =
                trouble.is_unknown && probation.has_relapsed() && witnessed != Some(true) && !observed.is_overloaded;
            if is_silent && !is_due {
                self.summary.postponed += 1;
            } else if !is_silent && is_unproven {
                // The node still counts as silent.
                findings.silence_ms.insert(name.clone(), grace.as_millis() as u64 + 1);
            } else if is_silent || !silence.assumed {
                findings.silence_ms.insert(name.clone(), silence.age.as_millis() as u64);
                findings.unseen.extend(silence.unseen.then(|| name.clone()));
            }
        }
    }

    /// Takes note of the number of silent nodes, and returns the most that overload may now add to a grace period.
    fn max_extension(&mut self, silent_nodes: usize, now: Duration) -> Duration {
        self.most_silent_nodes = self.most_silent_nodes.max(silent_nodes);
        if self.most_silent_nodes - silent_nodes >= MIN_LATE_NODES {
            self.most_silent_nodes = silent_nodes;
            self.nodes_returned_at = Some(now);
        }
        let are_returning = self.nodes_returned_at.is_some_and(|at| now <= at + RECONNECT_PROGRESS_PERIOD);
        if are_returning { MAX_RECONNECT_EXTENSION } else { MAX_GRACE_EXTENSION }
    }
}
