//! Host ports: flows that outlive their pod.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use super::Scene;
use super::lab::{Lab, SILENCE};
use crate::support::eventually;

/// Starts the sample server on w1. It responds with the pod's name, or the machine's on the host network.
fn start_pod(lab: &Lab, name: &str, spec: &str, container: &str) {
    lab.kubectl.apply(&format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: w1, terminationGracePeriodSeconds: 1, {spec}
          containers: [{{name: main, image: 'hactl.local/sample:2', {container}}}]}}}}"
    ));
}

pub fn udp_senders_reach_each_new_pod(Scene { lab, shell, router, .. }: &Scene) {
    let senders =
        [shell, &lab.machine("w1"), router].map(|spot| spot.within(|| UdpSocket::bind("0.0.0.0:0")).expect("bound"));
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
        socket.set_read_timeout(Some(SILENCE)).expect("set");
        let mut heard = BTreeSet::new();
        eventually(&format!("{name} hears a pod, the node and the LAN"), || {
            let mut index = [0];
            heard.extend((0..6).map_while(|_| socket.recv(&mut index).ok().map(|_| index[0])));
            if heard.len() == 3 { Ok(()) } else { Err(format!("{heard:?}")) }
        });
        drop(socket);
        lab.kubectl.run(&format!("delete pod {name}"), &[]);
    }
    let sysctls =
        "cd /proc/sys/net/netfilter; echo $(cat nf_conntrack_tcp_be_liberal nf_conntrack_tcp_timeout_close_wait)";
    assert_eq!(lab.sh("w1", sysctls).trim(), "1 3600");
}
