//! Collects the resource usage and traffic of all nodes for the metrics APIs, from this master's sessions and from the
//! other masters.
//!
//! All other masters are queried concurrently. One that times out is skipped together with its nodes, whose samples
//! return when they reconnect to another master.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apiserver::{CpuMemoryUsage, NodeUsageSample, PodUsageSample, ResourceUsageQuery, ResourceUsageSource};
use control::network::traffic::{ClusterTrafficRates, PodTrafficRate};
use futures::StreamExt;
use rpc::pb;
use rpc::peer::{PeerPool, TrafficClass};
use tonic::Status;

use crate::peers::addresses::MasterAddresses;
use crate::sessions::SessionManager;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects the latest resource usage samples of all nodes from all masters.
pub struct UsageCollector {
    /// This master's Raft member ID.
    pub member_id: u64,
    /// The node sessions of this master, which cache their nodes' latest samples.
    pub sessions: SessionManager,
    /// gRPC clients for the other masters.
    pub peers: PeerPool,
    /// The current masters and their addresses.
    pub addresses: MasterAddresses,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
}

#[async_trait::async_trait]
impl ResourceUsageSource for UsageCollector {
    async fn usages(&self, query: &ResourceUsageQuery) -> Vec<NodeUsageSample> {
        let requested =
            pb::UsagesRequest { pods: query.pods, namespace: query.namespace.clone(), ..Default::default() };
        let all = self.gather(requested).await;
        let now = (self.now)();
        all.into_values().filter_map(|cached| node_usage(cached, now)).collect()
    }

    async fn traffic(&self, namespace: &str, reads_bytes: bool) -> Option<ClusterTrafficRates> {
        let requested = pb::UsagesRequest {
            pods: false,
            namespace: namespace.to_owned(),
            traffic: true,
            ignores_bytes: !reads_bytes,
        };
        let reported = Vec::from_iter(self.gather(requested).await.into_values().filter_map(|cached| cached.traffic));
        // A few nodes that have just started must not hide the traffic of all others.
        let lacks_bytes = 2 * reported.iter().filter(|traffic| traffic.lacks_bytes).count() > reported.len();
        (!reported.is_empty())
            .then(|| ClusterTrafficRates { flows: reported.into_iter().flat_map(flows).collect(), lacks_bytes })
    }
}

impl UsageCollector {
    /// Returns the newest usage sample of each node, keyed by node name.
    async fn gather(&self, requested: pb::UsagesRequest) -> BTreeMap<String, pb::HeldUsage> {
        let others = self.addresses.members().into_iter().filter(|member| member.id != self.member_id);
        let reported = futures::future::join_all(others.map(|member| self.fetch_from(member, requested.clone()))).await;
        let mut newest: BTreeMap<String, pb::HeldUsage> = BTreeMap::new();
        for cached in reported.into_iter().flatten().chain(self.sessions.usages(&requested)) {
            // A node that switched masters has reported to both.
            if newest.get(&cached.node).is_none_or(|known| known.age_ms > cached.age_ms) {
                newest.insert(cached.node.clone(), cached);
            }
        }
        newest
    }

    async fn fetch_from(&self, member: pb::MemberInfo, requested: pb::UsagesRequest) -> Vec<pb::HeldUsage> {
        // The lists are long, so use the connection for bulk traffic.
        let mut client = self.peers.client(member.id, &member.peer_address, TrafficClass::Relay);
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, async {
            let mut cached = client.usages(requested).await?.into_inner();
            let mut all = Vec::new();
            while let Some(one) = cached.next().await {
                all.push(one?);
            }
            Ok::<_, Status>(all)
        });
        match response.await {
            Ok(Ok(all)) => all,
            Ok(Err(status)) => {
                tracing::debug!(
                    member = member.name,
                    message = status.message(),
                    "failed to fetch node usage from a master"
                );
                Vec::new()
            }
            Err(_) => {
                tracing::debug!(member = member.name, "timed out fetching node usage from a master");
                Vec::new()
            }
        }
    }
}

fn node_usage(cached: pb::HeldUsage, now: jiff::Timestamp) -> Option<NodeUsageSample> {
    let usage = cached.usage?;
    let age = jiff::SignedDuration::from_millis(i64::try_from(cached.age_ms).ok()?);
    Some(NodeUsageSample {
        node: cached.node,
        uid: cached.uid,
        timestamp: now.checked_sub(age).ok()?,
        window: Duration::from_millis(usage.window_ms.into()),
        usage: resource_usage(usage.node),
        pods: usage.pods.into_iter().map(pod_usage).collect(),
    })
}

fn flows(traffic: pb::Traffic) -> impl Iterator<Item = PodTrafficRate> {
    let seconds = f64::from(traffic.window_ms.max(1)) / 1e3;
    traffic.flows.into_iter().map(move |flow| {
        let counts =
            [flow.requests, flow.connections, flow.received_bytes, flow.sent_bytes, flow.latency_us, flow.errors];
        let mut rates = counts.map(|count| count as f64 / seconds);
        rates[4] /= 1e6;
        PodTrafficRate { namespace: flow.namespace, service: flow.service, pod: flow.pod, rates }
    })
}

fn pod_usage(pod: pb::PodUsage) -> PodUsageSample {
    let containers =
        pod.containers.into_iter().map(|container| (container.name, resource_usage(container.used))).collect();
    PodUsageSample { namespace: pod.namespace, name: pod.name, uid: pod.uid, containers }
}

fn resource_usage(used: Option<pb::Used>) -> CpuMemoryUsage {
    let used = used.unwrap_or_default();
    CpuMemoryUsage { cpu_nanos: used.cpu_nanos, memory_bytes: used.memory_bytes }
}
