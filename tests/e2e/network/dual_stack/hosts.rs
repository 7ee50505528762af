//! Dual stack on systemd machines, with two versions of Docker and with host firewalls.
//!
//! These tests take minutes, so only `make test-long SUITE=hosts` runs them.

use lab::{Backend, Fault, Lab, Role, Spec, Stack, Topology, ipv6_of};

use super::add_ipv6;
use super::cluster::{Cluster, MACHINES, flags, topology};
use super::endpoint::PORT;
use super::paths::assert_all_work;
use crate::cluster::hosts::ENABLE_UFW;
use crate::support::{HACTL, eventually};

const ENABLE_FIREWALLD: &str = "systemctl stop docker.socket docker
    firewall-offline-cmd --add-port=6443-6444/tcp --add-port=8472/udp
    systemctl enable firewalld; systemctl start firewalld docker";

fn machines(stack: Stack, flavours: [&'static str; 3]) -> Topology {
    let mut topology = topology(stack);
    for (spec, flavour) in topology.machines.iter_mut().zip(flavours) {
        spec.flavour = flavour;
    }
    topology
}

/// Checks that hactl's exceptions leave the machines' own ports closed, and outlast `reload` and a reboot.
fn check_firewall(cluster: &Cluster, reload: &str) {
    let router = eventually("the ports are free", || cluster.router()).namespace;
    for name in MACHINES {
        let node = eventually("the ports are free", || cluster.node(name));
        for (family, _) in node.addresses.iter() {
            let address = node.at(family, PORT).expect("an address").to_string();
            node.namespace.reach(&address);
            assert!(router.connect(&address).is_err(), "{address} is open to the network");
        }
        cluster.sh(name, reload);
    }
    assert_all_work(cluster, &format!("after `{reload}`"));

    cluster.machine("m1").inject(Fault::PowerOff).expect("it is off");
    cluster.machine("m1").heal(Fault::PowerOff).expect("it boots");
    assert_all_work(cluster, "after a reboot");
    cluster.advertise("2001:db8:a::");
    cluster.wait_until_healthy();
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn machines_join_by_ipv6_and_serve_both_families_behind_ufw() {
    let mut topology = machines(Stack::Dual, ["newer", "stable", "stable"]);
    for spec in &mut topology.machines {
        spec.arguments.push(format!("--advertise={}", ipv6_of(spec.address)));
    }
    topology.machines[0].arguments.extend(flags());

    let cluster = Cluster::start(Backend::Systemd, &topology, ENABLE_UFW);
    assert!(cluster.machine("m1").printed().expect("the join commands").contains("[2001:db8:1::b]:6443"));
    cluster.deploy();
    assert_all_work(&cluster, "behind ufw");
    check_firewall(&cluster, "ufw reload");
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn three_masters_gain_ipv6_behind_firewalld() {
    let topology = machines(Stack::Dual, ["stable", "newer", "newer"]);
    let cluster = Cluster::start(Backend::Systemd, &topology, ENABLE_FIREWALLD);

    add_ipv6(&cluster);
    check_firewall(&cluster, "firewall-cmd --reload");
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn machines_with_only_ipv6_carry_both_families() {
    let mut topology = machines(Stack::Ipv6, ["stable", "newer", "stable"]);
    topology.machines[0].arguments.extend(flags());
    for spec in &mut topology.machines[1..] {
        spec.role = Role::Node;
    }

    let cluster = Cluster::start(Backend::Systemd, &topology, "true");
    cluster.deploy();
    assert_all_work(&cluster, "on machines with only IPv6");
    cluster.wait_until_healthy();

    cluster.sh("m2", "hactl cluster leave --force");
    assert_eq!(cluster.sh("m2", "(nft list ruleset; ip -6 route) | grep -E 'hactl|fd00:10:' || true"), "");
}

#[test]
#[ignore = "run by `make test-long SUITE=hosts`"]
fn preflight_rejects_a_machine_without_ipv6() {
    let lab = Lab::new(Backend::Systemd, HACTL).expect("a lab");
    let mut topology = topology(Stack::Dual);
    topology.machines.truncate(1);
    topology.settings.extend(flags());
    lab.start(&topology).expect("a cluster");
    let master = lab.machine("m1").expect("a machine");

    let machine = lab.add(Spec::new("m2", 12, Role::Combined)).expect("a machine");
    machine.sh("sysctl net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1").expect("disabled");
    for result in [machine.init(&flags()), machine.join(&master, Role::Node, &[])] {
        let error = format!("{:#}", result.expect_err("a check fails"));
        assert!(error.contains("[kernel]") && error.contains("IPv6 is disabled"), "{error}");
    }

    machine.init(&[]).expect("an IPv4 cluster needs no IPv6");
}
