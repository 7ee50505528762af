//! Traffic as the proxies count it, and the metrics that autoscalers and the metrics API know it by.
//!
//! **Invariant:** a connection or a request is counted once, by the node that chose its pod.

use objects::selector::LabelSelector;

/// What one node sent lately to one pod of a Service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Flow {
    pub namespace: String,
    pub service: String,
    /// Empty where no pod answered.
    pub pod: String,
    /// Per second, in the order of [`METRICS`]; the last is the seconds that all requests took together.
    pub rates: [f64; 5],
}

pub const REQUESTS: &str = "requests_per_second";
pub const CONNECTIONS: &str = "connections_per_second";
pub const LATENCY: &str = "latency_seconds";
pub const METRICS: [&str; 5] = [REQUESTS, CONNECTIONS, "received_bytes_per_second", "sent_bytes_per_second", LATENCY];

/// The metric over all these flows, in thousandths; `None` for a name that is none of [`METRICS`].
pub fn measure<'a>(metric: &str, flows: impl IntoIterator<Item = &'a Flow>) -> Option<i64> {
    let at = METRICS.iter().position(|known| *known == metric)?;
    let add = |(sum, requests), flow: &Flow| (sum + flow.rates[at], requests + flow.rates[0]);
    let (sum, requests): (f64, f64) = flows.into_iter().fold((0.0, 0.0), add);
    let value = if metric == LATENCY && requests > 0.0 { sum / requests } else { sum };
    Some((value * 1000.0).round() as i64)
}

/// Whether the selector of a metric takes in this Service: `service` is the one label that metrics have.
pub fn selects(selector: &LabelSelector, service: &str) -> bool {
    selector.selects(|label| (label == "service").then_some(service))
}
