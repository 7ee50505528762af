//! Caches the latest resource usage and traffic report of each node connected to this master.
//!
//! **Invariant:** the cache is in memory only and holds one report per node, none of which is served after
//! `MAX_USAGE_AGE`. A node that stops reporting is absent, whether or not it runs.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use rpc::pb;
use state::resource::SERVICES;
use tokio::time::Instant;

use super::SessionManager;

/// Age after which a node's usage report is no longer served. A node reports every 15 s.
const MAX_USAGE_AGE: Duration = Duration::from_secs(60);
/// Maximum size of one node's usage report, in bytes. It fits several thousand containers.
const MAX_REPORT_BYTES: usize = 1 << 20;

/// Age after which a proxy's traffic report is no longer served. A proxy reports every 3 s.
const MAX_TRAFFIC_AGE: Duration = Duration::from_secs(10);

/// How long after a request for byte counts the proxies are told that they are read.
const BYTE_READER_TIMEOUT: Duration = Duration::from_secs(60);

/// Highest plausible CPU usage, in nanocores. A container or flow that exceeds this or a following limit is ignored.
const MAX_CPU_NANOS: u64 = 4096 * 1_000_000_000;
const MAX_MEMORY_BYTES: u64 = 64 << 40;
const MAX_REQUESTS_PER_SECOND: u64 = 10_000_000;
const MAX_TRAFFIC_BYTES_PER_SECOND: u64 = 100 << 30;
const MAX_LATENCY_US: u64 = 3600 * 1_000_000;

fn is_plausible_usage(used: Option<pb::Used>) -> bool {
    used.is_none_or(|used| used.cpu_nanos <= MAX_CPU_NANOS && used.memory_bytes <= MAX_MEMORY_BYTES)
}

fn is_plausible_flow(flow: &pb::Flow, window_ms: u32) -> bool {
    let within = |count: u64, per_second: u64| count <= (per_second / 1000).saturating_mul(window_ms.max(1).into());
    within(flow.requests.max(flow.connections), MAX_REQUESTS_PER_SECOND)
        && within(flow.received_bytes.max(flow.sent_bytes), MAX_TRAFFIC_BYTES_PER_SECOND)
        && flow.errors <= flow.requests
        && flow.latency_us <= MAX_LATENCY_US.saturating_mul(flow.requests.max(1))
}

/// The latest usage or traffic report of each node.
#[derive(Default)]
pub(super) struct ReportCache {
    /// Each node's report, with the time at which it arrived.
    reports: Mutex<BTreeMap<String, (Instant, pb::HeldUsage)>>,
    /// The time at which expired reports were last removed.
    pruned_at: Mutex<Option<Instant>>,
    /// The time of the last query that read byte counts.
    bytes_read_at: Mutex<Option<Instant>>,
}

impl ReportCache {
    /// Stores a node's usage report, replacing the previous one.
    pub fn insert_usage(&self, node: &str, uid: &str, usage: pb::NodeUsage) {
        self.put(pb::HeldUsage { node: node.into(), uid: uid.into(), usage: Some(usage), ..Default::default() });
    }

    fn put(&self, report: pb::HeldUsage) {
        if report.encoded_len() > MAX_REPORT_BYTES {
            tracing::debug!(node = report.node, bytes = report.encoded_len(), "dropping node usage report: too large");
            return;
        }
        let mut cache = self.reports.lock();
        cache.insert(report.node.clone(), (Instant::now(), report));
        let mut pruned_at = self.pruned_at.lock();
        if pruned_at.is_none_or(|at| at.elapsed() > MAX_USAGE_AGE) {
            *pruned_at = Some(Instant::now());
            cache.retain(|_, (at, _)| at.elapsed() <= MAX_USAGE_AGE);
        }
    }

    fn are_bytes_read(&self) -> bool {
        let read_at = *self.bytes_read_at.lock();
        read_at.is_some_and(|at| at.elapsed() <= BYTE_READER_TIMEOUT)
    }

    fn query(&self, query: &pb::UsagesRequest) -> Vec<pb::HeldUsage> {
        if query.traffic && !query.ignores_bytes {
            *self.bytes_read_at.lock() = Some(Instant::now());
        }
        let cache = self.reports.lock();
        let age_max = if query.traffic { MAX_TRAFFIC_AGE } else { MAX_USAGE_AGE };
        let within = |namespace: &str| query.namespace.is_empty() || query.namespace == namespace;
        let fresh = cache.values().filter(|(at, _)| at.elapsed() <= age_max).map(|(at, report)| pb::HeldUsage {
            node: report.node.clone(),
            uid: report.uid.clone(),
            age_ms: u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX),
            usage: report.usage.as_ref().map(|usage| pb::NodeUsage {
                pods: usage.pods.iter().filter(|pod| query.pods && within(&pod.namespace)).cloned().collect(),
                ..*usage
            }),
            traffic: report.traffic.as_ref().map(|traffic| pb::Traffic {
                flows: traffic.flows.iter().filter(|flow| within(&flow.namespace)).cloned().collect(),
                ..*traffic
            }),
        });
        fresh.collect()
    }
}

impl SessionManager {
    /// Returns the recent usage or traffic reports of the nodes that are, or recently were, connected to this master.
    pub fn usages(&self, query: &pb::UsagesRequest) -> Vec<pb::HeldUsage> {
        if query.traffic { &self.0.traffic } else { &self.0.usages }.query(query)
    }

    /// Stores the plausible usage figures of a node and of the pods bound to it. Autoscalers act on them.
    pub(super) fn record_usage(&self, node: &str, uid: &str, mut usage: pb::NodeUsage) {
        let state = self.state();
        usage.node = usage.node.filter(|used| is_plausible_usage(Some(*used)));
        usage.pods.retain(|pod| {
            super::writes::pod_on_node(&state, node, &pod.namespace, &pod.name, &pod.uid).is_ok()
                && pod.containers.iter().all(|container| is_plausible_usage(container.used))
        });
        // A short message of empty entries decodes to hundreds of megabytes, which the size limit would no longer see.
        usage.pods.shrink_to_fit();
        self.0.usages.insert_usage(node, uid, usage);
    }

    /// Stores the plausible traffic flows to existing Services. Traffic is counted where it enters, so any node may
    /// report any Service.
    pub fn record_traffic(&self, node: &str, uid: &str, mut traffic: pb::Traffic) {
        let state = self.state();
        let window_ms = traffic.window_ms;
        traffic.flows.retain(|flow| {
            is_plausible_flow(flow, window_ms) && state.get(&SERVICES.key(&flow.namespace, &flow.service)).is_some()
        });
        traffic.flows.shrink_to_fit();
        self.0.traffic.put(pb::HeldUsage {
            node: node.into(),
            uid: uid.into(),
            traffic: Some(traffic),
            ..Default::default()
        });
    }

    /// Returns whether anyone has recently asked any master for the byte counts of Service traffic. Such a query
    /// reaches all masters.
    pub fn are_traffic_bytes_read(&self) -> bool {
        self.0.traffic.are_bytes_read()
    }

    /// Returns whether any proxy has recently reported traffic to this master, and so follows its network feed.
    pub fn has_connected_proxies(&self) -> bool {
        let cache = self.0.traffic.reports.lock();
        cache.values().any(|(at, _)| at.elapsed() <= MAX_TRAFFIC_AGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(window_ms: u32, pods: &[(&str, &str)]) -> pb::NodeUsage {
        let pod = |(namespace, name): &(&str, &str)| pb::PodUsage {
            namespace: (*namespace).to_owned(),
            name: (*name).to_owned(),
            ..Default::default()
        };
        pb::NodeUsage { window_ms, node: Some(pb::Used::default()), pods: pods.iter().map(pod).collect() }
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_are_read_until_their_last_reader_times_out() {
        let cache = ReportCache::default();
        for ignores_bytes in [true, false] {
            cache.query(&pb::UsagesRequest { traffic: true, ignores_bytes, ..Default::default() });
            assert_eq!(cache.are_bytes_read(), !ignores_bytes);
        }
        tokio::time::advance(2 * BYTE_READER_TIMEOUT).await;
        assert!(!cache.are_bytes_read());
    }

    #[tokio::test(start_paused = true)]
    async fn the_latest_report_is_served_until_it_expires() {
        let cache = ReportCache::default();
        let query =
            |pods, namespace: &str| pb::UsagesRequest { pods, namespace: namespace.to_owned(), ..Default::default() };
        let names = |query: &pb::UsagesRequest| -> Vec<(String, u32, Vec<String>)> {
            let report = cache.query(query).into_iter();
            report
                .map(|cache| {
                    let usage = cache.usage.unwrap_or_default();
                    (cache.node, usage.window_ms, usage.pods.into_iter().map(|pod| pod.name).collect())
                })
                .collect()
        };
        cache.insert_usage("n1", "u1", usage(1, &[]));
        cache.insert_usage("n1", "u1", usage(2, &[("a", "x"), ("b", "y")]));
        tokio::time::advance(MAX_USAGE_AGE / 2).await;
        cache.insert_usage("n2", "u2", usage(3, &[("b", "z")]));
        assert_eq!(names(&query(false, "")), [("n1".into(), 2, vec![]), ("n2".into(), 3, vec![])]);
        let of_b = [("n1".into(), 2, vec!["y".into()]), ("n2".into(), 3, vec!["z".into()])];
        assert_eq!(names(&query(true, "b")), of_b);
        assert_eq!(cache.query(&query(false, ""))[0].age_ms, 30_000);
        tokio::time::advance(MAX_USAGE_AGE / 2 + Duration::from_secs(1)).await;
        assert_eq!(names(&query(false, "")), [("n2".into(), 3, vec![])], "the report of n1 has expired");
        let pods: Vec<_> = (0..MAX_REPORT_BYTES / 4).map(|_| ("a", "x")).collect();
        cache.insert_usage("n3", "u3", usage(4, &pods));
        assert_eq!(names(&query(false, "")).len(), 1, "too long");
    }
}
