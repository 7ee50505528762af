//! Service traffic as measured by the node proxies, and the metrics derived from it for autoscalers and the metrics
//! API.
//!
//! **Invariant:** each connection or request is counted once, by the node that selected its backend pod.

use objects::selector::LabelSelector;

/// The recent rate of traffic from one node to one pod of a Service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodTrafficRate {
    /// Namespace of the Service that received the traffic.
    pub namespace: String,
    /// Name of the Service that received the traffic.
    pub service: String,
    /// Name of the backend pod; empty if no pod responded.
    pub pod: String,
    /// Traffic rates per second, in the order of [`METRICS`]. That of [`LATENCY`] is the summed duration of all
    /// requests, in seconds.
    pub rates: [f64; METRICS.len()],
}

/// The latest traffic reports of all nodes.
#[derive(Clone, Debug, Default)]
pub struct ClusterTrafficRates {
    /// The traffic from each node to each pod.
    pub flows: Vec<PodTrafficRate>,
    /// Whether most nodes have not counted bytes, so that the byte rates are not known. That ends within seconds of the
    /// first request for them.
    pub lacks_bytes: bool,
}

/// Name of the metric for HTTP requests per second through an Ingress or a Gateway.
pub const REQUESTS: &str = "requests_per_second";
/// Name of the metric for those [`REQUESTS`] that get a status of 500 or above, from a pod or from the proxy.
pub const ERRORS: &str = "errors_per_second";
/// Name of the metric for new connections per second to a Service.
pub const CONNECTIONS: &str = "connections_per_second";
/// Name of the metric for the mean latency of HTTP requests, in seconds.
pub const LATENCY: &str = "latency_seconds";
/// The end of the names of the metrics that count bytes. Proxies count those only while someone reads them.
pub const BYTES_SUFFIX: &str = "_bytes_per_second";
/// Names of all traffic metrics, in the order in which a flow stores its rates.
pub const METRICS: [&str; 6] =
    [REQUESTS, CONNECTIONS, "received_bytes_per_second", "sent_bytes_per_second", LATENCY, ERRORS];

/// Aggregates a metric over the flows and returns it in thousandths, or `None` if the name is not in [`METRICS`].
pub fn measure<'a>(metric: &str, flows: impl IntoIterator<Item = &'a PodTrafficRate>) -> Option<i64> {
    let at = METRICS.iter().position(|known| *known == metric)?;
    let mut sum = 0.0_f64;
    let mut requests = 0.0_f64;
    for flow in flows {
        sum += flow.rates[at];
        requests += flow.rates[0];
    }
    let value = if metric == LATENCY && requests > 0.0 { sum / requests } else { sum };
    Some((value * 1000.0).round() as i64)
}

/// Returns whether a metric selector matches a Service. Traffic metrics have the single label `service`.
pub fn selects(selector: &LabelSelector, service: &str) -> bool {
    selector.matches_with(|label| if label == "service" { Some(service) } else { None })
}
