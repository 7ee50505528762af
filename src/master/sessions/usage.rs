//! What the nodes of this master use, as they told last.
//!
//! **Invariant:** in memory only, one message for each node, none older than [`AGE_MAX`]: a node that tells nothing is
//! absent, whether it runs or not.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use prost::Message;
use rpc::pb;
use tokio::time::Instant;

use super::Sessions;

/// A node tells every 15 s.
const AGE_MAX: Duration = Duration::from_secs(60);
/// Of one node's message; some thousand containers.
const BYTES_MAX: usize = 1 << 20;

/// A proxy tells every 3 s.
const TRAFFIC_AGE_MAX: Duration = Duration::from_secs(10);

/// The limits of a plausible report. A container or a flow that exceeds one is ignored.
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
        && flow.latency_us <= MAX_LATENCY_US.saturating_mul(flow.requests.max(1))
}

/// By node, with when it came.
#[derive(Default)]
pub(super) struct Held(Mutex<BTreeMap<String, (Instant, pb::HeldUsage)>>);

impl Held {
    /// In the place of what the node told before.
    pub fn keep(&self, node: &str, uid: &str, usage: pb::NodeUsage) {
        self.put(pb::HeldUsage { node: node.into(), uid: uid.into(), usage: Some(usage), ..Default::default() });
    }

    fn put(&self, told: pb::HeldUsage) {
        if told.encoded_len() > BYTES_MAX {
            tracing::debug!(node = told.node, bytes = told.encoded_len(), "what the node tells is left out: too long");
            return;
        }
        let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if held.insert(told.node.clone(), (Instant::now(), told)).is_none() {
            held.retain(|_, (at, _)| at.elapsed() <= AGE_MAX);
        }
    }

    fn tell(&self, asked: &pb::UsagesRequest) -> Vec<pb::HeldUsage> {
        let held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let age_max = if asked.traffic { TRAFFIC_AGE_MAX } else { AGE_MAX };
        let within = |namespace: &str| asked.namespace.is_empty() || asked.namespace == namespace;
        let fresh = held.values().filter(|(at, _)| at.elapsed() <= age_max).map(|(at, told)| pb::HeldUsage {
            node: told.node.clone(),
            uid: told.uid.clone(),
            age_ms: u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX),
            usage: told.usage.as_ref().map(|usage| pb::NodeUsage {
                pods: usage.pods.iter().filter(|pod| asked.pods && within(&pod.namespace)).cloned().collect(),
                ..*usage
            }),
            traffic: told.traffic.as_ref().map(|traffic| pb::Traffic {
                flows: traffic.flows.iter().filter(|flow| within(&flow.namespace)).cloned().collect(),
                ..*traffic
            }),
        });
        fresh.collect()
    }
}

impl Sessions {
    /// What the nodes told this master that are, or were a moment ago, connected to it.
    pub fn usages(&self, asked: &pb::UsagesRequest) -> Vec<pb::HeldUsage> {
        if asked.traffic { &self.0.traffic } else { &self.0.usages }.tell(asked)
    }

    /// Keeps the plausible figures of the node and of the pods that are bound to it. They steer autoscalers.
    pub(super) fn keep_usage(&self, node: &str, uid: &str, mut usage: pb::NodeUsage) {
        let root = self.root();
        usage.node = usage.node.filter(|used| is_plausible_usage(Some(*used)));
        usage.pods.retain(|pod| {
            super::writes::own_pod(&root, node, &pod.namespace, &pod.name, &pod.uid).is_ok()
                && pod.containers.iter().all(|container| is_plausible_usage(container.used))
        });
        // A short message of empty entries decodes to hundreds of megabytes, which the size limit would no longer see.
        usage.pods.shrink_to_fit();
        self.0.usages.keep(node, uid, usage);
    }

    /// Keeps the plausible flows to Services that exist. Traffic is counted where it enters, so any node reports any
    /// Service.
    pub fn keep_traffic(&self, node: &str, uid: &str, mut traffic: pb::Traffic) {
        let (root, window_ms) = (self.root(), traffic.window_ms);
        traffic.flows.retain(|flow| {
            is_plausible_flow(flow, window_ms)
                && root.get(&state::Key::new("", "services", &flow.namespace, &flow.service)).is_some()
        });
        traffic.flows.shrink_to_fit();
        self.0.traffic.put(pb::HeldUsage {
            node: node.into(),
            uid: uid.into(),
            traffic: Some(traffic),
            ..Default::default()
        });
    }

    /// Whether a proxy follows this master's network feed.
    pub fn feeds_any(&self) -> bool {
        let held = self.0.traffic.0.lock().unwrap_or_else(PoisonError::into_inner);
        held.values().any(|(at, _)| at.elapsed() <= TRAFFIC_AGE_MAX)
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
    async fn the_newest_is_told_until_it_is_old() {
        let held = Held::default();
        let asked = |pods, namespace: &str| pb::UsagesRequest { pods, namespace: namespace.to_owned(), traffic: false };
        let names = |asked: &pb::UsagesRequest| -> Vec<(String, u32, Vec<String>)> {
            let told = held.tell(asked).into_iter();
            told.map(|held| {
                let usage = held.usage.unwrap_or_default();
                (held.node, usage.window_ms, usage.pods.into_iter().map(|pod| pod.name).collect())
            })
            .collect()
        };
        held.keep("n1", "u1", usage(1, &[]));
        held.keep("n1", "u1", usage(2, &[("a", "x"), ("b", "y")]));
        tokio::time::advance(AGE_MAX / 2).await;
        held.keep("n2", "u2", usage(3, &[("b", "z")]));
        assert_eq!(names(&asked(false, "")), [("n1".into(), 2, vec![]), ("n2".into(), 3, vec![])]);
        let of_b = [("n1".into(), 2, vec!["y".into()]), ("n2".into(), 3, vec!["z".into()])];
        assert_eq!(names(&asked(true, "b")), of_b);
        assert_eq!(held.tell(&asked(false, ""))[0].age_ms, 30_000);
        tokio::time::advance(AGE_MAX / 2 + Duration::from_secs(1)).await;
        assert_eq!(names(&asked(false, "")), [("n2".into(), 3, vec![])], "n1 told nothing for too long");
        let pods: Vec<_> = (0..BYTES_MAX / 4).map(|_| ("a", "x")).collect();
        held.keep("n3", "u3", usage(4, &pods));
        assert_eq!(names(&asked(false, "")).len(), 1, "too long");
    }
}
