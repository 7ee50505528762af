//! Measures this node's traffic to each pod of each Service, from the kernel's and the Ingress proxy's counters, for
//! the masters and `/metrics`.
//!
//! Connections are always counted. Counting bytes slows down every packet, so the kernel does it only while someone
//! reads them.

pub mod responses;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::task::blocking;
use edge::protocol::Responses;
use objects::ip::IpFamily;
use parking_lot::Mutex;
use rpc::link::ProxyLink;
use rpc::pb::{self, feed_item::Item};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::channels::publish;
use crate::feed::TRAFFIC_INTERVAL;
use crate::feed::network_state::{NetworkState, ServiceIndexKey, node_subnet};
use crate::kernel::netfilter;
use crate::network::NodeNetworkConfig;
use crate::tables::{COUNTERS, table_name};
use responses::ResponseCounts;

/// How long bytes are counted after the last sign of a reader. It outlasts a scrape interval and a master's restart.
const BYTE_COUNTING_PERIOD: Duration = Duration::from_secs(600);
/// How long a measurement waits for the dataplane's counts. Later ones go into the next.
const COLLECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of pods whose counts wait to be collected.
const MAX_FLOWS: usize = 200_000;
const MAX_NAME_BYTES: usize = 253;

/// The quantities that are counted for each Service and pod: the Prometheus name, and the divisor that converts a count
/// to the exported unit. The first three are in the order of [`COUNTERS`].
const METRICS: [(&str, f64); 6] = [
    ("connections", 1.0),
    ("received_bytes", 1.0),
    ("sent_bytes", 1.0),
    ("requests", 1.0),
    ("request_seconds", 1e6),
    ("errors", 1.0),
];

/// A value for each of [`METRICS`].
type Counts = [u64; METRICS.len()];

/// The kernel's counters, by the index in [`COUNTERS`], the frontend and the backend.
type CounterValues = BTreeMap<(usize, SocketAddr, IpAddr), u64>;

/// A map keyed by Service name and pod name.
type EndpointMap<T> = BTreeMap<(String, String), T>;

/// The Ingress proxy's traffic counters, by Service and pod.
#[derive(Default)]
pub struct IngressTrafficCounters {
    by_pod: Mutex<EndpointMap<Counts>>,
    /// The responses by rule and status.
    pub responses: Mutex<ResponseCounts>,
    /// Asks the supervisor to fetch the dataplane's counts.
    pub collection_requested: Notify,
    collected: Notify,
}

impl IngressTrafficCounters {
    /// Adds the counts that another process reported.
    pub fn add_collected(&self, flows: Vec<pb::Flow>, responses: Vec<Responses>) {
        let mut by_pod = self.by_pod.lock();
        for flow in flows {
            if by_pod.len() >= MAX_FLOWS || flow.pod.len() > MAX_NAME_BYTES {
                continue;
            }
            let counts =
                [flow.connections, flow.received_bytes, flow.sent_bytes, flow.requests, flow.latency_us, flow.errors];
            let totals = by_pod.entry((format!("{}/{}", flow.namespace, flow.service), flow.pod)).or_default();
            for (total, more) in totals.iter_mut().zip(counts) {
                *total = total.wrapping_add(more);
            }
        }
        self.responses.lock().add(responses);
        self.collected.notify_waiters();
    }

    /// Fetches the dataplane's counts now, so that they cover the same period as the kernel's.
    async fn collect(&self) {
        let collected = self.collected.notified();
        self.collection_requested.notify_one();
        // The supervisor reports a dataplane that does not respond.
        let _ = tokio::time::timeout(COLLECT_TIMEOUT, collected).await;
    }

    /// Returns the counts since the previous call, and resets the counters.
    pub fn take(&self) -> EndpointMap<Counts> {
        std::mem::take(&mut self.by_pod.lock())
    }
}

#[derive(Default)]
struct ServiceTrafficMeter {
    /// The kernel's counter values at the last reading.
    last_values: CounterValues,
    totals: EndpointMap<Counts>,
    responses: ResponseCounts,
}

/// What the traffic meter reads and writes.
#[derive(Clone)]
pub struct Channels {
    /// The channels to the kubelet.
    pub link: Arc<ProxyLink>,
    /// The current network state.
    pub view: watch::Receiver<NetworkState>,
    /// The Ingress proxy's request counters.
    pub requests: Arc<IngressTrafficCounters>,
    /// Whether the master has last said that someone reads the byte counts.
    pub bytes_are_read: watch::Receiver<bool>,
    /// Whether the rules must count bytes.
    pub counts_bytes: watch::Sender<bool>,
    /// The latest measurement, to be sent to a master.
    pub traffic: watch::Sender<Option<pb::Traffic>>,
}

/// Measures traffic periodically, and publishes it for the masters and as Prometheus metrics.
pub async fn run(channels: Channels, network: NodeNetworkConfig) {
    let mut meter = ServiceTrafficMeter::default();
    let mut since = Instant::now();
    let mut scrapes = channels.link.metrics_read.subscribe();
    let mut read_at = None;
    loop {
        tokio::time::sleep(TRAFFIC_INTERVAL).await;
        channels.requests.collect().await;
        let window_ms =
            std::mem::replace(&mut since, Instant::now()).elapsed().as_millis().try_into().unwrap_or(u32::MAX);
        if scrapes.borrow_and_update().has_changed() || *channels.bytes_are_read.borrow() {
            read_at = Some(since);
        }
        let lacks_bytes = !*channels.counts_bytes.borrow();
        publish(&channels.counts_bytes, read_at.is_some_and(|at| at.elapsed() < BYTE_COUNTING_PERIOD));
        let channels = channels.clone();
        let network = network.clone();
        meter = blocking(move || {
            let view = channels.view.borrow().clone();
            let mut flows = channels.requests.take();
            if let Err(error) = meter.read_kernel(&network, &view, &mut flows) {
                tracing::debug!(%error, "failed to read traffic counters");
            }
            let responses = channels.requests.responses.lock().take();
            if !flows.is_empty() || !responses.is_empty() {
                meter.responses.add(responses);
                channels.link.metrics.send_replace(meter.update_and_render(&view, &flows));
            }
            channels.traffic.send_replace(Some(pb::Traffic {
                window_ms,
                flows: flows.into_iter().map(to_wire).collect(),
                lacks_bytes,
            }));
            meter
        })
        .await;
    }
}

/// Converts the counts of one Service and pod to their wire form.
pub fn to_wire(((service, pod), counts): ((String, String), Counts)) -> pb::Flow {
    let [connections, received_bytes, sent_bytes, requests, latency_us, errors] = counts;
    let (namespace, service) = service.split_once('/').unwrap_or_default();
    pb::Flow {
        namespace: namespace.into(),
        service: service.into(),
        pod,
        connections,
        received_bytes,
        sent_bytes,
        requests,
        latency_us,
        errors,
    }
}

fn service_and_pod(view: &NetworkState, frontend: SocketAddr, backend: IpAddr) -> Option<(String, String)> {
    let has_port = |item: &Item| matches!(item, Item::Service(one) if one.ports.iter().any(|one| one.port == u32::from(frontend.port())));
    let by_address = view.lookup(ServiceIndexKey::Address(frontend.ip())).find(|(_, item)| has_port(item));
    let (service, _) = by_address.or_else(|| view.lookup(ServiceIndexKey::NodePort(frontend.port().into())).next())?;
    let pod = view.endpoints_at(backend).find(|(of, _)| *of == service).map(|(_, endpoint)| endpoint.pod.clone());
    Some((service.to_owned(), pod.unwrap_or_default()))
}

fn read_counters(family: IpFamily, table: &str) -> std::io::Result<CounterValues> {
    let mut values = CounterValues::new();
    for (count, set) in COUNTERS.into_iter().enumerate() {
        for counter in netfilter::counters(family, table, set)? {
            let value = if METRICS[count].0 == "connections" { counter.packets } else { counter.bytes };
            values.insert((count, counter.frontend, counter.backend), value);
        }
    }
    Ok(values)
}

impl ServiceTrafficMeter {
    fn read_kernel(
        &mut self,
        network: &NodeNetworkConfig,
        view: &NetworkState,
        flows: &mut EndpointMap<Counts>,
    ) -> std::io::Result<()> {
        let table = table_name(&network.bridge);
        let mut now = read_counters(IpFamily::V4, &table)?;
        if view.node(&network.node).is_some_and(|node| node_subnet(node, IpFamily::V6).is_some()) {
            match read_counters(IpFamily::V6, &table) {
                Ok(values) => now.extend(values),
                Err(error) => {
                    tracing::debug!(%error, "failed to read IPv6 traffic counters");
                    // Otherwise the next reading would count these values again.
                    now.extend(self.last_values.iter().filter(|(key, _)| key.1.is_ipv6()));
                }
            }
        }
        let before = std::mem::replace(&mut self.last_values, now);
        // Every table on a machine sees all of its packets, so only the first ready node of the machine reports them.
        let mut earlier = view.nodes("").take_while(|(name, _)| *name != network.node);
        if before == self.last_values
            || earlier.any(|(name, node)| node.ready && !node.hollow && view.share_machine(name, &network.node))
        {
            return Ok(());
        }
        for (key @ (count, frontend, backend), value) in &self.last_values {
            // A lower value than before means that the table was replaced.
            let more = value.checked_sub(before.get(key).copied().unwrap_or(0)).unwrap_or(*value);
            if more > 0
                && let Some(flow) = service_and_pod(view, *frontend, *backend)
            {
                flows.entry(flow).or_default()[*count] += more;
            }
        }
        Ok(())
    }

    /// Adds `flows` to the totals and renders them in Prometheus text format. The process's metrics recorder is not
    /// used, because it would keep the series of deleted pods forever.
    fn update_and_render(&mut self, view: &NetworkState, flows: &EndpointMap<Counts>) -> String {
        for (flow, counts) in flows {
            self.totals
                .entry(flow.clone())
                .or_default()
                .iter_mut()
                .zip(counts)
                .for_each(|(total, more)| *total += more);
        }
        let mut pods = BTreeMap::<String, BTreeSet<&str>>::new();
        self.totals.retain(|(service, pod), _| {
            let current = || {
                view.endpoints(service).map(|one| one.pod.as_str()).chain(view.service(service).map(|_| "")).collect()
            };
            pods.entry(service.clone()).or_insert_with(current).contains(pod.as_str())
        });
        let mut text = self.responses.render(view);
        for (count, (name, unit)) in METRICS.into_iter().enumerate() {
            text += &format!("# TYPE hactl_proxy_{name}_total counter\n");
            for ((service, pod), totals) in self.totals.iter().filter(|(_, totals)| totals[count] > 0) {
                let (namespace, service) = service.split_once('/').unwrap_or_default();
                let total = totals[count] as f64 / unit;
                text += &format!(
                    "hactl_proxy_{name}_total{{namespace={namespace:?},service={service:?},pod={pod:?}}} {total}\n"
                );
            }
        }
        text
    }
}
