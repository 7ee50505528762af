//! What this node sent to each pod of each Service: the kernel's counters and the Ingress proxy's, for the masters and `/metrics`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rpc::pb::{self, feed_item::Item};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::kernel::netfilter;
use crate::run::{Shared, blocking};
use crate::tables::{COUNTERS, Place, table_name};
use crate::view::{Handle, View};

const EVERY: Duration = Duration::from_secs(3);
/// How long a measurement waits for the dataplane's counts. Later ones go into the next.
const COLLECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The first three in the order of [`COUNTERS`].
#[derive(Clone, Copy)]
pub enum Count {
    Connections,
    ReceivedBytes,
    SentBytes,
    Requests,
    LatencyMicros,
}

/// Of each [`Count`]: its metric, and how many make one of that.
const METRICS: [(&str, f64); 5] =
    [("connections", 1.0), ("received_bytes", 1.0), ("sent_bytes", 1.0), ("requests", 1.0), ("request_seconds", 1e6)];

/// By Service and pod.
type Flows<T> = BTreeMap<(String, String), T>;

#[derive(Default)]
pub struct Tally([AtomicU64; 5]);

impl Tally {
    pub fn add(&self, count: Count, amount: u64) {
        self.0[count as usize].fetch_add(amount, Ordering::Relaxed);
    }
}

/// The Ingress proxy's.
#[derive(Default)]
pub struct Requests {
    tallies: Mutex<Flows<Arc<Tally>>>,
    /// Asks the supervisor to fetch the dataplane's counts.
    pub collection_requested: Notify,
    collected: Notify,
}

impl Requests {
    pub fn tally(&self, service: &str, pod: &str) -> Arc<Tally> {
        self.tallies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry((service.into(), pod.into()))
            .or_default()
            .clone()
    }

    /// Adds the counts that the dataplane reported.
    pub fn add_collected(&self, flows: Vec<pb::Flow>) {
        for flow in flows {
            let tally = self.tally(&format!("{}/{}", flow.namespace, flow.service), &flow.pod);
            tally.add(Count::Connections, flow.connections);
            tally.add(Count::ReceivedBytes, flow.received_bytes);
            tally.add(Count::SentBytes, flow.sent_bytes);
            tally.add(Count::Requests, flow.requests);
            tally.add(Count::LatencyMicros, flow.latency_us);
        }
        self.collected.notify_waiters();
    }

    /// Fetches the dataplane's counts now, so that they cover the same period as the kernel's.
    async fn collect(&self) {
        let collected = self.collected.notified();
        self.collection_requested.notify_one();
        // The supervisor reports a dataplane that does not respond.
        let _ = tokio::time::timeout(COLLECT_TIMEOUT, collected).await;
    }

    /// Since the last time.
    pub fn take(&self) -> Flows<[u64; 5]> {
        let mut taken = Flows::new();
        self.tallies.lock().unwrap_or_else(PoisonError::into_inner).retain(|flow, tally| {
            let in_use = Arc::strong_count(tally) > 1;
            taken.insert(flow.clone(), tally.0.each_ref().map(|count| count.swap(0, Ordering::Relaxed)));
            in_use
        });
        taken
    }
}

#[derive(Default)]
struct Meter {
    /// The kernel's counters as they were read last.
    read: BTreeMap<(usize, SocketAddr, IpAddr), u64>,
    totals: Flows<[u64; 5]>,
}

pub async fn run(shared: Arc<Shared>, place: Place) {
    let (mut meter, mut since) = (Meter::default(), Instant::now());
    loop {
        tokio::time::sleep(EVERY).await;
        shared.requests.collect().await;
        let window_ms =
            std::mem::replace(&mut since, Instant::now()).elapsed().as_millis().try_into().unwrap_or(u32::MAX);
        let (shared, place) = (shared.clone(), place.clone());
        meter = blocking(move || {
            let (view, mut flows) = (shared.view.borrow().clone(), shared.requests.take());
            if let Err(error) = meter.read_kernel(&place, &view, &mut flows) {
                tracing::debug!(%error, "traffic is not counted");
            }
            if !flows.is_empty() {
                shared.link.metrics.send_replace(meter.total(&view, &flows));
            }
            shared
                .traffic
                .send_replace(Some(pb::Traffic { window_ms, flows: flows.into_iter().map(to_wire).collect() }));
            meter
        })
        .await;
    }
}

/// Converts the counts of one Service and pod to their wire form.
pub fn to_wire(((service, pod), counts): ((String, String), [u64; 5])) -> pb::Flow {
    let [connections, received_bytes, sent_bytes, requests, latency_us] = counts;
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
    }
}

fn flow_of(view: &View, frontend: SocketAddr, backend: IpAddr) -> Option<(String, String)> {
    let has_port = |item: &Item| matches!(item, Item::Service(one) if one.ports.iter().any(|one| one.port == u32::from(frontend.port())));
    let by_address = view.found(Handle::Address(frontend.ip())).find(|(_, item)| has_port(item));
    let (service, _) = by_address.or_else(|| view.found(Handle::NodePort(frontend.port().into())).next())?;
    let pod = view.endpoints_at(backend).find(|(of, _)| *of == service).map(|(_, endpoint)| endpoint.pod.clone());
    Some((service.to_owned(), pod.unwrap_or_default()))
}

impl Meter {
    fn read_kernel(&mut self, place: &Place, view: &View, flows: &mut Flows<[u64; 5]>) -> std::io::Result<()> {
        let mut now = BTreeMap::new();
        for (count, set) in COUNTERS.into_iter().enumerate() {
            for counter in netfilter::counters(&table_name(&place.bridge), set)? {
                let value = if count == Count::Connections as usize { counter.packets } else { counter.bytes };
                now.insert((count, counter.frontend, counter.backend), value);
            }
        }
        let before = std::mem::replace(&mut self.read, now);
        // Each table of a machine sees all its packets: the first living node speaks for them.
        let mut earlier = view.nodes("").take_while(|(name, _)| *name != place.node);
        if before == self.read || earlier.any(|(name, node)| node.ready && view.share_machine(name, &place.node)) {
            return Ok(());
        }
        for (key @ (count, frontend, backend), value) in &self.read {
            // Less than before: the table was written anew.
            let more = value.checked_sub(before.get(key).copied().unwrap_or(0)).unwrap_or(*value);
            if more > 0
                && let Some(flow) = flow_of(view, *frontend, *backend)
            {
                flows.entry(flow).or_default()[*count] += more;
            }
        }
        Ok(())
    }

    /// Written here and not through the process's recorder, which would keep the series of every pod that ever was.
    fn total(&mut self, view: &View, flows: &Flows<[u64; 5]>) -> String {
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
            let present = || {
                view.endpoints(service).map(|one| one.pod.as_str()).chain(view.service(service).map(|_| "")).collect()
            };
            pods.entry(service.clone()).or_insert_with(present).contains(pod.as_str())
        });
        let mut text = String::new();
        for (count, (name, unit)) in METRICS.into_iter().enumerate() {
            text += &format!("# TYPE hactl_proxy_{name}_total counter\n");
            for ((service, pod), totals) in self.totals.iter().filter(|(_, totals)| totals[count] > 0) {
                let ((namespace, service), total) =
                    (service.split_once('/').unwrap_or_default(), totals[count] as f64 / unit);
                text += &format!(
                    "hactl_proxy_{name}_total{{namespace={namespace:?},service={service:?},pod={pod:?}}} {total}\n"
                );
            }
        }
        text
    }
}
