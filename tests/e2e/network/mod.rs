//! Tests of traffic between machines. Most scenarios share one lab and run in turn, because building it takes longer
//! than any of them.

mod acme;
mod addresses;
mod dual_stack;
mod failures;
mod gateway;
mod health;
mod host_ports;
mod ingress;
mod lab;
mod policies;
mod restarts;
mod services;
mod settings;

use std::io::{Read as _, Write as _};

use crate::fixtures::pods::READY;
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{HACTL, WAIT_TIMEOUT, eventually};
use lab::{NetworkNamespace, NetworkTestLab};

const OBJECTS: &str = include_str!("objects.yaml");

/// The network lab with the pods of `objects.yaml`: `a` and `shell` on w1, `b` on the same link, and `c` behind the
/// router.
struct Fixture {
    a: NetworkNamespace,
    b: NetworkNamespace,
    c: NetworkNamespace,
    shell: NetworkNamespace,
    router: NetworkNamespace,
    lab: NetworkTestLab,
}

impl Fixture {
    /// Resolves `name` with the C library in a pod, and returns the address or an empty string.
    fn resolve(&self, name: &str) -> String {
        let script =
            r#"$ENV{RES_OPTIONS} = "timeout:1 attempts:1"; print join ".", unpack "C4", gethostbyname $ARGV[0]"#;
        self.lab.sh("w1", &format!("docker exec $(docker ps -q -f name=main_shell) perl -e '{script}' {name}"))
    }

    fn wait_for_resolution(&self, name: &str, address: &str) {
        eventually(name, || {
            Some(self.resolve(name)).filter(|found| found == address).ok_or("another address, or none")
        });
    }
}

#[test]
fn services_ingress_and_network_policies_work_across_machines() {
    let _tools = TestToolsImage::load();
    let lab = NetworkTestLab::up(3, 3, &["--external-ips", "203.0.113.0/24"]);
    lab.sh("w1", &format!("DOCKER_HOST= docker save {IMAGE} | docker load"));
    lab.sh("router", "ip address add 192.0.2.20/24 dev near; ip route add 203.0.113.1 via 192.0.2.6");
    let taken = lab.machine("w2").listen(30091);
    lab.kubectl.wait_for("nodes", "{.items[*].status.conditions[?(@.type=='Ready')].status}", "True True True");
    lab.kubectl.apply(OBJECTS);
    let [a, b, c] = ["a", "b", "c"].map(|name| lab.pod("default", name));
    let fixture = &Fixture { a, b, c, shell: lab.pod("other", "shell"), router: lab.machine("router"), lab };

    pod_traffic_keeps_its_source_address(fixture);
    services::balance_keep_affinity_and_reject(fixture);
    services::preserve_the_source_address_where_possible(fixture);
    services::yield_ports_and_addresses_in_use(fixture, taken);
    services::move_udp_flows_to_new_endpoints(fixture);
    services::share_an_address(fixture);
    services::resolve_by_dns(fixture);
    ingress::serves_with_the_newest_certificate(fixture);
    ingress::protects_or_closes_and_explains(fixture);
    gateway::serves_by_weight_and_respects_the_owner_of_a_host(fixture);
    host_ports::udp_senders_reach_each_new_pod(fixture);
    host_ports::the_ingress_yields_its_ports_and_returns(fixture);
    policies::forged_sources_are_dropped(fixture);
    policies::ingress_rules_are_enforced(fixture);
    policies::egress_rules_are_enforced(fixture);
    settings::take_effect_and_leave_assigned_addresses(fixture);
    ingress::a_rollout_loses_no_request_and_all_are_counted(fixture);
    failures::traffic_survives_firewall_and_docker_reloads(fixture);
    failures::floating_addresses_fail_over(fixture);
    failures::a_cut_node_is_routed_around_without_masters(fixture);
    failures::traffic_flows_without_masters(fixture);
}

fn pod_traffic_keeps_its_source_address(Fixture { lab, a, b, c, shell, router }: &Fixture) {
    assert!(lab.sh("w1", "iptables -S FORWARD").contains("-P FORWARD DROP"));
    assert!(lab.sh("w1", &format!("ip route get {}", b.1)).contains("via 192.0.2.6 dev eth0"));
    assert!(!lab.sh("w1", &format!("ip route get {}", c.1)).contains("dev eth0"), "through the tunnel");
    for (from, to) in [(a, b), (a, c), (c, b), (shell, a)] {
        assert_bulk_transfer(from, to);
    }
    lab.machine("w3").reach(&format!("{}:8080", a.1));
    assert_eq!(a.observed_source("192.0.2.1:90", &router.listen(90)), "192.0.2.5");
    assert!(a.within(|| crate::support::run("ip", &["link", "show", "eth0"])).contains("mtu 1450"));
}

/// Checks that a transfer of many full-size packets arrives completely and with its source address.
fn assert_bulk_transfer(from: &NetworkNamespace, to: &NetworkNamespace) {
    let listener = to.listen(99);
    let mut client = from.reach(&format!("{}:99", to.1));
    let (mut server, source) = listener.accept().expect("accepted");
    assert_eq!(source.ip().to_string(), from.1);
    std::thread::spawn(move || client.write_all(&vec![7; 1 << 20]));
    server.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
    assert_eq!(server.read_to_end(&mut Vec::new()).expect("read"), 1 << 20);
}

fn has_wireguard(lab: &NetworkTestLab) -> bool {
    lab.sh("router", "ip link add probe type wireguard || echo missing").is_empty()
}

#[test]
fn a_node_reports_why_it_has_no_pod_network_and_sends_nothing_in_clear() {
    let lab = NetworkTestLab::up(1, 2, &["--pod-network", "wireguard", "--external-ips", "203.0.113.1"]);
    if has_wireguard(&lab) {
        lab.kubectl.wait_for("node/w1", READY, "True");
    } else {
        lab.kubectl.wait_for_output("describe node w1", "no interface for WireGuard, and nothing is sent in clear");
        assert_eq!(lab.kubectl.get("node/w1", READY), "False");
    }
    assert_eq!(lab.sh("w1", "ip route show proto 104 dev eth0"), "");

    for (without, expected) in [
        ("env PATH=/nowhere", "install the package nftables"),
        ("setpriv --bounding-set -net_admin", "must run as root"),
    ] {
        lab.kill_hactl("w1");
        let mut command = lab.on("w1").command("env").expect("it is on");
        lab.on("w1").spawn_hactl(command.args(without.split(' ')).args([HACTL, "run"])).expect("hactl starts");
        lab.kubectl.wait_for_output("describe node w1", expected);
    }
    lab.kill_hactl("w1");
    lab.sh("w1", "ip address add 10.96.5.1/24 dev eth0");
    lab.start_hactl("w1");
    lab.kubectl.wait_for_output("describe node w1", "10.96.5.1 of eth0 lies in service-cluster-ip-range");
}
