//! Tests of all Service types and their DNS names.

use std::collections::BTreeSet;
use std::net::{TcpListener, UdpSocket};

use serde_json::json;

use super::Fixture;
use super::lab::{DROP_TIMEOUT, NetworkNamespace, http_get};
use crate::support::eventually;

/// Sends many requests, and returns the one-letter names of the pods that responded, sorted.
pub fn responding_pods(from: &NetworkNamespace, to: &str) -> String {
    let names = (0..40).map_while(|_| http_get(from.connect(to), "").ok()?.pop());
    BTreeSet::from_iter(names).into_iter().collect()
}

pub fn wait_for_backends(from: &NetworkNamespace, to: &str, pods: &str) {
    eventually(&format!("{pods} answer {} at {to}", from.1), || {
        let found = responding_pods(from, to);
        if found == pods { Ok(()) } else { Err(found) }
    });
}

pub fn balance_keep_affinity_and_reject(Fixture { lab, a, b, c, .. }: &Fixture) {
    for from in [a, c, &lab.machine("w2")] {
        wait_for_backends(from, "10.96.0.20:80", "abc");
        assert_eq!(responding_pods(from, "10.96.0.21:80").len(), 1);
        for nobody in ["10.96.0.23:80", "10.96.0.20:81"] {
            assert_eq!(
                from.connect(nobody).expect_err("refused").kind(),
                std::io::ErrorKind::ConnectionRefused,
                "{} to {nobody}",
                from.1
            );
        }
    }
    wait_for_backends(b, "10.96.0.22:80", "b");
}

pub fn preserve_the_source_address_where_possible(Fixture { lab, a, c, shell, router, .. }: &Fixture) {
    let listener = a.listen(90);
    let gateway = format!("{}.1", a.1.rsplit_once('.').expect("an address").0);
    for (from, to, source) in [
        (c, "10.96.0.24:90", c.1.as_str()),
        (shell, "10.96.0.24:90", &shell.1),
        (c, "192.0.2.15:90", &c.1),
        (a, "10.96.0.24:90", &gateway),
        (router, "192.0.2.6:30090", "192.0.2.6"),
        (router, "203.0.113.1:90", "192.0.2.6"),
        (&lab.machine("w2"), "127.0.0.1:30090", "192.0.2.6"),
        (router, "192.0.2.5:30092", "192.0.2.1"),
        (router, "192.0.2.16:90", "192.0.2.1"),
    ] {
        assert_eq!(from.observed_source(to, &listener), source, "{} to {to}", from.1);
    }
    router.observed_source("198.51.100.7:30090", &listener);
    router.wait_until_blocked("192.0.2.6:30092");
    lab.machine("m1").wait_until_blocked("192.0.2.16:90");
    assert!(http_get(router.connect("192.0.2.5:30093"), "").expect("healthy").contains(r#""localEndpoints":1"#));
    assert!(http_get(router.connect("192.0.2.6:30093"), "").expect_err("no pod").to_string().contains("503"));
    assert_eq!(a.observed_source("10.96.0.25:80", &router.listen(90)), "192.0.2.5");
}

pub fn yield_ports_and_addresses_in_use(Fixture { lab, a, router, .. }: &Fixture, taken: TcpListener) {
    lab.kubectl.wait_for_output("describe service one", "port 30091 of node w2 cannot be bound");
    assert_eq!(router.observed_source("192.0.2.6:30091", &taken), "192.0.2.1");
    drop(taken);
    router.observed_source("192.0.2.6:30091", &a.listen(90));

    lab.kubectl.run(
        "patch service local --type=json -p",
        &[r#"[{"op": "replace", "path": "/spec/ports/0/port", "value": 89}]"#],
    );
    router.observed_source("192.0.2.16:89", &a.listen(90));
    assert!(!lab.kubectl.run("describe service local", &[]).contains("NodePortInUse"));

    lab.kubectl.wait_for_output(
        "describe service strangers",
        "192.0.2.20 cannot be used: the machine 02:00:00:00:00:01 has it",
    );
    a.observed_source("192.0.2.20:80", &router.listen(80));
    let refused = lab.kubectl.try_run("patch service trio -p", &[r#"{"spec":{"externalIPs":["192.0.2.1"]}}"#]);
    assert!(refused.expect_err("refused").contains("spec.externalIPs[0]"));
    assert!(lab.sh("w1", "nft list ruleset").contains("10.96.0.24 . sctp . 90"));
    if !std::path::Path::new("/proc/net/sctp").exists() {
        lab.kubectl.wait_for_output("describe service one", "has no SCTP");
    }
}

pub fn move_udp_flows_to_new_endpoints(Fixture { lab, a, b, c, router, .. }: &Fixture) {
    // A child that another thread has forked holds the previous socket until `exec`.
    let socket = |namespace: &NetworkNamespace| {
        eventually("the port is free", || namespace.within(|| UdpSocket::bind("0.0.0.0:90")))
    };
    let clients = [(socket(c), "10.96.0.24:90"), (socket(router), "192.0.2.6:30090")];
    for (name, pod) in [("a", a), ("b", b), ("a", a)] {
        lab.kubectl.run(&format!("set selector service one name={name}"), &[]);
        for (client, to) in &clients {
            let server = socket(pod);
            server.set_read_timeout(Some(DROP_TIMEOUT)).expect("set");
            eventually(&format!("{to} leads to {name}"), || {
                client.send_to(b"?", to).and_then(|_| server.recv(&mut [0]))
            });
        }
    }
}

pub fn share_an_address(Fixture { lab, b, router, .. }: &Fixture) {
    let service = |protocol: &str| {
        let annotations = json!({"metallb.io/allow-shared-ip": "dns", "metallb.io/loadBalancerIPs": "192.0.2.17"});
        let ports = json!([{"port": 53, "protocol": protocol}]);
        json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": protocol.to_lowercase(), "annotations": annotations},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "selector": {"name": "b"},
                "ports": ports}})
    };
    lab.kubectl.create(&["TCP", "UDP"].map(service));

    let shared = "192.0.2.17:53";
    let listener = b.listen(53);
    let server = b.within(|| UdpSocket::bind("0.0.0.0:53")).expect("bound");
    let client = router.within(|| UdpSocket::bind("0.0.0.0:0")).expect("bound");
    server.set_read_timeout(Some(DROP_TIMEOUT)).expect("set");
    assert_eq!(router.observed_source(shared, &listener), "192.0.2.1");
    eventually("a datagram arrives", || client.send_to(b"?", shared).and_then(|_| server.recv(&mut [0])));

    lab.kubectl.run("delete service udp", &[]);
    eventually("its rules are gone", || lab.on("w2").sh("! nft list ruleset | grep -F '192.0.2.17 . udp'"));
    lab.sh("router", "ip neighbour flush to 192.0.2.17");
    router.observed_source(shared, &listener);
    assert_eq!(lab.holder("192.0.2.17"), "w2");
    lab.kubectl.run("delete service tcp", &[]);
}

pub fn resolve_by_dns(fixture: &Fixture) {
    let create =
        |hosts| fixture.lab.kubectl.try_run("create configmap hactl-dns -n kube-system --from-literal", &[hosts]);
    assert!(create("hosts=\nnas.example 192.0.2.77").expect_err("rejected").contains("line 2"));
    create("hosts=192.0.2.77 nas.example\ntrio.default.svc.cluster.local *.apps.example").expect("created");

    for (name, address) in [
        ("nas.example.", "192.0.2.77"),
        ("shop.apps.example.", "10.96.0.20"),
        ("trio.default", "10.96.0.20"),
        ("alias.default.svc", "10.96.0.20"),
        ("bob.each.default", &fixture.b.1),
        ("kubernetes.default.svc.cluster.local.", "10.96.0.1"),
        ("trio.other.svc.cluster.local.", ""),
    ] {
        fixture.wait_for_resolution(name, address);
    }
}
