//! Sums the edge's responses by rule and status, and renders them for Prometheus. A series ends with its object.

use base::limit::FairMap;
use edge::protocol::Responses;

use crate::feed::network_state::NetworkState;

/// Maximum number of series. A further one replaces one of the namespace that has the most, or is not counted.
const MAX_SERIES: usize = 50_000;
const MAX_LABEL_BYTES: usize = 2048;

/// The kinds about which the edge may report, by the first segment of their feed keys.
const KINDS: [(&str, &str); 6] = [
    ("ingress", "Ingress"),
    ("gateway", "Gateway"),
    ("httproute", "HTTPRoute"),
    ("grpcroute", "GRPCRoute"),
    ("tlsroute", "TLSRoute"),
    ("backendtlspolicy", "BackendTLSPolicy"),
];

/// Splits a feed key into one of [`KINDS`] and `NAMESPACE/NAME`.
fn split_kind(key: &str) -> Option<(&'static str, &str)> {
    let (prefix, name) = key.split_once('/')?;
    KINDS.iter().find(|(known, _)| *known == prefix).map(|(_, kind)| (*kind, name))
}

/// Returns whether `route` is the feed key of an existing object that the edge serves, or empty.
pub fn is_current(view: &NetworkState, route: &str) -> bool {
    route.is_empty() || (split_kind(route).is_some() && view.item(route).is_some())
}

/// The sums by their namespaces and Prometheus labels.
#[derive(Default)]
pub struct ResponseCounts(FairMap<String, String, Responses>);

impl ResponseCounts {
    /// Adds to the sums.
    pub fn add(&mut self, all: Vec<Responses>) {
        for more in all {
            let labels = labels(&more);
            let namespace = more.route.split('/').nth(1).unwrap_or_default().to_owned();
            if let Some(sum) = self.0.get_mut(&namespace, &labels) {
                sum.count = sum.count.wrapping_add(more.count);
                sum.latency_us = sum.latency_us.wrapping_add(more.latency_us);
            } else if labels.len() <= MAX_LABEL_BYTES && self.0.make_room(&namespace, MAX_SERIES) {
                self.0.insert(&namespace, labels, more);
            }
        }
    }

    /// Removes and returns the sums.
    pub fn take(&mut self) -> Vec<Responses> {
        std::mem::take(&mut self.0).into_entries().map(|(_, sum)| sum).collect()
    }

    /// Forgets deleted objects, and returns the other series in Prometheus text format.
    pub fn render(&mut self, view: &NetworkState) -> String {
        self.0.retain(|sum| is_current(view, &sum.route));

        let mut counts = "# TYPE hactl_ingress_requests_total counter\n".to_owned();
        let mut seconds = "# TYPE hactl_ingress_request_seconds_total counter\n".to_owned();
        for (labels, sum) in self.0.entries() {
            counts += &format!("hactl_ingress_requests_total{{{labels}}} {}\n", sum.count);
            seconds += &format!("hactl_ingress_request_seconds_total{{{labels}}} {}\n", sum.latency_us as f64 / 1e6);
        }
        counts + &seconds
    }
}

fn labels(Responses { route, host, path, status, .. }: &Responses) -> String {
    let (kind, name) = split_kind(route).unwrap_or(("Ingress", ""));
    let (namespace, name) = name.split_once('/').unwrap_or_default();
    let escape = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let [namespace, name, host, path] = [namespace, name, host, path].map(escape);

    let object = match kind {
        "Ingress" => format!(r#"ingress="{name}""#),
        _ => format!(r#"kind="{kind}",name="{name}""#),
    };
    format!(r#"namespace="{namespace}",{object},host="{host}",path="{path}",status="{status}""#)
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

#[test]
fn a_route_has_its_kind_as_a_label_and_other_items_have_no_series() {
    use rpc::pb::feed_item::Item;
    let mut view = NetworkState::default();
    view.set("httproute/a/web", Some(Item::RouteSet(Default::default())));
    view.set("service/a/web", Some(Item::Service(Default::default())));
    let keys = ["httproute/a/web", "grpcroute/a/web", "service/a/web"];
    let mut counts = ResponseCounts::default();
    counts.add(keys.map(|key| Responses { route: key.into(), ..Default::default() }).into());

    assert!(counts.render(&view).contains(r#"{namespace="a",kind="HTTPRoute",name="web",host="""#));
    assert_eq!(counts.take().len(), 1);
}

#[test]
fn a_namespace_that_has_all_series_yields_to_another() {
    let one = |route: &str, status: u32| Responses { route: route.into(), status, ..Default::default() };
    let mut counts = ResponseCounts::default();
    counts.add((0..).take(MAX_SERIES).map(|status| one("ingress/greedy/web", status)).collect());
    counts.add(vec![one("ingress/other/web", 200), one("httproute/greedy/more", 200)]);

    let sums = counts.take();
    assert_eq!(sums.len(), MAX_SERIES);
    assert!(sums.iter().any(|sum| sum.route == "ingress/other/web"));
    assert!(!sums.iter().any(|sum| sum.route == "httproute/greedy/more"));
}
