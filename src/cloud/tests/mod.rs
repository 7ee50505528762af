//! Every provider against its server of `tests/clouds/server`, alone and under the controller, whose clock the tests move.

mod identity;
mod rig;

use std::time::Duration;

use control::cloud::journal;
use control::cloud::model::{Balancer, Cause, Disk, Listener, Options, Pool, Resource, Route};
use control::json::items;
use serde_json::{Value, json};

use crate::contract::{Contract, listener};
use crate::{Calls, external, from_config};
use identity::only_a_live_instance_of_the_cluster_proves_its_identity;
use rig::Rig;

macro_rules! for_each_provider {
    ($($test:ident),*) => {$(
        mod $test {
            #[tokio::test]
            async fn aws() {
                super::$test(super::Rig::new("aws", "eu-central-1", "m6i.large").await).await;
            }
            #[tokio::test]
            async fn azure() {
                super::$test(super::Rig::new("azure", "westeurope", "Standard_D2s_v5").await).await;
            }
            #[tokio::test]
            async fn gcp() {
                super::$test(super::Rig::new("gcp", "europe-west1", "e2-standard-2").await).await;
            }
        }
    )*};
}

for_each_provider!(
    the_contract_holds_in_rough_weather,
    a_leader_may_die_at_any_call,
    a_leader_may_die_at_any_call_in_rough_weather,
    an_idle_cluster_calls_little,
    what_is_not_ours_is_not_touched,
    refusals_say_what_to_do,
    only_a_live_instance_of_the_cluster_proves_its_identity
);

async fn the_contract_holds_in_rough_weather(rig: Rig) {
    rig.behind("set?rough=yes").await;
    let Rig { provider, machine_type, .. } = &rig;
    let (instance_identity, limit) = (rig.settings.has_instance_identity(), Duration::from_secs(60));
    Contract { provider: &**provider, cluster: "test", machine_type, instance_identity, limit, passed: &|_| () }
        .run()
        .await
        .unwrap();
    assert_eq!(rig.show().await["things"], json!([]));
}

#[tokio::test]
async fn the_contract_holds_through_grpc() {
    let (mut rig, dir) = (Rig::new("gcp", "europe-west1", "e2-standard-2").await, tempfile::tempdir().unwrap());
    let socket = tokio_stream::wrappers::UnixListenerStream::new(
        tokio::net::UnixListener::bind(dir.path().join("socket")).unwrap(),
    );
    let service = rpc::cloud::provider_server::ProviderServer::new(external::Server(rig.provider));
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, socket));
    let outside = |endpoint| {
        from_config(
            &control::cloud::Settings { provider: "external".into(), endpoint, ..rig.settings.clone() },
            Calls::under(|| true),
        )
    };
    assert!(outside("http://example.com:80".into()).is_err());
    rig.provider = outside(format!("unix://{}/socket", dir.path().display())).unwrap();
    rig.settings.provider = "external".into();
    the_contract_holds_in_rough_weather(rig).await;
}

async fn a_leader_may_die_at_any_call(rig: Rig) {
    leaders_die(rig, "set").await;
}

async fn a_leader_may_die_at_any_call_in_rough_weather(rig: Rig) {
    leaders_die(rig, "set?rough=yes").await;
}

/// After each call of each step in the life of each resource, the next leader comes to what one undisturbed comes to.
async fn leaders_die(mut rig: Rig, weather: &str) {
    let (machine, nodes) = rig.furnish(2).await;
    let balancer = |port, to: usize| {
        Resource::Balancer(Balancer {
            listeners: vec![listener("TCP", port)],
            targets: vec![nodes[to].target()],
            ..Balancer::default()
        })
    };
    let disk = |to: usize| {
        Resource::Disk(Disk { zone: machine.zone.clone(), gib: 10, instance: nodes[to].id.clone(), ..Disk::default() })
    };
    let route = |to: usize| Resource::Route(Route { cidr: "10.244.1.0/24".into(), target: nodes[to].target() });
    let pool = |size| Resource::Pool(Pool { machine: machine.clone(), size, ..Pool::default() });
    let lives = [
        vec![balancer(80, 0), balancer(81, 1)],
        vec![disk(0), disk(1)],
        vec![route(0), route(1)],
        vec![pool(1), pool(2)],
        vec![Resource::Machine(machine.clone())],
    ];
    let (before, mut deaths) = (outline(rig.show().await), 0);
    for (life, steps) in lives.into_iter().enumerate() {
        let mut undisturbed = Vec::new();
        for call in 0.. {
            let (name, mut seen, earlier) = (format!("test-{life}{call:03}x"), Vec::new(), deaths);
            rig.behind(if call == 0 { "set" } else { weather }).await;
            for step in steps.iter().map(Some).chain([None]) {
                deaths += usize::from(rig.carry_out(&name, step, call).await);
                seen.push(outline(rig.show().await));
            }
            assert_eq!(seen.last(), Some(&before), "{steps:?}, call {call}");
            if call == 0 {
                assert_ne!(seen[0], before);
                undisturbed = seen;
                continue;
            }
            assert_eq!(seen, undisturbed, "{steps:?}, call {call}");
            if deaths == earlier {
                break;
            }
        }
    }
    println!("{}, {weather}: {deaths} deaths", rig.settings.provider);
    assert!(deaths > 50);
}

/// Without names and addresses, which are new each time.
fn outline(shown: Value) -> Value {
    let kinds = Vec::from_iter(items(&shown, "things").iter().map(|thing| thing.as_str().unwrap().split(' ').next()));
    let ports = Vec::from_iter(
        items(&shown, "ports").iter().map(|port| ["port", "targets", "sources"].map(|field| &port[field])),
    );
    let holders = shown["machines"].as_object().unwrap().iter().filter(|(_, machine)| machine["disks"] != json!({}));
    json!([kinds, ports, Vec::from_iter(holders.map(|(name, _)| name))])
}

/// Of 100 nodes, each with its route, and a load balancer, which someone deletes in the end.
async fn an_idle_cluster_calls_little(mut rig: Rig) {
    let (_, nodes) = rig.furnish(100).await;
    for (number, node) in nodes.iter().enumerate() {
        rig.create(
            "nodes",
            json!({"metadata": {"name": node.name}, "spec": {"podCIDR": format!("10.244.{number}.0/24")}}),
        )
        .await;
    }
    rig.create_service().await;
    rig.pass(2).await;
    let before = rig.show().await;
    assert_eq!(
        (items(&before["ports"][0], "targets").len(), journal::all(&rig.replica.root(), "route").len()),
        (100, 100)
    );
    let calls = rig.pass(60).await;
    println!("{}: {calls} calls in an idle hour", rig.settings.provider);
    assert!(calls <= 600);
    assert_eq!(rig.show().await["writes"], before["writes"]);
    rig.behind("drop_balancers").await;
    rig.pass(15).await;
    assert_eq!(items(&rig.show().await["ports"][0], "targets").len(), 100);
}

async fn what_is_not_ours_is_not_touched(rig: Rig) {
    rig.furnish(0).await;
    let balancer = |listener| Resource::Balancer(Balancer { listeners: vec![listener], ..Balancer::default() });
    rig.provider.ensure("test-web", &balancer(listener("TCP", 80))).await.unwrap();
    rig.behind("disown").await;
    let (before, other) = (rig.show().await, balancer(Listener { sticky: true, ..listener("TCP", 81) }));
    assert_eq!(rig.provider.ensure("test-web", &other).await.unwrap_err().cause, Cause::NotOurs);
    rig.provider.remove("test-web", &other).await.unwrap();
    rig.provider.remove("test", &Resource::Network(Default::default())).await.unwrap();
    assert_eq!(rig.show().await["writes"], before["writes"]);
}

async fn refusals_say_what_to_do(mut rig: Rig) {
    rig.furnish(0).await;
    rig.create_service().await;
    let permission = match rig.settings.provider.as_str() {
        "aws" => "ec2:CreateSecurityGroup",
        "azure" => "Microsoft.Network/publicIPAddresses/write",
        _ => "compute.addresses.insert",
    };
    for (refusal, reason, words) in [
        ("denied", "PermissionDenied", permission),
        ("quota", "QuotaExceeded", "ask the provider for more"),
        ("expired", "Unauthenticated", "renew the credentials"),
        ("throttled", "Throttled", "less often"),
        ("", "EnsuredLoadBalancer", "is at"),
    ] {
        rig.behind(&format!("set?refuse={refusal}")).await;
        let calls = rig.pass(11).await;
        println!("{}: {calls} calls in 11 minutes of {reason}", rig.settings.provider);
        assert!(calls <= if refusal == "throttled" { 30 } else { 130 });
        let root = rig.replica.root();
        let says = |one: &Value| one["reason"] == reason && one["message"].as_str().unwrap().contains(words);
        let service = control::record::parse(root.get(&state::Key::new("", "services", "default", "web")).unwrap());
        assert!(says(&service["status"]["conditions"][0]), "{service}");
        assert!(root.list("", "events", Some("default")).any(|(_, event)| says(&control::record::parse(event))));
    }
}

#[tokio::test]
async fn aws_has_application_load_balancers() {
    let rig = Rig::new("aws", "eu-central-1", "m6i.large").await;
    let (_, nodes) = rig.furnish(1).await;
    let before = outline(rig.show().await);
    let balancer = Resource::Balancer(Balancer {
        options: Options { application: true, ..Options::default() },
        listeners: vec![Listener { health_path: "/".into(), sticky: true, ..listener("TCP", 80) }],
        targets: vec![nodes[0].target()],
    });
    rig.provider.ensure("test-web", &balancer).await.unwrap();
    assert_eq!(rig.show().await["ports"][0]["targets"], json!([nodes[0].address]));
    rig.provider.remove("test-web", &balancer).await.unwrap();
    assert_eq!(outline(rig.show().await), before);
}
