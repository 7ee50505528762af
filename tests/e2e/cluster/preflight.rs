//! `join` finds a blocked tunnel before it registers the node, and reports success only once the node is Ready.

use lab::Role;

use crate::fixtures::machine::{TestMachine, new_lab};
use crate::support::{eventually, text};

#[test]
fn a_join_behind_a_firewall_that_drops_the_tunnel_names_the_command_that_opens_it() {
    let lab = new_lab();
    let first = TestMachine::new(&lab, "a", 2);
    let second = TestMachine::new(&lab, "b", 3);
    first.set_env("HACTL_POD_NETWORK", "vxlan");
    first.init();
    let wait_for_ready = |machine: &TestMachine| {
        eventually("the node is reported as Ready", || {
            if machine.printed().expect("the output").contains("is Ready") {
                Ok(())
            } else {
                Err(machine.log_tail("hactl"))
            }
        });
    };
    wait_for_ready(&first);

    second.iptables("-A INPUT -p tcp -j ACCEPT");
    second.iptables("-A INPUT -i lo -j ACCEPT");
    second.iptables("-P INPUT DROP");
    first.iptables("-I INPUT -p udp --dport 8472 -j DROP");
    let printed = first.printed().expect("the output");
    let token = printed.split_whitespace().find(|word| word.starts_with("hactl-")).expect("a token");
    let address = format!("{}:6443", first.address());
    let engine = second.docker_host();
    let join =
        ["cluster", "join", &address, "--token", token, "--foreground", "--node-name", "b", "--docker-host", &engine];
    let error = text(&second.hactl(&join).stderr);
    assert!(error.contains("  - [tunnel] ") && error.contains("-I INPUT -p udp --dport 8472 -j ACCEPT`"), "{error}");
    assert!(error.contains(&format!("do not arrive at the node at {}:8472", first.address())), "{error}");
    assert!(!second.data_dir().exists());

    first.iptables("-D INPUT -p udp --dport 8472 -j DROP");
    second.iptables("-I INPUT -p udp --dport 8472 -j ACCEPT");
    second.join(&first, Role::Node);
    wait_for_ready(&second);
    assert!(!second.log_tail("hactl").contains("[tunnel]"), "{}", second.log_tail("hactl"));
}
