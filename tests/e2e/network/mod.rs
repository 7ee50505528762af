//! Where packets go between machines. One lab serves all parts in turn: it takes longer to build than any of them.

mod addresses;
mod failures;
mod health;
mod host_ports;
mod ingress;
mod lab;
mod policies;
mod restarts;
mod services;

use std::io::{Read as _, Write as _};

use crate::pods::READY;
use crate::support::tools::{IMAGE, Tools};
use crate::support::{HACTL, PATIENCE, eventually};
use lab::{Lab, Spot};

const OBJECTS: &str = include_str!("objects.yaml");

/// The pods of objects.yaml: `a` and `shell` on w1, `b` on the same link, `c` behind the router.
struct Scene {
    a: Spot,
    b: Spot,
    c: Spot,
    shell: Spot,
    router: Spot,
    lab: Lab,
}

impl Scene {
    /// As the C library in a pod finds it.
    fn resolve(&self, name: &str) -> String {
        let script =
            r#"$ENV{RES_OPTIONS} = "timeout:1 attempts:1"; print join ".", unpack "C4", gethostbyname $ARGV[0]"#;
        self.lab.sh("w1", &format!("docker exec $(docker ps -q -f name=main_shell) perl -e '{script}' {name}"))
    }

    fn resolves(&self, name: &str, address: &str) {
        eventually(name, || {
            Some(self.resolve(name)).filter(|found| found == address).ok_or("another address, or none")
        });
    }
}

#[test]
fn traffic_finds_its_way_between_machines_and_only_where_it_may() {
    let _tools = Tools::load();
    let lab = Lab::up(&[], &["--external-ips", "203.0.113.0/24"]);
    lab.sh("w1", &format!("DOCKER_HOST= docker save {IMAGE} | docker load"));
    lab.sh("router", "ip address add 192.0.2.20/24 dev near; ip route add 203.0.113.1 via 192.0.2.6");
    let taken = lab.machine("w2").listen(30091);
    lab.kubectl.is("nodes", "{.items[*].status.conditions[?(@.type=='Ready')].status}", "True True True");
    lab.kubectl.apply(OBJECTS);
    let [a, b, c] = ["a", "b", "c"].map(|name| lab.pod("default", name));
    let scene = &Scene { a, b, c, shell: lab.pod("other", "shell"), router: lab.machine("router"), lab };

    pods_reach_each_other_as_themselves(scene);
    services::spread_stick_and_refuse(scene);
    services::keep_the_source_where_they_can(scene);
    services::leave_alone_what_is_anothers(scene, taken);
    services::move_flows_of_udp(scene);
    services::have_names(scene);
    ingress::serves_with_the_newest_certificate(scene);
    host_ports::udp_senders_reach_each_new_pod(scene);
    host_ports::the_ingress_yields_its_ports_and_returns(scene);
    policies::forged_sources_are_dropped(scene);
    policies::keep_out(scene);
    policies::keep_in(scene);
    ingress::a_rollout_loses_no_request_and_all_are_counted(scene);
    failures::the_firewall_and_docker_are_reloaded(scene);
    failures::the_holders_of_addresses_die(scene);
    failures::all_masters_are_away(scene);
}

fn pods_reach_each_other_as_themselves(Scene { lab, a, b, c, shell, router }: &Scene) {
    assert!(lab.sh("w1", "iptables -S FORWARD").contains("-P FORWARD DROP"));
    assert!(lab.sh("w1", &format!("ip route get {}", b.1)).contains("via 192.0.2.6 dev eth0"));
    assert!(!lab.sh("w1", &format!("ip route get {}", c.1)).contains("dev eth0"), "through the tunnel");
    for (from, to) in [(a, b), (a, c), (c, b), (shell, a)] {
        carries(from, to);
    }
    lab.machine("w3").reach(&format!("{}:8080", a.1));
    assert_eq!(a.seen_as("192.0.2.1:90", &router.listen(90)), "192.0.2.5");
    assert!(a.within(|| crate::support::run("ip", &["link", "show", "eth0"])).contains("mtu 1450"));
}

/// Many packets of full size.
fn carries(from: &Spot, to: &Spot) {
    let listener = to.listen(99);
    let mut client = from.reach(&format!("{}:99", to.1));
    let (mut server, source) = listener.accept().expect("accepted");
    assert_eq!(source.ip().to_string(), from.1);
    std::thread::spawn(move || client.write_all(&vec![7; 1 << 20]));
    server.set_read_timeout(Some(PATIENCE)).expect("set");
    assert_eq!(server.read_to_end(&mut Vec::new()).expect("read"), 1 << 20);
}

#[test]
fn wireguard_carries_all_or_the_node_says_why_it_carries_nothing() {
    let lab = Lab::up(&["MASTERS=", "WORKERS=w1 w2"], &["--pod-network", "wireguard", "--external-ips", "203.0.113.1"]);
    if lab.sh("router", "ip link add probe type wireguard || echo missing").is_empty() {
        lab.kubectl.apply(OBJECTS);
        carries(&lab.pod("default", "a"), &lab.pod("default", "b"));
    } else {
        lab.kubectl.says("describe node w1", "no interface for WireGuard, and nothing is sent in clear");
        assert_eq!(lab.kubectl.get("node/w1", READY), "False");
    }
    assert_eq!(lab.sh("w1", "ip route show proto 104 dev eth0"), "");

    for (without, said) in [
        ("env PATH=/nowhere", "install the package nftables"),
        ("setpriv --bounding-set -net_admin", "must run as root"),
    ] {
        lab.act("kill", "w1");
        lab.sh(
            "w1",
            &format!(
                "cd {}/w1; {without} {HACTL} run --data-dir data >>hactl.log 2>&1 & echo $! >hactl.process",
                lab.dir
            ),
        );
        lab.kubectl.says("describe node w1", said);
    }
    lab.act("kill", "w1");
    lab.sh("w1", "ip address add 10.96.5.1/24 dev eth0");
    lab.act("start", "w1");
    lab.kubectl.says("describe node w1", "10.96.5.1 of eth0 lies in service-cidr");
}
