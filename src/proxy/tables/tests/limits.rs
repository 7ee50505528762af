//! Tests that the size of the rules stays within its limits for any objects of a namespace, and that other namespaces
//! are still served.

use std::net::Ipv4Addr;

use rpc::pb::{self, feed_item::Item};
use rpc::service_cost::MAX_SERVICE_ENTRIES;

use crate::bench::{isolated, service, slice, test_network, test_network_config};
use crate::kernel::nft::NftRunner;
use crate::tables::*;

fn addresses(count: u32, step: u32) -> impl Iterator<Item = String> {
    (0..count).map(move |index| Ipv4Addr::from(0x0af5_0000 + index * step).to_string())
}

fn ports(count: u32) -> Vec<pb::Port> {
    (1..=count).map(|port| pb::Port { name: format!("p{port}"), port, ..Default::default() }).collect()
}

pub(super) fn add_pod(inputs: &mut NftablesRuleInputs, namespace: &str, last: u8) {
    let address = Ipv4Addr::new(10, 244, 0, last).into();
    let secondary_address = nth(test_network(IpFamily::V6).subnet, last.into());
    let pod = rpc::link::LocalPod {
        namespace: namespace.into(),
        labels: BTreeMap::new(),
        address,
        secondary_address,
        host_ports: Vec::new(),
    };
    inputs.pods.insert(last.to_string(), Arc::new(pod));
}

pub(super) fn add_policy(inputs: &mut NftablesRuleInputs, name: &str, rule: pb::PolicyRule) {
    let policy = pb::Policy { ingress: Some(pb::PolicyRules { rules: vec![rule] }), ..Default::default() };
    inputs.view.set(&format!("policy/{name}"), Some(Item::Policy(policy)));
}

#[test]
fn named_ports_times_excepts_times_pods_stay_within_the_budget_of_the_namespace() {
    let mut inputs = NftablesRuleInputs::default();
    let except = addresses(10_000, 2).map(|address| format!("{address}/32")).collect();
    let ports = (0..1000).map(|id| pb::PolicyPort { group: Some(id), ..Default::default() }).collect();
    let blocks = vec![pb::Block { range: "10.0.0.0/8".into(), except }];
    add_policy(&mut inputs, "a/wide", pb::PolicyRule { blocks, ports, ..Default::default() });
    add_policy(&mut inputs, "b/open", pb::PolicyRule { groups: vec![0xb0b], ..Default::default() });
    (2..100).for_each(|last| add_pod(&mut inputs, "a", last));
    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
    rules.update(&inputs);
    let transaction = rules.transaction();
    assert!(transaction.len() < 3 << 20 && transaction.contains("10.244.0.99 : jump"));
    assert_eq!(Vec::from_iter(std::mem::take(&mut rules.problems).into_keys()), ["policy/a/wide"]);

    add_pod(&mut inputs, "b", 200);
    rules.update(&inputs);
    assert!(rules.transaction().contains("b0b return"));
    assert!(rules.problems.is_empty(), "the other namespace was not computed again");
}

#[test]
fn ports_times_endpoints_stay_within_the_budget_of_the_service() {
    let mut inputs = NftablesRuleInputs::default();
    inputs.view.set("service/a/s", Some(Item::Service(pb::Service { ports: ports(5000), ..service("10.96.0.5") })));
    inputs.view.set("slice/a/s/1", Some(Item::Slice(pb::Slice { ports: ports(5000), ..slice(addresses(1000, 1)) })));
    let frontends = services::frontends(&test_network_config(), DataplanePorts::default(), &inputs, "a/s");
    assert_eq!(frontends.iter().map(|frontend| frontend.backends.len()).sum::<usize>(), MAX_SERVICE_ENTRIES);
}

#[test]
fn the_large_changes_of_a_namespace_are_spread_over_transactions() {
    let mut inputs = NftablesRuleInputs::default();
    let mut rules = NftablesRuleSet::new(test_network_config(), DataplanePorts::default());
    rules.update(&inputs);
    rules.transaction();
    let large = pb::Service { ports: ports(1250), affinity_s: 1, ..service("10.96.0.5") };
    for (name, service) in [("a/1", large), ("a/2", service("10.96.0.6")), ("b/1", service("10.96.0.7"))] {
        inputs.view.set(&format!("service/{name}"), Some(Item::Service(service)));
    }
    for (expected, has_deferred) in [([true, false, true], true), ([false, true, false], false)] {
        rules.update(&inputs);
        let transaction = rules.transaction();
        assert_eq!([5, 6, 7].map(|last| transaction.contains(&format!("10.96.0.{last} "))), expected);
        assert_eq!(rules.has_deferred(), has_deferred);
    }
}

#[test]
#[ignore = "needs root"]
fn the_kernel_accepts_overlapping_ranges_and_odd_addresses_and_names_cannot_inject_rules() {
    let ran = isolated(async || {
        let mut inputs = NftablesRuleInputs::default();
        let hostile = "x\"; flush ruleset; #";
        let ranges = ["0.0.0.0/1", "0.0.0.0/32", "255.255.255.255/32", "10.0.0.7/8", "10.0.0.0/8", "::/0", hostile];
        let mut ranges = Vec::from(ranges.map(String::from));
        ranges.insert(1, "::ffff:10.0.0.0/104".into());
        let odd = ["0.0.0.0", "255.255.255.255", "224.0.0.1", "224.0.0.1", "::1", hostile].map(String::from);
        let mut ports = ports(1);
        ports[0].name = hostile.into();
        let web = pb::Service {
            ports: [ports.clone(), ports.clone()].concat(),
            cluster_ips: super::fixtures::both("10.96.0.5"),
            balanced_ips: odd.to_vec(),
            source_ranges: ranges.clone(),
            affinity_s: 86_400,
            ..service("10.96.0.5")
        };
        inputs.view.set(&format!("service/a/{hostile}"), Some(Item::Service(web)));
        inputs
            .view
            .set(&format!("slice/a/{hostile}/1"), Some(Item::Slice(pb::Slice { ports, ..slice(odd.into_iter()) })));
        let blocks = ranges.iter().map(|range| pb::Block { range: range.clone(), except: ranges[1..4].to_vec() });
        let ports = [(0, 65_535), (80, 80), (80, 90), (65_535, 65_535)].map(|(first, last)| pb::PolicyPort {
            first,
            last,
            ..Default::default()
        });
        let rule = pb::PolicyRule { blocks: blocks.collect(), ports: ports.into(), ..Default::default() };
        add_policy(&mut inputs, &format!("a/{hostile}"), rule);
        add_pod(&mut inputs, "a", 2);
        for family in IpFamily::ALL {
            let transaction = super::fixtures::script(test_network(family), &inputs);
            assert!(!transaction.contains("ruleset"));
            NftRunner::default().run(&transaction).await?;
        }
        Ok(())
    });
    ran.unwrap_or_else(|error| panic!("{error}"));
}
