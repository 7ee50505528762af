//! Tests of traffic while components fail. Recovery times are printed, not asserted.

use std::time::Instant;

use lab::{Fault, ProcessSignal};

use super::Fixture;
use super::gateway::GATEWAY;
use super::lab::{NetworkNamespace, http_get};
use super::services::wait_for_backends;
use crate::fixtures::pods::READY;
use crate::support::{HACTL, eventually, eventually_promptly, run};

const TRIO: &str = "10.96.0.20:80";

pub fn traffic_survives_firewall_and_docker_reloads(Fixture { lab, a, c, shell, .. }: &Fixture) {
    for damage in [
        "nft flush map ip $(nft list tables | grep -o 'hactl.*') inside",
        "iptables -F",
        "nft flush ruleset",
        "ip route flush proto 104; ip link delete $(ip -br link show type vxlan | cut -d' ' -f1)",
    ] {
        lab.sh("w1", damage);
        wait_for_backends(a, TRIO, "abc");
    }
    lab.kubectl.wait_for_output("describe node w1", "RulesRepaired");
    assert!(!lab.kubectl.run("describe node w2", &[]).contains("RulesRepaired"));
    lab.on("w1").signal_docker(ProcessSignal::Terminate).expect("Docker stops");
    lab.on("w1").start_docker().expect("Docker starts");
    super::assert_bulk_transfer(a, c);
    super::assert_bulk_transfer(c, a);
    shell.wait_until_blocked(&format!("{}:8080", c.1));
}

fn wait_for_api(from: &NetworkNamespace, address: &str) {
    let curl = format!("curl -fsSk -m 5 --connect-timeout 2 --noproxy '*' https://{address}/readyz 2>&1 || true");
    eventually(address, || {
        Some(from.within(|| run("sh", &["-c", &curl]))).filter(|output| output == "ok").ok_or("not ready")
    });
}

pub fn floating_addresses_fail_over(Fixture { lab, a, b, c, router, .. }: &Fixture) {
    let moves = |address: &str, harm: &dyn Fn(&str)| {
        let old = lab.holder(address);
        let since = Instant::now();
        harm(&old);
        let new = eventually_promptly(address, || {
            Some(lab.holder(address)).filter(|new| !new.is_empty() && *new != old).ok_or("it stays")
        });
        println!("{address} went from {old} to {new} in {:.2?}", since.elapsed());
        old
    };
    let node = moves("192.0.2.10", &|node| lab.on(node).inject(Fault::Unplug).expect("unplugged"));
    eventually("a pod that lives answers", || http_get(router.connect("192.0.2.10:80"), "trio.example"));
    wait_for_backends(c, TRIO, if node == "w1" { "bc" } else { "ac" });

    // Traffic reacts before the masters do. An endpoint that they remove late would stay away once they are killed.
    lab.kubectl.wait_for(&format!("node/{node}"), READY, "Unknown");
    lab.on(&node).heal(Fault::Unplug).expect("plugged in");
    lab.kubectl.wait_for(&format!("node/{node}"), READY, "True");
    lab.kubectl.wait_for("pod/a", READY, "True");
    lab.kubectl.wait_for("pod/b", READY, "True");
    for from in [a, b, c] {
        wait_for_backends(from, TRIO, "abc");
    }

    let master = moves("192.0.2.9", &|master| lab.kill_hactl(master));
    wait_for_api(&lab.machine(&master), "192.0.2.9:6443");
    wait_for_api(c, "10.96.0.1");
    lab.kubectl.wait_for_output("get service trio", "10.96.0.20");
}

pub fn a_cut_node_is_routed_around_without_masters(Fixture { lab, a, c, .. }: &Fixture) {
    for master in ["m1", "m2", "m3"] {
        lab.kill_hactl(master);
    }

    lab.on("w2").inject(Fault::Unplug).expect("unplugged");
    for from in [a, c] {
        eventually("no connection goes to the cut node", || {
            (0..40).try_for_each(|_| http_get(from.connect(TRIO), "").map(drop))
        });
    }

    lab.on("w2").heal(Fault::Unplug).expect("plugged in");
    for from in [a, c] {
        wait_for_backends(from, TRIO, "abc");
    }
}

pub fn traffic_flows_without_masters(fixture @ Fixture { lab, a, c, shell, .. }: &Fixture) {
    for machine in ["m1", "m2", "m3", "w1"] {
        lab.kill_hactl(machine);
    }
    a.reach(TRIO);
    lab.sh("w1", "nft flush ruleset");
    lab.start_hactl("w1");
    a.reach(TRIO);
    eventually("the Gateway serves", || http_get(a.connect(GATEWAY), "trio.example"));
    fixture.wait_for_resolution("trio.default", "10.96.0.20");
    shell.wait_until_blocked(&format!("{}:8080", c.1));

    lab.sh("w3", &format!("{HACTL} cluster leave --force --data-dir {}/w3/data", lab.dir));
    assert_eq!(
        lab.sh(
            "w3",
            "ip route show proto 104; ip link show type vxlan; (nft list tables; iptables -S) | grep hactl || true"
        ),
        ""
    );
}
