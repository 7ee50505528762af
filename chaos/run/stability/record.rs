//! The observations of a stability run. The invariants in `laws/undisturbed.rs` and `laws/failover.rs` see nothing else.
//!
//! Times are microseconds since the Unix epoch: pods, Docker engines and this process share the host's clock.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::run::history::Micros;
use crate::run::report::time;

/// The current time, in microseconds since the Unix epoch.
pub fn now() -> Micros {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, micros)
}

/// A duration in microseconds.
pub fn micros(duration: Duration) -> Micros {
    Micros::try_from(duration.as_micros()).unwrap_or(Micros::MAX)
}

/// An operation that a client repeats, on or through every machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ProbeKind {
    /// A query in the one PostgreSQL session that a pod keeps open.
    Session,
    /// A lookup of PostgreSQL's Service, a new connection and a query, from a pod.
    Database,
    /// A lookup of `kubernetes.default`, a new TLS connection and a request, from a pod.
    Api,
    /// A new connection and a request to the machine's Ingress, from outside.
    Ingress,
}

impl ProbeKind {
    /// Every kind.
    pub const ALL: [Self; 4] = [Self::Session, Self::Database, Self::Api, Self::Ingress];

    /// The time from the start of one attempt to the start of the next.
    pub fn period(self) -> Duration {
        Duration::from_millis(if self == Self::Api { 200 } else { 100 })
    }

    /// The name of its attempts in reports.
    pub fn description(self) -> &'static str {
        match self {
            Self::Session => "queries in the open session",
            Self::Database => "connections to the database",
            Self::Api => "connections to kubernetes.default",
            Self::Ingress => "requests to the Ingress",
        }
    }
}

/// Why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeFailure {
    /// The name did not resolve.
    Lookup(String),
    /// The connection was refused, the time limit passed, or the response was an error.
    Unavailable(String),
    /// The connection was established, then closed or reset before the response.
    Interrupted(String),
}

/// One attempt of a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    pub machine: String,
    pub kind: ProbeKind,
    pub begun: Micros,
    pub ended: Micros,
    pub failure: Option<ProbeFailure>,
}

/// The failures that a fault makes unavoidable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum ExemptionKind {
    /// hactl is stopped on this machine, so its Ingress may fail.
    Stopped(String),
    /// hactl is killed on this machine, so the Ingress requests that it has accepted may be interrupted.
    Killed(String),
    /// A process that serves the API ends, so established connections to the API may be interrupted.
    ApiServerEnds,
    /// No master runs, so connections to the API may fail. Its name must still resolve.
    NoMaster,
}

/// A period in which certain failures do not count.
#[derive(Clone, Debug, Serialize)]
pub struct Exemption {
    pub kind: ExemptionKind,
    pub from: Micros,
    pub to: Micros,
}

impl Exemption {
    /// Whether the attempt overlaps the period and failed in a way that is allowed in it.
    pub fn covers(&self, attempt: &Attempt) -> bool {
        use ExemptionKind::{ApiServerEnds, Killed, NoMaster, Stopped};
        use ProbeFailure::{Interrupted, Unavailable};
        let Some(failure) = &attempt.failure else { return false };
        let is_allowed = match (&self.kind, attempt.kind, failure) {
            (Stopped(machine), ProbeKind::Ingress, _) | (Killed(machine), ProbeKind::Ingress, Interrupted(_)) => {
                *machine == attempt.machine
            }
            (ApiServerEnds | NoMaster, ProbeKind::Api, Interrupted(_)) | (NoMaster, ProbeKind::Api, Unavailable(_)) => {
                true
            }
            _ => false,
        };
        is_allowed && attempt.begun <= self.to && self.from <= attempt.ended
    }
}

/// The workload's pods and containers at one moment. A restart or a replacement changes an entry.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Inventory {
    pub at: Micros,
    /// From the API, by name: uid, node, restart counts, and whether it is being deleted.
    pub pods: BTreeMap<String, String>,
    /// From Docker, by machine and name: id, state and start time.
    pub containers: BTreeMap<String, String>,
}

/// The workload's results while hactl was restarted, killed, stopped and restored.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ApplicationRecord {
    pub machines: Vec<String>,
    /// The period that is judged.
    pub from: Micros,
    pub to: Micros,
    /// When each fault began, and its description, in order.
    pub faults: Vec<(Micros, String)>,
    pub exemptions: Vec<Exemption>,
    /// The attempts that began in the period; those of one client are in order.
    pub attempts: Vec<Attempt>,
    /// One from before the first fault and one from after each.
    pub inventories: Vec<Inventory>,
}

impl ApplicationRecord {
    /// Whether a failed attempt is covered by an exemption.
    pub fn is_exempt(&self, attempt: &Attempt) -> bool {
        self.exemptions.iter().any(|exemption| exemption.covers(attempt))
    }

    /// One line of counts for each kind of client.
    pub fn summary(&self) -> Vec<String> {
        let line = |kind: ProbeKind| {
            let (good, bad): (Vec<&Attempt>, Vec<&Attempt>) =
                self.attempts.iter().filter(|one| one.kind == kind).partition(|one| one.failure.is_none());
            let exempt = bad.iter().filter(|one| self.is_exempt(one)).count();
            let slowest = good.iter().map(|one| one.ended.saturating_sub(one.begun)).max().unwrap_or_default();
            let (what, failed) = (kind.description(), bad.len() - exempt);
            format!("{what}: {} succeeded (slowest {}), {failed} failed, {exempt} exempt", good.len(), time(slowest))
        };
        ProbeKind::ALL.map(line).to_vec()
    }
}

/// The three kinds of pod on the machine that is powered off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum PodRole {
    /// A Deployment's pod.
    Stateless,
    /// A StatefulSet's pod with `hactl.io/at-most-once: "true"`.
    AtMostOnce,
    /// A StatefulSet's pod without it.
    DefaultStateful,
}

impl PodRole {
    /// Every role.
    pub const ALL: [Self; 3] = [Self::Stateless, Self::AtMostOnce, Self::DefaultStateful];

    /// Its name in reports.
    pub fn description(self) -> &'static str {
        match self {
            Self::Stateless => "the stateless pod",
            Self::AtMostOnce => "the at-most-once pod",
            Self::DefaultStateful => "the default StatefulSet pod",
        }
    }
}

/// The start of an application container, as its Docker engine reported it.
#[derive(Clone, Debug, Serialize)]
pub struct ContainerStart {
    pub at: Micros,
    pub machine: String,
    pub role: PodRole,
}

/// The observations after a machine with one pod of each role was powered off.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FailoverRecord {
    pub machine: String,
    pub powered_off: Micros,
    /// How long a pod may take to run elsewhere.
    pub limit: Micros,
    /// When the command that hactl printed was run; none if it printed none.
    pub released: Option<Micros>,
    /// Every start since all three pods ran on the machine, including those after it was powered on again.
    pub starts: Vec<ContainerStart>,
}

impl FailoverRecord {
    /// The moment from which the pod may run elsewhere.
    pub fn free_to_move(&self, role: PodRole) -> Option<Micros> {
        if role == PodRole::DefaultStateful { self.released } else { Some(self.powered_off) }
    }

    /// When the pod first started on another machine.
    pub fn moved(&self, role: PodRole) -> Option<Micros> {
        self.starts
            .iter()
            .filter(|start| start.role == role && start.machine != self.machine)
            .map(|start| start.at)
            .min()
    }

    /// One line with the measured time for each pod that moved.
    pub fn summary(&self) -> Vec<String> {
        let line = |role: PodRole| {
            let took = self.moved(role)?.checked_sub(self.free_to_move(role)?)?;
            let cause = if role == PodRole::DefaultStateful { "the printed command" } else { "the power-off" };
            Some(format!(
                "{} ran elsewhere {} after {cause} (limit {})",
                role.description(),
                time(took),
                time(self.limit)
            ))
        };
        PodRole::ALL.into_iter().filter_map(line).collect()
    }
}
