//! Collects problems, hints and the access log for the next [`Report`]. Nothing here waits for the dataplane.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rpc::pb;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::protocol::Report;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long counts are gathered for one report. It is short, because autoscalers compute rates from them.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two problems with the same object and reason.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RECENT_PROBLEMS: usize = 1024;
const MAX_HINTS: usize = 64;
/// Maximum size of the access log of one report, in bytes. Further lines are dropped.
const MAX_LOG_BYTES: usize = 4 << 20;

/// The parts of the next report that all workers share.
#[derive(Default)]
pub struct Telemetry {
    report: Mutex<Report>,
    recent_problems: Mutex<BTreeMap<(String, &'static str), Instant>>,
    active: Notify,
    urgent: Notify,
}

impl Telemetry {
    /// Reports a problem at a limited rate. `about` is the feed key of a route, or empty for the node.
    pub fn problem(&self, about: &str, reason: &'static str, message: String) {
        let mut recent = self.recent_problems.lock();
        let key = (about.to_owned(), reason);
        if recent.len() < MAX_RECENT_PROBLEMS && !recent.contains_key(&key) {
            recent.insert(key, Instant::now());
            self.report.lock().problems.push(pb::ProxyWarning { about: about.into(), reason: reason.into(), message });
        }
    }

    /// Reports a problem in a new version of a route. It is found only once, so an earlier one must not suppress it.
    pub fn misconfigured(&self, route: String, message: String) {
        let problems = &mut self.report.lock().problems;
        if problems.len() < MAX_RECENT_PROBLEMS {
            problems.push(pb::ProxyWarning { about: route, reason: "NotServed".into(), message });
        }
    }

    /// Reports that a connection or request of `client` was rejected for lack of memory.
    pub fn overloaded(&self, client: IpAddr) {
        let message = format!("rejecting requests of {client}, because it or all clients hold too many connections");
        self.problem("", "IngressOverloaded", message);
    }

    /// Requests a check of the node that has the pod at `address`.
    pub fn hint(&self, address: IpAddr) {
        let address = address.to_string();
        let hints = &mut self.report.lock().hints;
        if hints.len() < MAX_HINTS && !hints.contains(&address) {
            hints.push(address);
            self.report_now();
        }
    }

    /// Adds a line to the access log, or drops it if the report is full.
    pub fn log(&self, line: &Value) {
        let line = format!("{line}\n");
        let mut report = self.report.lock();
        if report.access_log.len() < MAX_LOG_BYTES {
            report.access_log += &line;
        } else {
            drop(report);
            self.problem("", "AccessLogFailed", "lines of the access log were dropped".into());
        }
    }

    /// Makes the next report due after [`BATCH_INTERVAL`].
    pub fn report_soon(&self) {
        self.active.notify_one();
    }

    /// Makes the next report due.
    pub fn report_now(&self) {
        self.urgent.notify_one();
    }

    /// Waits until the next report is due.
    pub async fn report_due(&self) {
        let batched = async {
            self.active.notified().await;
            sleep(BATCH_INTERVAL).await;
        };
        tokio::select! {
            () = self.urgent.notified() => {}
            _ = timeout(HEARTBEAT_INTERVAL, batched) => {}
        }
    }

    /// Returns the report without the workers' counts, and begins the next one.
    pub fn take(&self) -> Report {
        self.recent_problems.lock().retain(|_, at| at.elapsed() < PROBLEM_INTERVAL);
        std::mem::take(&mut self.report.lock())
    }
}
