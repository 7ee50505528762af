//! `join` finds a blocked tunnel before it registers the node, and reports success only once the node is Ready.

use crate::fixtures::machine::{TestLan, TestMachine};
use crate::support::{eventually, text};

#[test]
fn a_join_behind_a_firewall_that_drops_the_tunnel_names_the_command_that_opens_it() {
    let lan = TestLan::new();
    let (mut first, mut second) = (TestMachine::new(&lan, "a", 2), TestMachine::new(&lan, "b", 3));
    first.environment.push(("HACTL_POD_NETWORK", "vxlan".into()));
    first.init(&lan);
    let wait_for_ready = |machine: &TestMachine| {
        eventually("the node is reported as Ready", || {
            if machine.printed().contains("is Ready") { Ok(()) } else { Err(machine.log("hactl")) }
        });
    };
    wait_for_ready(&first);

    second.iptables("-A INPUT -p tcp -j ACCEPT");
    second.iptables("-A INPUT -i lo -j ACCEPT");
    second.iptables("-P INPUT DROP");
    first.iptables("-I INPUT -p udp --dport 8472 -j DROP");
    let printed = first.printed();
    let token = printed.split_whitespace().find(|word| word.starts_with("hactl-")).expect("a token");
    let (address, engine) = (format!("{}:6443", first.address), second.docker_host());
    let join =
        ["cluster", "join", &address, "--token", token, "--foreground", "--node-name", "b", "--docker-host", &engine];
    let error = text(&second.hactl(&join).stderr);
    assert!(error.contains("  - [tunnel] ") && error.contains("-I INPUT -p udp --dport 8472 -j ACCEPT`"), "{error}");
    assert!(error.contains(&format!("do not arrive at the node at {}:8472", first.address)), "{error}");
    assert!(!second.data_dir().exists());

    first.iptables("-D INPUT -p udp --dport 8472 -j DROP");
    second.iptables("-I INPUT -p udp --dport 8472 -j ACCEPT");
    second.join(&first, &[]);
    wait_for_ready(&second);
    assert!(!second.log("hactl").contains("[tunnel]"), "{}", second.log("hactl"));
}
