//! What is decided, and that the kernel takes what is written. Where packets go is seen in tests/e2e/network.

use std::sync::Arc;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use rpc::pb::{self, feed_item::Item};

use super::*;
use crate::bench::{isolated, place, service, slice};
use crate::kernel::nft;

#[test]
fn backends_are_chosen_as_kube_proxy_does() {
    type Change = fn(&mut pb::Service);
    // Endpoints on this node, in its zone and elsewhere: ready, draining or neither. Then who gets the ClusterIP's, and the NodePort's.
    let cases: [(Change, &str, &str, &str); 8] = [
        (|_| {}, "rd-", "0", "0"),
        (|_| {}, "dd-", "01", "01"),
        (|service| service.internal_local = true, "-rr", "", "12"),
        (|service| service.external_local = true, "drr", "12", "0"),
        (|service| service.distribution = "PreferClose".into(), "rrr", "01", "01"),
        (|service| service.distribution = "PreferSameNode".into(), "rrr", "0", "0"),
        (|service| service.distribution = "PreferSameNode".into(), "-rr", "1", "1"),
        (|service| service.distribution = "PreferSameNode".into(), "--r", "2", "2"),
    ];
    for (change, states, inside, outside) in cases {
        let (mut given, mut web) = (Given::default(), service("10.96.0.5"));
        web.ports[0].node_port = 30000;
        change(&mut web);
        let mut slice = slice((0..3).map(|last| format!("10.244.1.{last}")));
        for ((endpoint, state), (node, zone)) in
            slice.endpoints.iter_mut().zip(states.chars()).zip([("here", "a"), ("near", "a"), ("far", "b")])
        {
            (endpoint.ready, endpoint.draining, endpoint.node) = (state == 'r', state == 'd', node.into());
            given.view.set(
                &format!("node/{node}"),
                Some(Item::Node(pb::NodeNetwork { zone: zone.into(), ..Default::default() })),
            );
        }
        given.view.set("service/a/web", Some(Item::Service(web)));
        given.view.set("slice/a/web/1", Some(Item::Slice(slice)));
        let all = services::frontends(&place(), OwnPorts::default(), &given, "a/web");
        let chosen =
            [0, 1].map(|at| String::from_iter(all[at].backends.iter().filter_map(|one| one.ip().to_string().pop())));
        assert_eq!(chosen, [inside, outside], "{states}");
    }
}

/// One change among few objects, which claim the same addresses and groups.
fn change(given: &mut Given, random: &mut StdRng, begin: &str) {
    let [name, few, more] = [(); 3].map(|()| random.random_range(1..4_u32));
    let mut maybe = |text: String| Vec::from_iter(random.random_bool(0.5).then_some(text));
    let range = |bits: u32| format!("{begin}0/{}", if begin.contains(':') { 128 } else { 32 } - bits);
    let (outer, ranges) = (maybe(format!("{begin}9")), [maybe(range(2)), maybe(range(3))].concat());
    let ports = vec![pb::Port { protocol: name as i32 - 1, port: 80, node_port: 30000 + name, ..Default::default() }];
    let (key, item) = match random.random_range(0..5) {
        0 => {
            let plain = pb::Service {
                ports,
                affinity_s: few - 1,
                external_local: more == 1,
                ..service(&format!("{begin}{name}"))
            };
            let web = pb::Service { balanced_ips: outer.clone(), floating_ips: outer, source_ranges: ranges, ..plain };
            (format!("service/a/{name}"), Item::Service(web))
        }
        1 => (
            format!("slice/a/{name}/1"),
            Item::Slice(pb::Slice { ports, ..slice((few..few + more).map(|last| format!("{begin}{last}"))) }),
        ),
        2 => {
            let port = pb::PolicyPort {
                protocol: few as i32 - 1,
                first: 53,
                last: 52 + more,
                group: (few == more).then_some(9),
            };
            let blocks = vec![pb::Block { range: range(4), except: ranges }];
            let rule = pb::PolicyRule {
                anyone: few == 1,
                groups: vec![more.into()],
                blocks,
                ingress: true,
                ports: vec![port],
            };
            let rules = Some(pb::PolicyRules { rules: vec![rule] });
            (
                format!("policy/a/{name}"),
                Item::Policy(pb::Policy { selector: format!("app!={few}"), ingress: rules.clone(), egress: rules }),
            )
        }
        3 => {
            let groups = vec![pb::InGroup { group: more.into(), port: 0 }, pb::InGroup { group: 9, port: 80 }];
            (format!("pod/a/{name}"), Item::Pod(pb::PolicyPeer { addresses: vec![format!("{begin}{few}")], groups }))
        }
        _ => {
            let (labels, address) =
                ([("app".into(), few.to_string())].into(), format!("{begin}{name}").parse().expect("an address"));
            let port = rpc::link::HostPort {
                protocol: "tcp".into(),
                address: random.random::<bool>().then_some(address),
                host: 8000,
                container: 80,
            };
            let pod = rpc::link::Pod { namespace: "a".into(), labels, address, host_ports: vec![port] };
            given.pods.insert(name.to_string(), Arc::new(pod));
            return;
        }
    };
    given.view.set(&key, random.random_ratio(3, 4).then_some(item));
}

/// Each set with its elements in order, and each chain.
async fn listed() -> BTreeSet<String> {
    let text = nft::Nft::default().run("list ruleset").await.expect("listed");
    let objects = text.split_once('\n').expect("a table").1.split("\n\t}\n").map(|object| {
        let (head, elements) = object.trim().split_once("elements = {").unwrap_or((object.trim(), ""));
        format!("{head}{:?}", BTreeSet::from_iter(elements.split([',', '}']).map(str::trim)))
    });
    objects.collect()
}

#[test]
fn small_transactions_leave_the_kernel_with_what_a_whole_one_does_in_both_families() {
    let [subnet, pods, services] =
        ["fd01::/120", "fd01::/64", "fd02::/112"].map(|range| range.parse().expect("a range"));
    for (place, begin) in
        [(place(), "192.0.2."), (Place { subnet, pods, services, mode: Mode::WireGuard, ..place() }, "2001:db8::")]
    {
        let ran = isolated(async move || {
            let (mut given, mut random, nft) = (Given::default(), StdRng::seed_from_u64(7), nft::Nft::default());
            let mut rules = Rules::new(place.clone(), OwnPorts::default());
            for step in 1..=120 {
                change(&mut given, &mut random, begin);
                rules.follow(&given);
                nft.run(&rules.transaction()).await?;
                rules.follow(&given);
                assert_eq!(rules.transaction(), "");
                if step % 20 == 0 {
                    let (stepwise, mut anew) = (listed().await, Rules::new(place.clone(), OwnPorts::default()));
                    anew.follow(&given);
                    nft.run(&anew.transaction()).await?;
                    assert_eq!(Vec::from_iter(stepwise.symmetric_difference(&listed().await)), [""; 0]);
                }
            }
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
