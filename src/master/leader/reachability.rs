//! Carries what nodes see of each other to the health model, and its orders to the nodes. It decides nothing.
//!
//! ```text
//! mesh ─▶ heartbeat ─▶ the node's master ─▶ leader
//! leader: orders ─▶ every master ─▶ a few of its Ready nodes ─▶ pings and probes ─▶ results ─▶ leader
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::failover::health::evidence::{Protocol, RemoteProbe};
use control::failover::health::{MAX_PATH_FAULTS, MAX_PATH_REPORTS, PathFault, PathReport, ProbeOrder, ProbeResult};
use parking_lot::Mutex;
use rpc::pb;
use rpc::pb::path_fault::Kind;
use state::State;
use tokio::time::Instant;

/// Maximum number of results that wait for the next check. Pings are repeated, so further ones are dropped.
const MAX_RESULTS: usize = 1 << 16;
/// Time for which a master keeps a path report, so that a fault in a single heartbeat reaches the leader.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// The path reports, orders and results that are on their way. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ReachabilityExchange(Arc<Mutex<Pending>>);

#[derive(Debug, Default)]
struct Pending {
    targets: Vec<pb::PingTarget>,
    /// Each result with the time of its arrival.
    results: Vec<(pb::PingResult, Instant)>,
    /// The reports that name a fault, by reporter, each with the time at which it expires.
    reports: BTreeMap<String, (PathReport, Instant)>,
}

impl ReachabilityExchange {
    /// Keeps ping results for the next check, and returns the targets to ping next, in the order of their names.
    pub fn exchange(&self, results: &[pb::PingResult]) -> Vec<pb::PingTarget> {
        let mut pending = self.0.lock();
        let now = Instant::now();
        let room = MAX_RESULTS - pending.results.len();
        pending.results.extend(results.iter().take(room).map(|result| (result.clone(), now)));
        pending.targets.clone()
    }

    /// Removes and returns the results, with their times since `origin`.
    pub(super) fn take_results(&self, origin: Instant) -> Vec<ProbeResult> {
        let results = std::mem::take(&mut self.0.lock().results);
        let decoded = results.into_iter().map(|(result, at)| ProbeResult {
            node: result.node,
            witness: result.witness,
            at: at.saturating_duration_since(origin),
            reachable: result.reachable,
            serving: result.serving,
            gateway_responds: result.gateway_responds,
        });
        decoded.collect()
    }

    pub(super) fn set_orders<'a>(&self, orders: impl Iterator<Item = (&'a str, &'a ProbeOrder)>) {
        let targets = Vec::from_iter(orders.map(|(node, order)| pb::PingTarget {
            node: node.to_owned(),
            addresses: order.addresses.clone(),
            allow_default_route: order.allow_default_route,
            check_gateway: order.check_gateway,
            dataplane: order.dataplane.clone(),
            probes: order.probes.iter().map(encode_probe).collect(),
            witness: order.witness.clone().unwrap_or_default(),
        }));
        self.0.lock().targets = targets;
    }

    /// Keeps the report in a heartbeat of `node`, whose next one is due `extra_interval` later than usual.
    pub(crate) fn record_paths(&self, node: &str, report: &pb::PathReport, extra_interval: Duration, state: &State) {
        let mut report = decode_paths(report);
        report.retain_relevant(node, state);
        self.keep(node, report, REPORT_LIFETIME + extra_interval);
    }

    /// Keeps a report of `node` that another master has checked.
    pub(super) fn record_relayed_paths(&self, node: &str, report: &pb::PathReport) {
        self.keep(node, decode_paths(report), REPORT_LIFETIME);
    }

    fn keep(&self, node: &str, report: PathReport, lifetime: Duration) {
        let mut pending = self.0.lock();
        let has_room = pending.reports.len() < MAX_PATH_REPORTS || pending.reports.contains_key(node);
        if has_room && !report.faults.is_empty() {
            pending.reports.insert(node.to_owned(), (report, Instant::now() + lifetime));
        }
    }

    /// Drops the expired path reports, and returns the others by reporter.
    pub(super) fn paths(&self) -> BTreeMap<String, PathReport> {
        let now = Instant::now();
        let mut pending = self.0.lock();
        pending.reports.retain(|_, (_, expiry)| now < *expiry);
        pending.reports.iter().map(|(node, (report, _))| (node.clone(), report.clone())).collect()
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = Pending::default();
    }
}

/// Ignores faults beyond the limit, and those of unknown kinds.
fn decode_paths(report: &pb::PathReport) -> PathReport {
    let mut decoded = PathReport { peers: report.peers, faulty_peers: report.faulty_peers, ..PathReport::default() };
    for fault in report.faults.iter().take(MAX_PATH_FAULTS) {
        let kind = match Kind::try_from(fault.kind) {
            Ok(Kind::Unreachable) => PathFault::Unreachable,
            Ok(Kind::Frozen) => PathFault::Frozen,
            Ok(Kind::LargePackets) => PathFault::LargePackets,
            Ok(Kind::Loss) => PathFault::Loss,
            Err(_) => continue,
        };
        decoded.faults.insert(fault.node.clone(), kind);
        if fault.is_unproven {
            decoded.unproven.insert(fault.node.clone());
        }
    }
    decoded
}

pub(super) fn encode_paths(report: PathReport) -> pb::PathReport {
    let faults = report.faults.into_iter().map(|(node, fault)| {
        let kind = match fault {
            PathFault::Unreachable => Kind::Unreachable,
            PathFault::Frozen => Kind::Frozen,
            PathFault::LargePackets => Kind::LargePackets,
            PathFault::Loss => Kind::Loss,
        };
        let is_unproven = report.unproven.contains(&node);
        pb::PathFault { node, kind: kind.into(), is_unproven, ..Default::default() }
    });
    pb::PathReport { peers: report.peers, faulty_peers: report.faulty_peers, faults: faults.collect() }
}

fn encode_probe(probe: &RemoteProbe) -> pb::PodProbe {
    let protocol = match probe.protocol {
        Protocol::Http => pb::pod_probe::Protocol::Http,
        Protocol::Https => pb::pod_probe::Protocol::Https,
        Protocol::Grpc => pb::pod_probe::Protocol::Grpc,
    };
    pb::PodProbe {
        protocol: protocol.into(),
        address: probe.address.to_string(),
        port: probe.port.into(),
        path: probe.path.clone(),
        timeout_seconds: probe.timeout_seconds,
        is_unfiltered: probe.is_unfiltered,
    }
}
