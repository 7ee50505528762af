//! Services of every type, and their names.

use std::collections::BTreeSet;
use std::net::{TcpListener, UdpSocket};

use super::Scene;
use super::lab::{SILENCE, Spot, page};
use crate::support::eventually;

/// Of many requests, by their one letter.
pub fn answering(from: &Spot, to: &str) -> String {
    let names = (0..40).map_while(|_| page(from.connect(to), "").ok()?.pop());
    BTreeSet::from_iter(names).into_iter().collect()
}

pub fn is_answered_by(from: &Spot, to: &str, pods: &str) {
    eventually(&format!("{pods} answer {} at {to}", from.1), || {
        let found = answering(from, to);
        if found == pods { Ok(()) } else { Err(found) }
    });
}

pub fn spread_stick_and_refuse(Scene { lab, a, b, c, .. }: &Scene) {
    for from in [a, c, &lab.machine("w2")] {
        is_answered_by(from, "10.96.0.20:80", "abc");
        assert_eq!(answering(from, "10.96.0.21:80").len(), 1);
        for nobody in ["10.96.0.23:80", "10.96.0.20:81"] {
            assert_eq!(
                from.connect(nobody).expect_err("refused").kind(),
                std::io::ErrorKind::ConnectionRefused,
                "{} to {nobody}",
                from.1
            );
        }
    }
    is_answered_by(b, "10.96.0.22:80", "b");
}

pub fn keep_the_source_where_they_can(Scene { lab, a, c, shell, router, .. }: &Scene) {
    let (listener, gateway) = (a.listen(90), format!("{}.1", a.1.rsplit_once('.').expect("an address").0));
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
        assert_eq!(from.seen_as(to, &listener), source, "{} to {to}", from.1);
    }
    router.seen_as("198.51.100.7:30090", &listener);
    router.is_kept_from("192.0.2.6:30092");
    lab.machine("m1").is_kept_from("192.0.2.16:90");
    assert!(page(router.connect("192.0.2.5:30093"), "").expect("healthy").contains(r#""localEndpoints":1"#));
    assert!(page(router.connect("192.0.2.6:30093"), "").expect_err("no pod").to_string().contains("503"));
    assert_eq!(a.seen_as("10.96.0.25:80", &router.listen(90)), "192.0.2.5");
}

pub fn leave_alone_what_is_anothers(Scene { lab, a, router, .. }: &Scene, taken: TcpListener) {
    lab.kubectl.says("describe service one", "port 30091 of node w2 cannot be had");
    assert_eq!(router.seen_as("192.0.2.6:30091", &taken), "192.0.2.1");
    drop(taken);
    router.seen_as("192.0.2.6:30091", &a.listen(90));

    lab.kubectl.run(
        "patch service local --type=json -p",
        &[r#"[{"op": "replace", "path": "/spec/ports/0/port", "value": 89}]"#],
    );
    router.seen_as("192.0.2.16:89", &a.listen(90));
    assert!(!lab.kubectl.run("describe service local", &[]).contains("NodePortInUse"));

    lab.kubectl.says("describe service strangers", "192.0.2.20 is not taken: the machine 02:00:00:00:00:01 has it");
    a.seen_as("192.0.2.20:80", &router.listen(80));
    let refused = lab.kubectl.attempt("patch service trio -p", &[r#"{"spec":{"externalIPs":["192.0.2.1"]}}"#]);
    assert!(refused.expect_err("refused").contains("spec.externalIPs[0]"));
    assert!(lab.sh("w1", "nft list ruleset").contains("10.96.0.24 . sctp . 90"));
    if !std::path::Path::new("/proc/net/sctp").exists() {
        lab.kubectl.says("describe service one", "has no SCTP");
    }
}

pub fn move_flows_of_udp(Scene { lab, a, b, c, router, .. }: &Scene) {
    let socket = |spot: &Spot| spot.within(|| UdpSocket::bind("0.0.0.0:90")).expect("bound");
    let clients = [(socket(c), "10.96.0.24:90"), (socket(router), "192.0.2.6:30090")];
    for (name, pod) in [("a", a), ("b", b), ("a", a)] {
        lab.kubectl.run(&format!("set selector service one name={name}"), &[]);
        for (client, to) in &clients {
            let server = socket(pod);
            server.set_read_timeout(Some(SILENCE)).expect("set");
            eventually(&format!("{to} leads to {name}"), || {
                client.send_to(b"?", to).and_then(|_| server.recv(&mut [0]))
            });
        }
    }
}

pub fn have_names(scene: &Scene) {
    for (name, address) in [
        ("trio.default", "10.96.0.20"),
        ("alias.default.svc", "10.96.0.20"),
        ("bob.each.default", &scene.b.1),
        ("kubernetes.default.svc.cluster.local.", "10.96.0.1"),
        ("trio.other.svc.cluster.local.", ""),
    ] {
        scene.resolves(name, address);
    }
}
