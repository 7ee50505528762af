//! Host ports: flows that outlive their pod, and ports that the Ingress proxy wants too.

use std::collections::BTreeSet;
use std::net::{TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use super::Fixture;
use super::lab::{DROP_TIMEOUT, NetworkTestLab, http_get};
use crate::support::eventually;

/// Starts the sample server on w1. It responds with the pod's name, or the machine's on the host network.
fn start_pod(lab: &NetworkTestLab, name: &str, spec: &str, container: &str) {
    lab.kubectl.apply(&format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: w1, terminationGracePeriodSeconds: 1, {spec}
          containers: [{{name: main, image: 'hactl.local/sample:2', {container}}}]}}}}"
    ));
}

pub fn udp_senders_reach_each_new_pod(Fixture { lab, shell, router, .. }: &Fixture) {
    let senders = [shell, &lab.machine("w1"), router]
        .map(|namespace| namespace.within(|| UdpSocket::bind("0.0.0.0:0")).expect("bound"));
    let running = Arc::new(());
    let is_running = Arc::downgrade(&running);
    // The flows are older than the first pod, and never pause.
    std::thread::spawn(move || {
        while is_running.strong_count() > 0 {
            for (index, sender) in (0_u8..).zip(&senders) {
                sender.send_to(&[index], "192.0.2.5:8125").expect("sent");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    for name in ["agent-1", "agent-2"] {
        start_pod(lab, name, "", "ports: [{containerPort: 9125, hostPort: 8125, protocol: UDP}]");
        let socket = lab.pod("default", name).within(|| UdpSocket::bind("0.0.0.0:9125")).expect("bound");
        socket.set_read_timeout(Some(DROP_TIMEOUT)).expect("set");
        let mut received = BTreeSet::new();
        eventually(&format!("{name} hears a pod, the node and the LAN"), || {
            let mut index = [0];
            received.extend((0..6).map_while(|_| socket.recv(&mut index).ok().map(|_| index[0])));
            if received.len() == 3 { Ok(()) } else { Err(format!("{received:?}")) }
        });
        drop(socket);
        lab.kubectl.run(&format!("delete pod {name}"), &[]);
    }
    let sysctls =
        "cd /proc/sys/net/netfilter; echo $(cat nf_conntrack_tcp_be_liberal nf_conntrack_tcp_timeout_close_wait)";
    assert_eq!(lab.sh("w1", sysctls).trim(), "1 3600");
}

pub fn the_ingress_yields_its_ports_and_returns(Fixture { lab, router, .. }: &Fixture) {
    let w1 = lab.machine("w1");
    // The Ingress leads to pods of version 1.
    let is_served_by = |version: &str| {
        for (from, to) in [(router, "192.0.2.5:80"), (&w1, "127.0.0.1:80")] {
            eventually(&format!("{version} responds at {to}"), || match http_get(from.connect(to), "trio.example") {
                Ok(body) if body.contains(version) => Ok(()),
                other => Err(format!("{other:?}")),
            });
        }
    };
    is_served_by("version 1");
    let listens = "env: [{name: PORT, value: '80'}]";
    for (name, spec, container) in
        [("edge", "", "ports: [{containerPort: 8080, hostPort: 80}]"), ("undeclared", "hostNetwork: true,", listens)]
    {
        start_pod(lab, name, spec, container);
        is_served_by("version 2");
        lab.kubectl.wait_for(&format!("pod/{name}"), "{.status.phase}", "Running");
        assert_eq!(lab.kubectl.get(&format!("pod/{name}"), "{.status.containerStatuses[*].restartCount}"), "0");
        assert!(http_get(router.connect("192.0.2.10:80"), "trio.example").expect("served").contains("version 1"));
        lab.kubectl.run(&format!("delete pod {name}"), &[]);
        is_served_by("version 1");
    }
    lab.kubectl.wait_for_output("describe ingress sites", "port 80 of node w1 is in use by pod default/edge");

    let program = w1.within(|| TcpListener::bind("0.0.0.0:443")).expect("the Ingress does not occupy the port");
    program.set_nonblocking(true).expect("set");
    eventually("a program that starts later gets its port", || {
        router.connect("192.0.2.5:443").and_then(|_| program.accept())
    });
}
