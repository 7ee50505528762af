//! The dataplane's supervisor of the [edge] process, which serves Ingresses and Gateways. It starts one when the
//! cluster has either, sends it the network feed, and replaces it when it exits, hangs or exceeds its memory limit.
//!
//! **Invariant:** nothing else in the dataplane waits for the edge or trusts its reports. The listening sockets stay
//! open here, so clients wait for the next edge instead of being refused.

mod access_log;
mod process;

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::backoff::Backoff;
use base::task::blocking;
use edge::protocol::{self, Report, Update};
use rpc::pb;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::channels::publish;
use crate::child::with_timeout;
use crate::feed::network_state::NetworkState;
use crate::problems::ProxyProblemReporter;
use crate::reachability::{Hints, Suspects};
use crate::sockets::Drain;
use crate::traffic::{IngressTrafficCounters, responses};
use access_log::AccessLog;
use process::Process;
pub use process::Sockets;

/// The Service that stands for the edge processes. The masters create it with the first Ingress.
pub const INGRESS_SERVICE: &str = "kube-system/hactl-ingress";
/// An edge without a report for this many seconds is killed, which breaks its connections.
const REPORT_TIMEOUT_S: u32 = 10;
const MAX_REPORT_BYTES: u32 = 32 << 20;
const MAX_MESSAGE_CHARS: usize = 1024;
/// An edge that fails sooner than this after its start is restarted with a growing delay.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const MIN_RESTART_DELAY: Duration = Duration::from_millis(50);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(2);

/// The state of the edge process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Status {
    /// It does not accept connections yet.
    #[default]
    Starting,
    /// It serves, or is not needed.
    Ready,
    /// It has failed twice in a short time, last for this reason.
    Failing(String),
}

/// What the supervisor reads and writes.
pub struct Channels {
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The nodes that this node routes around.
    pub suspects: watch::Receiver<Suspects>,
    /// Reports slow pods to the failure detector.
    pub hints: Hints,
    /// Reports problems to the log and as Events.
    pub problems: ProxyProblemReporter,
    /// The request counters.
    pub requests: Arc<IngressTrafficCounters>,
    /// The state of the edge.
    pub status: watch::Sender<Status>,
    /// The signal to stop.
    pub drain: Drain,
}

/// Keeps one edge process running.
pub struct Supervisor {
    channels: Channels,
    sockets: Sockets,
    access_log: AccessLog,
}

impl Supervisor {
    /// Creates a supervisor whose edge serves `sockets`.
    pub fn new(channels: Channels, sockets: Sockets, data_dir: &Path) -> Self {
        let access_log = AccessLog::new(data_dir, channels.problems.clone());
        Self { channels, sockets, access_log }
    }

    /// Returns after the shutdown, when the edge has finished its requests. Dropping the future kills the edge.
    pub async fn run(self) {
        tokio::select! {
            () = self.keep_running() => {}
            never = self.access_log.run() => match never {},
        }
    }

    async fn keep_running(&self) {
        let Channels { problems, status, drain, .. } = &self.channels;
        let mut views = self.channels.view.clone();
        let is_needed =
            |view: &NetworkState| view.service(INGRESS_SERVICE).is_some() || view.gateways("").next().is_some();
        if !is_needed(&views.borrow()) {
            publish(status, Status::Ready);
            drain.shutdown.run_until_cancelled(async { views.wait_for(is_needed).await.is_ok() }).await;
        }

        let mut backoff = Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY);
        let mut failed_at: Option<Instant> = None;
        while !drain.shutdown.is_cancelled() {
            let Err(error) = self.supervise().await;
            if drain.shutdown.is_cancelled() {
                return;
            }

            problems.report("", "IngressFailed", format!("restarting the edge process: {error}"));
            let previous = failed_at.replace(Instant::now());
            // An edge that hangs at its start takes the report timeout to fail.
            if previous.is_some_and(|at| at.elapsed() < 2 * STABLE_AFTER) {
                publish(status, Status::Failing(error.to_string()));
                backoff.wait().await;
            } else {
                backoff.reset();
            }
        }
    }

    /// Runs one edge process, and returns why it has ended.
    async fn supervise(&self) -> io::Result<Infallible> {
        let (process, mut stream) = Process::start(&self.sockets).await?;
        let (reports, updates) = stream.split();
        let Err(error) = tokio::try_join!(self.send(updates), self.receive(reports), process.watch_memory());
        Err(process.kill(error).await)
    }

    async fn send(&self, mut stream: WriteHalf<'_>) -> io::Result<Infallible> {
        let shutdown = &self.channels.drain.shutdown;
        let mut views = self.channels.view.clone();
        let mut suspects = self.channels.suspects.clone();
        let mut sent = NetworkState::default();
        loop {
            let view = views.borrow_and_update().clone();
            let old = std::mem::replace(&mut sent, view.clone());
            let mut entries = blocking(move || view.update_since(&old)).await.unwrap_or_default().entries;
            entries.retain(|entry| !entry.key.starts_with("policy/") && !entry.key.starts_with("pod/"));

            let current = suspects.borrow_and_update().clone();
            let last_choices = current.last_choices().clone();
            let nodes = current.iter().map(str::to_owned).collect();
            let drain = shutdown.is_cancelled();
            protocol::send(&mut stream, &Update { entries, suspects: nodes, drain, last_choices }).await?;
            if drain {
                return std::future::pending().await;
            }
            tokio::select! {
                Ok(()) = views.changed() => {}
                Ok(()) = suspects.changed() => {}
                () = shutdown.cancelled() => {}
            }
        }
    }

    async fn receive(&self, mut stream: ReadHalf<'_>) -> io::Result<Infallible> {
        let status = &self.channels.status;
        let started = Instant::now();
        loop {
            let report: Report =
                with_timeout(REPORT_TIMEOUT_S, protocol::receive(&mut stream, MAX_REPORT_BYTES)).await?;
            let was_failing = matches!(*status.borrow(), Status::Failing(_));
            if report.is_ready && (!was_failing || started.elapsed() > STABLE_AFTER) {
                publish(status, Status::Ready);
            }
            self.record(report);
        }
    }

    fn record(&self, mut report: Report) {
        let Channels { view, hints, problems, requests, .. } = &self.channels;
        for address in report.hints.iter().filter_map(|address| address.parse().ok()) {
            hints.report(address);
        }

        let view = view.borrow().clone();
        for pb::ProxyWarning { about, reason, message } in report.problems {
            let is_expected = !about.is_empty() || protocol::NODE_REASONS.contains(&reason.as_str());
            if is_expected && responses::is_current(&view, &about) {
                let message =
                    String::from_iter(message.chars().filter(|one| !one.is_control()).take(MAX_MESSAGE_CHARS));
                problems.report(&about, &format!("{reason:.64}"), message);
            }
        }

        report.flows.retain(|flow| view.service(&format!("{}/{}", flow.namespace, flow.service)).is_some());
        requests.add_collected(report.flows, report.responses);
        self.access_log.append(&report.access_log);
    }
}
