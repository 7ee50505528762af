//! Turns all observations of the leader into findings about each machine. This module weighs what concerns several
//! machines, and `machine` has the rules about one.
//!
//! A check reads only the Nodes that have changed, are late, are accused or have something to remember.
//!
//! **Invariant:** overload postpones the verdict on a silent node by at most [`MAX_GRACE_EXTENSION`], or by
//! [`MAX_RECONNECT_EXTENSION`] while many other nodes are returning. It never counts as a heartbeat, so it does not
//! make an Unknown node Ready.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use state::resource::NODES;
use state::{Key, Resource, Revision, State, WatchTopic};

use super::doubt::{Loss, doubts_itself, has_remote_master};
use super::machine::{Circumstances, Facts, Machine, NodeSilence, Silence, Trouble};
use super::marks::Marks;
use super::memory::Now;
use super::paths::{self, PathFault, PathReport};
use super::readiness::NodeLivenessObservations;
use super::suspects::{ProbeOrder, ProbeResult, Reachability, Suspects};
use super::witnesses::Witnesses;
use crate::Settings;
use crate::failover::timing::{
    DOUBT_EXTENSION, DOUBT_PERIOD, LATE_AFTER, MAX_GRACE_EXTENSION, MAX_RECONNECT_EXTENSION, RECONNECT_PROGRESS_PERIOD,
};

/// Number of nodes that, if they are late at the same time, more likely share a cause than have all failed.
pub const MIN_LATE_NODES: usize = 16;
/// Maximum number of Ready nodes whose pods are pinged at once. Under overload, thousands of nodes can be late.
const MAX_READY_SUSPECTS: usize = 128;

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

/// The health model of one leader. Each check calls [`Self::sync`] and then [`Self::check`].
#[derive(Debug, Default)]
pub struct Model {
    /// The revision up to which `nodes` and `machines` reflect the Nodes.
    revision: Option<Revision>,
    nodes: BTreeSet<String>,
    /// The machines that are checked even while their heartbeats arrive.
    machines: BTreeMap<String, Machine>,
    witnesses: Witnesses,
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
            Some(Err(_)) | None => {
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
        let node = state.get(&Key::node(name)).map(|node| &**node);
        self.witnesses.sync(name, node);
        let Some(node) = node else {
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
            paths::attribute(&observed.paths, &late, self.nodes.len(), &self.witnesses)
        };
        for name in late.iter().chain(accused.keys()).filter(|name| self.nodes.contains(**name)) {
            self.machines.entry((*name).to_owned()).or_default();
        }

        let senior = self.witnesses.senior(&late);
        for result in &observed.results {
            let is_senior = senior.is_none_or(|name| name == result.witness);
            self.suspects.record(result, is_senior || self.witnesses.is_independent(&result.witness));
        }
        let suspects = self.select_suspects(&observed.silences, grace);
        self.suspects.select(state, suspects, senior, settings, time);
        let evidence = self.suspects.probe(state, time, grace);

        let circumstances = self.assess_cluster(state, observed, settings, time);
        let mut findings = NodeLivenessObservations { evidence, ..Default::default() };
        self.judge_machines(observed, &accused, circumstances, now, &mut findings);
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
            if self.suspects.reachability(name, now, grace) == Reachability::Reachable {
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

    /// Returns what holds for all machines in this check.
    fn assess_cluster(
        &mut self,
        state: &State,
        observed: &Observations,
        settings: &Settings,
        now: Duration,
    ) -> Circumstances {
        let is_in_doubt = self.update_doubt(state, &observed.silences, settings, now);
        let is_excused = self.excused_until.is_some_and(|until| now <= until);
        let new_faults = self.machines.values().filter(|machine| machine.memory.has_new_fault(now)).count();
        let silent_nodes = observed.silences.values().filter(|silence| silence.age > LATE_AFTER).count();
        Circumstances {
            grace: settings.node_monitor_grace_period,
            max_extension: self.max_extension(silent_nodes, now),
            is_overloaded: observed.is_overloaded,
            is_in_doubt,
            are_faults_shared: is_excused || doubts_itself(new_faults, self.nodes.len()),
        }
    }

    /// Applies the rules of `machine` to each watched machine, and adds the results to `findings` and the summary.
    fn judge_machines(
        &mut self,
        observed: &Observations,
        accused: &BTreeMap<&str, PathFault>,
        cluster: Circumstances,
        now: Now,
        findings: &mut NodeLivenessObservations,
    ) {
        let grace = cluster.grace;
        let time = now.monotonic;
        self.summary = Summary { is_in_doubt: cluster.is_in_doubt, ..Summary::default() };
        for (name, machine) in &mut self.machines {
            let silence = observed.silences.get(name).copied().unwrap_or_default();
            let is_unconfirmed = self.unconfirmed.as_ref() == Some(name);
            let facts = Facts {
                cluster,
                silence,
                is_late: silence.age > Self::suspect_after(grace),
                path: accused.get(name.as_str()).copied(),
                pings: self.suspects.reachability(name, time, grace),
                evidence: findings.evidence.get(name).copied(),
                runs_nothing: self.suspects.runs_nothing(name),
                is_witnessed: if is_unconfirmed {
                    Some(self.suspects.is_loss_witnessed(name, time, grace))
                } else {
                    None
                },
            };

            let marks = machine.remember(&facts, now);
            self.summary.unsteady += u32::from(marks.is_unsteady);
            self.summary.degraded += u32::from(marks.degradation.is_some());
            if marks != *machine.memory.stored() {
                findings.marks.insert(name.clone(), marks);
            }

            if !observed.silences.contains_key(name) {
                continue;
            }
            let pods = machine.judge_pods(&facts);
            if pods != Reachability::Inconclusive {
                findings.pods_reachable.insert(name.clone(), pods == Reachability::Reachable);
            }
            match machine.judge_silence(&facts) {
                Silence::Unobserved => {}
                Silence::Postponed => self.summary.postponed += 1,
                Silence::Continues => {
                    findings.silence_ms.insert(name.clone(), grace.as_millis() as u64 + 1);
                }
                Silence::Measured => {
                    findings.silence_ms.insert(name.clone(), silence.age.as_millis() as u64);
                    if silence.unseen {
                        findings.unseen.insert(name.clone());
                    }
                }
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
