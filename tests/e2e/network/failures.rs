//! What traffic does while things break. Times are printed, not judged.

use std::time::Instant;

use super::Scene;
use super::lab::{Spot, page};
use super::services::is_answered_by;
use crate::support::{HACTL, eventually, run};

const TRIO: &str = "10.96.0.20:80";

pub fn the_firewall_and_docker_are_reloaded(Scene { lab, a, c, shell, .. }: &Scene) {
    for damage in [
        "nft flush map ip $(nft list tables | grep -o 'hactl.*') inside",
        "iptables -F",
        "nft flush ruleset",
        "ip route flush proto 104; ip link delete $(ip -br link show type vxlan | cut -d' ' -f1)",
    ] {
        lab.sh("w1", damage);
        is_answered_by(a, TRIO, "abc");
    }
    lab.kubectl.says("describe node w1", "RulesRepaired");
    assert!(!lab.kubectl.run("describe node w2", &[]).contains("RulesRepaired"));
    lab.act("engine", "w1");
    super::carries(a, c);
    super::carries(c, a);
    shell.is_kept_from(&format!("{}:8080", c.1));
}

fn api_answers(from: &Spot, address: &str) {
    let curl = format!("curl -fsSk -m 5 --connect-timeout 2 --noproxy '*' https://{address}/readyz 2>&1 || true");
    eventually(address, || {
        Some(from.within(|| run("sh", &["-c", &curl]))).filter(|said| said == "ok").ok_or("not ready")
    });
}

pub fn the_holders_of_addresses_die(Scene { lab, a, b, c, router, .. }: &Scene) {
    let moves = |address: &str, harm: &dyn Fn(&str)| {
        let (old, since) = (lab.holder(address), Instant::now());
        harm(&old);
        let new = eventually(address, || {
            Some(lab.holder(address)).filter(|new| !new.is_empty() && *new != old).ok_or("it stays")
        });
        println!("{address} went from {old} to {new} in {:.2?}", since.elapsed());
        old
    };
    let node = moves("192.0.2.10", &|node| drop(lab.sh("router", &format!("ip link set {node} nomaster"))));
    eventually("a pod that lives answers", || page(router.connect("192.0.2.10:80"), "trio.example"));
    is_answered_by(c, TRIO, if node == "w1" { "bc" } else { "ac" });
    lab.sh("router", &format!("ip link set {node} master near"));
    for from in [a, b, c] {
        is_answered_by(from, TRIO, "abc");
    }

    let master = moves("192.0.2.9", &|master| lab.act("kill", master));
    api_answers(&lab.machine(&master), "192.0.2.9:6443");
    api_answers(c, "10.96.0.1");
    lab.kubectl.says("get service trio", "10.96.0.20");
}

pub fn all_masters_are_away(scene @ Scene { lab, a, c, shell, .. }: &Scene) {
    for machine in ["m1", "m2", "m3", "w1"] {
        lab.act("kill", machine);
    }
    a.reach(TRIO);
    lab.sh("w1", "nft flush ruleset");
    lab.act("start", "w1");
    a.reach(TRIO);
    scene.resolves("trio.default", "10.96.0.20");
    shell.is_kept_from(&format!("{}:8080", c.1));

    lab.sh("w3", &format!("{HACTL} cluster leave --force --data-dir {}/w3/data", lab.dir));
    assert_eq!(
        lab.sh(
            "w3",
            "ip route show proto 104; ip link show type vxlan; (nft list tables; iptables -S) | grep hactl || true"
        ),
        ""
    );
}
