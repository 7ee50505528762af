//! Nodes notice by themselves when their data path breaks, and `hactl cluster status` names the cause.

use std::time::{Duration, Instant};

use problem::{Code, Subject};

use super::lab::NetworkTestLab;
use crate::support::status::Status;
use crate::support::{HACTL, eventually, eventually_promptly};

/// Prints the reasons of the problem conditions that are True, and of Ready.
const TRUE_CONDITIONS: &str = "{.status.conditions[?(@.status=='True')].reason}";
/// The documented detection time.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

fn status(lab: &NetworkTestLab, flags: &str) -> String {
    lab.sh("m1", &format!("{HACTL} cluster status {flags} --data-dir {}/m1/data || true", lab.dir))
}

/// Waits until each problem, given by its code, its node and two facts, has appeared in the status.
fn wait_for_problems(lab: &NetworkTestLab, problems: &[(Code, &str, [&str; 2])]) {
    let started = Instant::now();
    let mut missing = problems.to_vec();
    // One status serves all problems, because the time of each command counts against the limit.
    eventually_promptly("the status names the causes", || {
        let status = Status::parse(&status(lab, "-o json"))?;
        missing.retain(|(code, node, facts)| status.find(*code, &Subject::node(node), facts).is_err());
        match missing.first() {
            Some((code, node, facts)) => status.find(*code, &Subject::node(node), facts).map(drop),
            None => Ok(()),
        }
    });
    println!("named after {:.1?}:\n{}", started.elapsed(), status(lab, ""));
    assert!(started.elapsed() < DETECTION_TIMEOUT);
}

fn failed_checks(lab: &NetworkTestLab, node: &str, check: &str) -> u32 {
    let metrics = lab.kubectl.run(&format!("get --raw /api/v1/nodes/{node}/proxy/metrics"), &[]);
    let series = format!("hactl_node_check_failures_total{{check=\"{check}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0)
}

/// w1 and w2 share a link, and w3 is reached through the tunnel. No node runs a pod.
#[test]
fn nodes_report_a_broken_data_path_and_its_repair() {
    let lab = &NetworkTestLab::up(1, 3, &[]);
    lab.kubectl.wait_for("nodes", "{.items[*].status.conditions[?(@.type=='Ready')].status}", "True True True");

    // Each fault is on another path, and none is in a node's own firewall, in which hactl would open its ports.
    let faults = "nft -f - <<EOF
        table bridge faults {
            chain forward {
                type filter hook forward priority 0
                iifname w1 oifname w2 meta length > 1400 drop
            }
        }
        table ip faults {
            chain forward {
                type filter hook forward priority 0
                ip saddr 192.0.2.5 ip daddr 198.51.100.7 udp dport 8472 drop
            }
        }\nEOF";
    lab.sh("router", faults);
    // This chain comes before hactl's marks, so no exception for them applies.
    let drop_dns = "nft -f - <<EOF
        table ip faults {
            chain input {
                type filter hook input priority -300
                meta l4proto udp ct original proto-dst 53 drop
            }
        }\nEOF";
    lab.sh("w2", drop_dns);
    wait_for_problems(
        lab,
        &[
            (Code::TunnelBlocked, "w1", ["the pods of node w3", "not arrive at node w3 through the VXLAN tunnel"]),
            (Code::TunnelBlocked, "w3", ["the pods of node w1", "Open UDP port 8472"]),
            (Code::MTUBlackHole, "w2", ["1450 bytes", "node w1"]),
            (Code::DNSUnreachable, "w2", ["the cluster's DNS", "must accept input from the pod range"]),
        ],
    );
    lab.kubectl.wait_for("node/w2", TRUE_CONDITIONS, "MTUBlackHole DNSUnreachable KubeletReady");
    lab.kubectl.wait_for("node/w3", TRUE_CONDITIONS, "TunnelBlocked KubeletReady");
    lab.kubectl.wait_for_output("get events --field-selector involvedObject.name=w3,type=Warning", "TunnelBlocked");
    lab.sh("m1", &format!("! {HACTL} cluster status --strict --data-dir {}/m1/data", lab.dir));

    lab.sh("router", "nft delete table bridge faults; nft delete table ip faults");
    lab.sh("w2", "nft delete table ip faults");
    eventually("nothing is wrong", || {
        let text = status(lab, "");
        if text.contains("Nothing is wrong") { Ok(()) } else { Err(text) }
    });
    lab.kubectl.wait_for("node/w2", "{.status.conditions[?(@.type=='DNSProblem')].status}", "False");
    lab.kubectl
        .wait_for_output("get events --field-selector involvedObject.name=w2,type=Normal", "DNSProblem is resolved");

    // The probe disappears with its process, and the other nodes do not blame the network for that.
    let before = failed_checks(lab, "w2", "pod-network");
    lab.kill_hactl("w3");
    eventually("w2 gives up on w3", || {
        let failures = failed_checks(lab, "w2", "pod-network") - before;
        if failures >= 6 || lab.kubectl.get("node/w3", crate::fixtures::pods::READY) == "Unknown" {
            Ok(())
        } else {
            Err(failures)
        }
    });
    let events = lab.kubectl.run("get events --field-selector involvedObject.name=w2", &[]);
    assert!(!events.contains("pods of node w3"), "{events}");

    // The kernel destroys a network namespace some time after its last process has exited.
    eventually("the probe's link disappears", || {
        let links = lab.sh("w3", "ip -br link show type veth | grep -v ^eth0 || true");
        if links.is_empty() { Ok(()) } else { Err(links) }
    });
}
