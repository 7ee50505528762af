//! The observations of a stability trial; the only input of the checks in `undisturbed` and `failover`.
//!
//! Times are microseconds since the Unix epoch: pods, Docker engines and this process share the host's clock.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::run::history::Micros;
use crate::run::report::format_micros;

/// Returns the current time, in microseconds since the Unix epoch.
pub fn now() -> Micros {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, micros)
}

/// Converts a duration to microseconds.
pub fn micros(duration: Duration) -> Micros {
    Micros::try_from(duration.as_micros()).unwrap_or(Micros::MAX)
}

/// The kind of request that a client of the database workload repeats, on or through every machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RequestKind {
    /// A query in the one PostgreSQL session that a pod keeps open.
    Session,
    /// A lookup of PostgreSQL's Service, a new connection and a query, from a pod.
    Database,
    /// A lookup of `kubernetes.default`, a new TLS connection and a request, from a pod.
    Api,
    /// A new connection and a request to the machine's Ingress, from outside.
    Ingress,
}

impl RequestKind {
    /// All kinds of client probe.
    pub const ALL: [Self; 4] = [Self::Session, Self::Database, Self::Api, Self::Ingress];

    /// Returns the time from the start of one attempt to the start of the next.
    pub fn period(self) -> Duration {
        Duration::from_millis(if self == Self::Api { 200 } else { 100 })
    }

    /// Returns the name of this kind of attempt in reports.
    pub fn description(self) -> &'static str {
        match self {
            Self::Session => "queries in the open session",
            Self::Database => "connections to the database",
            Self::Api => "connections to kubernetes.default",
            Self::Ingress => "requests to the Ingress",
        }
    }
}

/// The reason why a request of the database workload failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestFailure {
    /// The name did not resolve.
    Lookup(String),
    /// The connection was refused, the time limit passed, or the response was an error.
    Unavailable(String),
    /// The connection was established, then closed or reset before the response.
    Interrupted(String),
}

/// One request of a client of the database workload, with its times and its failure, if any.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    pub machine: String,
    pub kind: RequestKind,
    pub begun: Micros,
    pub ended: Micros,
    pub failure: Option<RequestFailure>,
}

/// A condition under which certain client failures are unavoidable and therefore allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExemptionCause {
    /// A process that serves the API ends, so established connections to the API may be interrupted.
    ApiServerEnds,
    /// No master runs, so connections to the API may fail. Its name must still resolve.
    NoMaster,
}

/// A period in which certain client failures do not count as violations.
#[derive(Clone, Debug)]
pub struct ExemptionWindow {
    pub kind: ExemptionCause,
    pub from: Micros,
    pub to: Micros,
}

impl ExemptionWindow {
    /// Whether the attempt overlaps the period and failed in a way that is allowed in it.
    pub fn covers(&self, attempt: &Attempt) -> bool {
        use ExemptionCause::{ApiServerEnds, NoMaster};
        use RequestFailure::{Interrupted, Unavailable};
        let Some(failure) = &attempt.failure else { return false };
        let is_unavoidable =
            matches!((&self.kind, failure), (ApiServerEnds | NoMaster, Interrupted(_)) | (NoMaster, Unavailable(_)));
        let is_allowed = attempt.kind == RequestKind::Api && is_unavoidable;
        is_allowed && attempt.begun <= self.to && self.from <= attempt.ended
    }
}

/// The workload's pods and containers at one moment. A restart or a replacement changes an entry.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub at: Micros,
    /// For each pod name, its uid, node, restart count and deletion state according to the API.
    pub pods: BTreeMap<String, String>,
    /// For each machine and container name, its id, state and start time according to Docker.
    pub containers: BTreeMap<String, String>,
}

/// The workload's results while hactl was restarted, killed, stopped and restored.
#[derive(Clone, Debug, Default)]
pub struct WorkloadResults {
    pub machines: Vec<String>,
    /// Start of the period that is checked.
    pub from: Micros,
    pub to: Micros,
    /// When each fault began, and its description, in order.
    pub faults: Vec<(Micros, String)>,
    pub exemptions: Vec<ExemptionWindow>,
    /// The attempts that began in the period; those of one client are in order.
    pub attempts: Vec<Attempt>,
    /// One inventory from before the first fault and one from after each fault.
    pub inventories: Vec<Inventory>,
}

impl WorkloadResults {
    /// Whether a failed attempt is covered by an exemption.
    pub fn is_exempt(&self, attempt: &Attempt) -> bool {
        self.exemptions.iter().any(|exemption| exemption.covers(attempt))
    }

    /// Returns one line of counts for each kind of client.
    pub fn summary(&self) -> Vec<String> {
        let line = |kind: RequestKind| {
            let (good, bad): (Vec<&Attempt>, Vec<&Attempt>) =
                self.attempts.iter().filter(|one| one.kind == kind).partition(|one| one.failure.is_none());
            let exempt = bad.iter().filter(|one| self.is_exempt(one)).count();
            let slowest = good.iter().map(|one| one.ended.saturating_sub(one.begun)).max().unwrap_or_default();
            let what = kind.description();
            let failed = bad.len() - exempt;
            format!(
                "{what}: {} succeeded (slowest {}), {failed} failed, {exempt} exempt",
                good.len(),
                format_micros(slowest)
            )
        };
        RequestKind::ALL.map(line).to_vec()
    }
}

/// The three kinds of pod on the machine that is powered off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodRole {
    /// A Deployment's pod.
    Stateless,
    /// A StatefulSet's pod with `hactl.io/at-most-once: "true"`.
    AtMostOnce,
    /// A StatefulSet's pod without the at-most-once annotation.
    DefaultStateful,
}

impl PodRole {
    /// All pod roles.
    pub const ALL: [Self; 3] = [Self::Stateless, Self::AtMostOnce, Self::DefaultStateful];

    /// Returns the name of the role in reports.
    pub fn description(self) -> &'static str {
        match self {
            Self::Stateless => "the stateless pod",
            Self::AtMostOnce => "the at-most-once pod",
            Self::DefaultStateful => "the default StatefulSet pod",
        }
    }
}

/// The start of an application container, as its Docker engine reported it.
#[derive(Clone, Debug)]
pub struct ContainerStartEvent {
    pub at: Micros,
    pub machine: String,
    pub role: PodRole,
}

/// The observations after a machine with one pod of each role was powered off.
#[derive(Clone, Debug, Default)]
pub struct PowerOffObservations {
    pub machine: String,
    pub powered_off: Micros,
    /// How long a pod may take to run elsewhere.
    pub limit: Micros,
    /// Time at which the release command that hactl printed was run, or `None` if it printed none.
    pub released: Option<Micros>,
    /// Every start since all three pods ran on the machine, including those after it was powered on again.
    pub starts: Vec<ContainerStartEvent>,
}

impl PowerOffObservations {
    /// Returns the time from which the pod is allowed to run elsewhere.
    pub fn free_to_move(&self, role: PodRole) -> Option<Micros> {
        if role == PodRole::DefaultStateful { self.released } else { Some(self.powered_off) }
    }

    /// Returns the time at which the pod first started on another machine.
    pub fn moved(&self, role: PodRole) -> Option<Micros> {
        self.starts
            .iter()
            .filter(|start| start.role == role && start.machine != self.machine)
            .map(|start| start.at)
            .min()
    }

    /// Returns one line with the measured time for each pod that moved.
    pub fn summary(&self) -> Vec<String> {
        let line = |role: PodRole| {
            let took = self.moved(role)?.checked_sub(self.free_to_move(role)?)?;
            let cause = if role == PodRole::DefaultStateful { "the printed command" } else { "the power-off" };
            Some(format!(
                "{} ran elsewhere {} after {cause} (limit {})",
                role.description(),
                format_micros(took),
                format_micros(self.limit)
            ))
        };
        PodRole::ALL.into_iter().filter_map(line).collect()
    }
}
