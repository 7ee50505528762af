//! Runs the real `nft` and `iptables` in a network namespace of each test. `make test-long SUITE=hosts` tries ufw,
//! firewalld and Docker themselves.

use std::process::Command;

use super::*;
use crate::network::PodNetworkMode;

const BRIDGE: &str = "h012345n6789abc";
const NFT_EXCEPTION: &str = r#"ct mark & 0x00001000 == 0x00001000 accept comment "hactl-h012345n6789abc""#;
const IPTABLES_EXCEPTION: &str =
    "-m connmark --mark 0x1000/0x1000 -m comment --comment hactl-h012345n6789abc -j ACCEPT";

fn network_config() -> NodeNetworkConfig {
    NodeNetworkConfig {
        node: "node".into(),
        bridge: BRIDGE.into(),
        prefix: "h012345".into(),
        subnet: "10.244.1.0/24".parse().expect("a network"),
        pods: "10.244.0.0/16".parse().expect("a network"),
        services: "10.96.0.0/16".parse().expect("a network"),
        mode: PodNetworkMode::Auto,
    }
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a test on a thread whose network namespace is empty.
fn in_namespace(test: impl AsyncFnOnce() + Send + 'static) {
    let thread = std::thread::spawn(move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this test needs root");
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(test());
    });
    thread.join().expect("the test passes");
}

async fn open() {
    open_for(network_config()).await;
}

/// Reconciles, and checks that a second pass would change nothing.
async fn open_for(network: NodeNetworkConfig) {
    reconcile(&network, &mut firewalld::FirewalldPolicy::new(&network)).await.expect("reconciled");
    for table in ruleset::read(network.family()).await.0 {
        assert_eq!(plan::add_exceptions(&table, &table_name(BRIDGE), BRIDGE, network.subnet), [], "{table:?}");
    }
}

/// Returns the position of the exception among the rules of an nftables chain.
fn nft_position(chain: &str) -> Option<usize> {
    let listing = sh(&format!("nft list chain {chain}"));
    listing.lines().skip(3).position(|line| line.trim() == NFT_EXCEPTION)
}

#[test]
#[ignore = "needs root"]
fn exception_precedes_the_default_deny_and_follows_block_lists() {
    in_namespace(async || {
        let cases = [
            ("policy drop;", Some(0)),
            ("policy drop; ip saddr 192.0.2.66 drop; tcp dport 22 accept;", Some(2)),
            (r#"policy drop; tcp dport 22 accept; log prefix "denied";"#, Some(1)),
            ("ct state invalid drop; tcp dport 22 accept; reject;", Some(2)),
            ("ip protocol icmp drop;", Some(0)),
            ("ip saddr != 192.0.2.0/24 drop;", Some(0)),
            ("tcp dport 22 accept; jump deny;", Some(1)),
            ("iifname vmap @zones;", Some(0)),
            ("ip saddr 192.0.2.66 jump deny; udp dport 8472 drop;", None),
            (r#"counter comment "drop nothing";"#, None),
        ];
        let mut script = "table inet host {\nchain deny { drop; }\n".to_owned();
        script += "map zones { type ifname : verdict; elements = { \"eth0\" : jump deny }; }\n";
        for (index, (rules, _)) in cases.iter().enumerate() {
            script += &format!("chain case{index} {{ type filter hook input priority 0; {rules} }}\n");
        }
        sh(&format!("echo '{script}}}' | nft -f -"));
        let original = sh("nft --stateless list ruleset");

        open().await;
        for (index, (rules, expected)) in cases.iter().enumerate() {
            assert_eq!(nft_position(&format!("inet host case{index}")), *expected, "{rules}");
        }
        sh("nft insert rule inet host case1 ip protocol icmp drop");
        open().await;
        assert_eq!(nft_position("inet host case1"), Some(0));
        assert_eq!(sh("nft list chain inet host case1").matches("hactl").count(), 1);

        remove(BRIDGE).await.expect("removed");
        let remaining = sh("nft --stateless list ruleset").replacen("\t\tip protocol icmp drop\n", "", 1);
        assert_eq!(remaining, original);
    });
}

#[test]
#[ignore = "needs root"]
fn both_variants_of_iptables_are_opened_and_stay_readable() {
    for iptables in ["iptables-nft", "iptables-legacy"] {
        in_namespace(async move || {
            sh(&format!(
                "{iptables} -A INPUT -s 192.0.2.66 -j DROP; {iptables} -A INPUT -j REJECT; {iptables} -P FORWARD DROP
                 {iptables} -N DOCKER-USER; {iptables} -A DOCKER-USER -j RETURN
                 {iptables} -t raw -A PREROUTING -d 10.244.1.2 ! -i {BRIDGE} -j DROP"
            ));
            let list = format!("{iptables} -S; {iptables} -t raw -S");
            let original = sh(&list);

            open().await;
            let listing = sh(&list);
            assert_eq!(
                Vec::from_iter(listing.lines().filter_map(|line| line.strip_prefix("-A "))),
                [
                    "INPUT -s 192.0.2.66/32 -j DROP",
                    &format!("INPUT {IPTABLES_EXCEPTION}"),
                    "INPUT -j REJECT --reject-with icmp-port-unreachable",
                    &format!("FORWARD {IPTABLES_EXCEPTION}"),
                    &format!("DOCKER-USER {IPTABLES_EXCEPTION}"),
                    "DOCKER-USER -j RETURN",
                    &format!("PREROUTING -d 10.244.1.0/24 -m comment --comment hactl-{BRIDGE} -j ACCEPT"),
                    &format!("PREROUTING -d 10.244.1.2/32 ! -i {BRIDGE} -j DROP"),
                ]
            );
            let command = detect(IpFamily::V4).await.map(|firewall| firewall.open_port_command(8472, "UDP"));
            assert_eq!(command, Some(format!("{iptables} -I INPUT -p udp --dport 8472 -j ACCEPT")));

            remove(BRIDGE).await.expect("removed");
            assert_eq!(sh(&list), original);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn native_chains_in_the_table_of_iptables_are_changed_with_nft() {
    in_namespace(async || {
        sh(
            "iptables-nft -P FORWARD DROP; nft 'add chain ip filter input { type filter hook input priority 0; policy drop; }'",
        );
        open().await;
        assert_eq!(nft_position("ip filter input"), Some(0));
        assert!(sh("iptables-nft -S FORWARD").contains(IPTABLES_EXCEPTION));
    });
}

#[test]
#[ignore = "needs root"]
fn nftables_backend_of_docker_29_is_opened() {
    in_namespace(async || {
        sh(&format!(
            r#"nft -f - <<END
            table ip docker-bridges {{
                chain to-bridge {{ ct state established,related accept; counter drop; }}
                map bridges {{ type ifname : verdict; elements = {{ "{BRIDGE}" : jump to-bridge }}; }}
                chain filter-FORWARD {{ type filter hook forward priority 0; oifname vmap @bridges; }}
                chain raw-PREROUTING {{
                    type filter hook prerouting priority raw; ip daddr 10.244.1.2 iifname != "{BRIDGE}" counter drop;
                }}
            }}
END"#
        ));
        open().await;
        assert_eq!(nft_position("ip docker-bridges filter-FORWARD"), Some(0));
        let raw = sh("nft list chain ip docker-bridges raw-PREROUTING");
        assert!(raw.lines().nth(3).is_some_and(|rule| rule.contains("ip daddr 10.244.1.0/24 accept")), "{raw}");
        assert_eq!(detect(IpFamily::V4).await, None, "Docker does not filter input");
    });
}

#[test]
fn firewall_is_identified_by_its_rules() {
    let command =
        |table: FirewallTable| detect::identify(&[table]).map(|firewall| firewall.open_port_command(6443, "tcp"));
    let iptables = |listing| FirewallTable::parse_iptables("iptables", "filter", listing);
    let input = "\tchain in { # handle 1\n\t\ttype filter hook input priority filter; policy drop;\n\t}\n";
    assert_eq!(command(iptables("-P INPUT DROP\n-N ufw-user-input")).as_deref(), Some("ufw allow 6443/tcp"));
    assert_eq!(command(iptables("-P INPUT ACCEPT\n-N ufw-before-input\n-A INPUT -j ufw-before-input")), None);
    assert_eq!(
        command(FirewallTable::parse_nftables("inet", "filter", input)).as_deref(),
        Some("nft insert rule inet filter in tcp dport 6443 accept")
    );
    assert_eq!(
        detect::identify(&[FirewallTable::parse_nftables("inet", "firewalld", input)]),
        Some(HostFirewall::Firewalld)
    );
}

#[test]
fn a_port_is_blocked_unless_a_rule_or_the_default_accepts_it() {
    let ufw = |policy: &str, rule: &str| {
        let listing = format!("-P INPUT {policy}\n-N user\n-A INPUT -j user\n-A user {rule}");
        FirewallTable::parse_iptables("iptables", "filter", &listing)
    };
    let nft = |rule: &str| {
        let header = "\tchain in { # handle 1\n\t\ttype filter hook input priority filter; policy drop;";
        let listing = format!("{header}\n\t\t{rule} # handle 2\n\t}}\n");
        FirewallTable::parse_nftables("inet", "filter", &listing)
    };
    for (table, is_blocked) in [
        (ufw("DROP", "-p tcp -m tcp --dport 22 -j ACCEPT"), true),
        (ufw("DROP", "-p udp -m udp --dport 6443 -j ACCEPT"), true),
        (ufw("DROP", "-p tcp -m tcp --dport 6443 -j ACCEPT"), false),
        (ufw("DROP", "-s 10.0.0.0/24 -p tcp -m multiport --dports 80,6000:7000 -j ACCEPT"), false),
        (ufw("ACCEPT", "-p tcp -m tcp --dport 22 -j DROP"), false),
        (ufw("ACCEPT", "-p tcp -m tcp --dport 6443 -j DROP"), true),
        (ufw("ACCEPT", "-s 192.0.2.1/32 -p tcp -m tcp --dport 6443 -j DROP"), false),
        (nft("tcp dport { 22, 6443-6444 } accept"), false),
        (nft("tcp dport 6443 ct state { new, untracked } accept"), false),
        (nft("tcp dport != 6443 accept"), true),
        (nft("tcp dport 22 counter packets 6443 bytes 0 accept"), true),
    ] {
        assert_eq!(plan::blocks_port(&table, (6443, "tcp")), is_blocked, "{table:?}");
    }
}

#[test]
fn firewalld_is_not_reloaded_if_dockers_policy_is_active() {
    let is_effective = |target: &str| {
        let listing = format!(
            "\tflags owner,persist\n\tchain filter_FORWARD_POLICIES {{ # handle 1\n\
             \t\toifname \"docker0\" jump {target} # handle 2\n\t}}\n"
        );
        let table = FirewallTable::parse_nftables("inet", "firewalld", &listing);
        assert!(firewalld::owns(&table));
        firewalld::FirewalldPolicy::new(&network_config()).is_effective(&table)
    };
    assert!(is_effective("filter_FWD_policy_docker-forwarding"));
    assert!(!is_effective("filter_FWD_public"));
}

#[test]
fn runtime_settings_of_firewalld_are_restored_after_a_reload() {
    let before = "docker (active)\n  interfaces: docker0\n\n\
                  public (default, active)\n  target: default\n  services: ssh\n  ports: 6443/tcp 8472/udp\n  masquerade: yes\n  \
                  rich rules: \n\trule family=\"ipv6\" source address=\"2001:db8::1\" drop\n";
    let after = "docker\n  interfaces: \n\nhactl-6789abc (active)\n  sources: 10.244.1.0/24\n\n\
                 public (default, active)\n  target: default\n  services: cockpit ssh\n  ports: 6443/tcp\n  masquerade: no\n  \
                 rich rules: \n";
    assert_eq!(
        Vec::from_iter(firewalld::restore_commands(before, after).iter().map(|arguments| arguments.join(" "))),
        [
            "--zone=public --remove-service=cockpit",
            "--zone=public --add-masquerade",
            "--zone=public --add-port=8472/udp",
            r#"--zone=public --add-rich-rule=rule family="ipv6" source address="2001:db8::1" drop"#,
        ]
    );
}

#[test]
fn exception_that_the_owner_of_a_locked_table_has_added_is_accepted() {
    let edits = |rule: &str| {
        let listing = format!(
            "\tflags owner\n\tchain in {{ # handle 1\n\t\ttype filter hook input priority filter; policy drop;\n\t\t{rule} # handle 2\n\t}}\n"
        );
        plan::add_exceptions(
            &FirewallTable::parse_nftables("inet", "host", &listing),
            "hactl",
            BRIDGE,
            network_config().subnet,
        )
        .len()
    };
    assert_eq!(edits("tcp dport 22 accept"), 1);
    assert_eq!(edits("ct mark & 0x00001000 == 0x00001000 accept"), 0);
}

#[test]
#[ignore = "needs root"]
fn ipv6_chains_admit_marked_connections_and_neighbour_discovery() {
    in_namespace(async || {
        sh("ip6tables-nft -P FORWARD DROP; ip6tables-nft -A INPUT -j DROP");
        assert_eq!(detect(IpFamily::V4).await, None);
        assert_eq!(detect(IpFamily::V6).await, Some(HostFirewall::Iptables { program: "ip6tables-nft" }));
        sh("nft 'add table inet host; add chain inet host out { type filter hook output priority 0; policy drop; }'");
        let list = "ip6tables-nft -S; nft list table inet host";
        let original = sh(list);

        open().await;
        assert!(!sh("ip6tables-nft -S").contains("hactl"), "an IPv4 cluster leaves IPv6 alone");
        open_for(NodeNetworkConfig { bridge: BRIDGE.into(), ..crate::bench::test_network(IpFamily::V6) }).await;
        let listing = sh(list);
        assert_eq!(listing.matches(IPTABLES_EXCEPTION).count(), 2, "{listing}");
        assert_eq!(listing.matches(NFT_EXCEPTION).count(), 1, "{listing}");
        assert_eq!(listing.matches(&format!("-i {BRIDGE}")).count(), 2, "{listing}");
        assert!(listing.contains(&format!(r#"oifname "{BRIDGE}""#)), "{listing}");

        remove(BRIDGE).await.expect("removed");
        assert_eq!(sh(list), original);
    });
}

#[test]
fn ipv6_exceptions_follow_the_block_list_of_ufw() {
    let listing = "-P FORWARD DROP\n-N before\n-A FORWARD -j before\n-A before -m rt --rt-type 0 -j DROP";
    let table = FirewallTable::parse_iptables("ip6tables", "filter", listing);
    let edits = plan::add_exceptions(&table, "hactl", BRIDGE, crate::bench::test_network(IpFamily::V6).subnet);
    assert_eq!(edits.iter().filter(|edit| matches!(edit, FirewallEdit::Insert { before: None, .. })).count(), 2);
}

#[test]
fn only_consecutive_failures_to_add_the_exception_are_a_problem() {
    let problems = NodeProblemRegistry::default();
    let mut failures = 0;
    let failed = || Err(Error::FirewalldPolicyMissing { name: "hactl".into() });
    for result in [failed(), failed(), Ok(()), failed(), failed()] {
        failures = report(result, failures, &problems);
        assert!(problems.current().is_empty());
    }

    failures = report(failed(), failures, &problems);
    let problem = problems.current().get(NodeCheck::Firewall).cloned().expect("a problem");
    assert_eq!(problem.code, Code::FirewallExceptionMissing);
    assert!(problem.remedy.contains("`ct mark & "), "{problem:?}");

    report(Ok(()), failures, &problems);
    assert!(problems.current().is_empty());
}
