//! Sends HTTP, gRPC and ICMP probes, and counts probe results. `pod::probe` schedules the probes of a container.

pub(crate) mod counters;
pub(crate) mod error;
pub(crate) mod exchange;
pub(crate) mod grpc;
pub(crate) mod http_get;
pub(crate) mod ping;
pub(crate) mod remote;

/// The type of a container probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    /// Checks that the container has started. Other probes wait until it succeeds.
    Startup,
    /// Checks that the container can serve traffic.
    Readiness,
    /// Checks that the container is healthy. A failure restarts it.
    Liveness,
}

impl ProbeKind {
    /// Returns the probe type as it appears in Events and metrics.
    pub fn name(self) -> &'static str {
        match self {
            ProbeKind::Startup => "Startup",
            ProbeKind::Readiness => "Readiness",
            ProbeKind::Liveness => "Liveness",
        }
    }
}
