//! Sums the edge's responses by rule and status, and renders them for Prometheus. A series ends with its Ingress.

use std::collections::BTreeMap;

use edge::protocol::Responses;

use crate::feed::network_state::NetworkState;

/// Maximum number of series. Further ones are not counted.
const MAX_SERIES: usize = 50_000;
const MAX_LABEL_BYTES: usize = 2048;

/// Returns whether `route` is the feed key of an existing Ingress, or empty.
pub fn is_current(view: &NetworkState, route: &str) -> bool {
    route.is_empty() || route.strip_prefix("ingress/").is_some_and(|name| view.ingress(name).is_some())
}

/// The sums by their Prometheus labels.
#[derive(Default)]
pub struct ResponseCounts(BTreeMap<String, Responses>);

impl ResponseCounts {
    /// Adds to the sums.
    pub fn add(&mut self, all: Vec<Responses>) {
        for more in all {
            let labels = labels(&more);
            if let Some(sum) = self.0.get_mut(&labels) {
                sum.count = sum.count.wrapping_add(more.count);
                sum.latency_us = sum.latency_us.wrapping_add(more.latency_us);
            } else if self.0.len() < MAX_SERIES && labels.len() <= MAX_LABEL_BYTES {
                self.0.insert(labels, more);
            }
        }
    }

    /// Removes and returns the sums.
    pub fn take(&mut self) -> Vec<Responses> {
        std::mem::take(&mut self.0).into_values().collect()
    }

    /// Forgets deleted Ingresses, and returns the other series in Prometheus text format.
    pub fn render(&mut self, view: &NetworkState) -> String {
        self.0.retain(|_, sum| is_current(view, &sum.route));

        let mut counts = "# TYPE hactl_ingress_requests_total counter\n".to_owned();
        let mut seconds = "# TYPE hactl_ingress_request_seconds_total counter\n".to_owned();
        for (labels, sum) in &self.0 {
            counts += &format!("hactl_ingress_requests_total{{{labels}}} {}\n", sum.count);
            seconds += &format!("hactl_ingress_request_seconds_total{{{labels}}} {}\n", sum.latency_us as f64 / 1e6);
        }
        counts + &seconds
    }
}

fn labels(Responses { route, host, path, status, .. }: &Responses) -> String {
    let (namespace, name) = route.strip_prefix("ingress/").and_then(|name| name.split_once('/')).unwrap_or_default();
    let escape = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let [namespace, name, host, path] = [namespace, name, host, path].map(escape);
    format!(r#"namespace="{namespace}",ingress="{name}",host="{host}",path="{path}",status="{status}""#)
}

#[test]
fn a_series_is_summed_and_escaped_and_ends_with_its_ingress() {
    let mut view = NetworkState::default();
    view.set("ingress/a/web", Some(rpc::pb::feed_item::Item::Ingress(Default::default())));
    let one =
        Responses { route: "ingress/a/web".into(), path: "/\"\n".into(), status: 502, count: 1, ..Default::default() };
    let mut counts = ResponseCounts::default();
    counts.add(vec![one.clone(), one]);

    assert!(counts.render(&view).contains(r#"{namespace="a",ingress="web",host="",path="/\"\n",status="502"} 2"#));
    assert!(!counts.render(&NetworkState::default()).contains("web"));
}
