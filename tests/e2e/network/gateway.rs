//! Tests of traffic through a Gateway. `policies`, `failures` and `restarts` also visit one.

use super::Fixture;
use super::ingress::wait_for_certificate;
use super::lab::http_get;
use crate::support::{HACTL, eventually};

/// The floating address of the Gateway, and the port of its HTTP listener.
pub const GATEWAY: &str = "192.0.2.18:8080";
const ACCEPTED: &str = "{.status.parents[0].conditions[?(@.type=='Accepted')].status}";

pub fn serves_by_weight_and_respects_the_owner_of_a_host(Fixture { lab, a, c, router, .. }: &Fixture) {
    let kubectl = &lab.kubectl;
    lab.sh("router", &format!("{HACTL} cluster enable gateway-api"));
    for pod in ["a", "b", "c"] {
        kubectl.run(&format!("expose pod {pod} --name only-{pod} --port 8080"), &[]);
    }
    kubectl.apply(include_str!("gateway.yaml"));

    kubectl.wait_for("gatewayclass/hactl", "{.status.conditions[?(@.type=='Accepted')].status}", "True");
    kubectl.wait_for("gateway/public", "{.status.conditions[?(@.type=='Programmed')].status}", "True");
    kubectl.wait_for("gateway/public", "{.status.addresses[*].value}", "192.0.2.18");
    kubectl.wait_for("httproute/canary", ACCEPTED, "True");
    kubectl.wait_for("httproute/intruder -n other", ACCEPTED, "False");

    eventually("it serves other machines", || http_get(router.connect(GATEWAY), "trio.example"));
    let internal = kubectl.get("services -l gateway.networking.k8s.io/gateway-name=public", "{..clusterIP}:8080");
    for from in [a, c, &lab.machine("w2")] {
        for address in [GATEWAY, &internal] {
            eventually(&format!("{} reaches {address}", from.1), || http_get(from.connect(address), "trio.example"));
        }
    }
    wait_for_certificate(lab, "192.0.2.18");

    let get = |host| http_get(Ok(a.reach(GATEWAY)), host);
    let rejected = get("web.example").expect_err("the host belongs to the Ingress").to_string();
    assert!(rejected.starts_with("HTTP/1.1 404"), "{rejected}");

    // A random choice is outside this range less than once in a billion runs.
    let pods = String::from_iter((0..300).filter_map(|_| get("trio.example").expect("served").pop()));
    assert!((1..=75).contains(&pods.matches('c').count()) && !pods.contains('b'), "{pods}");

    for series in [
        r#"hactl_ingress_requests_total{namespace="default",kind="HTTPRoute",name="canary",host="trio.example""#,
        r#"hactl_proxy_requests_total{namespace="default",service="only-c",pod="c"}"#,
    ] {
        kubectl.wait_for_output("get --raw /api/v1/nodes/w1/proxy/metrics", series);
    }
}
