//! Tests each provider against its fake API in `tests/clouds/server`, both directly and through the cloud controller
//! with a manual clock.

mod fixture;
mod identity;

use std::time::Duration;

use control::cloud_resources::journal;
use control::cloud_resources::model::{
    CloudDisk, CloudErrorKind, CloudInstancePool, CloudLoadBalancer, DesiredCloudResource, LoadBalancerListener,
    LoadBalancerSettings, PodCidrRoute,
};
use control::object::json::items;
use serde_json::{Value, json};
use state::resource::EVENTS;

use crate::contract::{ContractTest, listener};
use crate::{CloudApiClient, external, from_config};
use fixture::Fixture;
use identity::only_a_live_instance_of_the_cluster_proves_its_identity;

macro_rules! for_each_provider {
    ($($(#[$attribute:meta])* $test:ident),*) => {$(
        mod $test {
            #[tokio::test]
            $(#[$attribute])*
            async fn aws() {
                super::$test(super::Fixture::new("aws", "eu-central-1", "m6i.large").await).await;
            }
            #[tokio::test]
            $(#[$attribute])*
            async fn azure() {
                super::$test(super::Fixture::new("azure", "westeurope", "Standard_D2s_v5").await).await;
            }
            #[tokio::test]
            $(#[$attribute])*
            async fn gcp() {
                super::$test(super::Fixture::new("gcp", "europe-west1", "e2-standard-2").await).await;
            }
        }
    )*};
}

for_each_provider!(
    the_contract_holds_with_a_flaky_api,
    #[ignore = "run by `make test-long SUITE=simulation`"]
    a_leader_may_die_at_any_call,
    #[ignore = "run by `make test-long SUITE=simulation`"]
    a_leader_may_die_at_any_call_with_a_flaky_api,
    #[ignore = "run by `make test-long SUITE=simulation`"]
    an_idle_cluster_makes_few_api_calls,
    resources_of_other_owners_are_not_modified,
    api_errors_are_reported_with_advice,
    only_a_live_instance_of_the_cluster_proves_its_identity
);

async fn the_contract_holds_with_a_flaky_api(rig: Fixture) {
    rig.control_server("set?rough=yes").await;
    let Fixture { provider, machine_type, .. } = &rig;
    let instance_identity = crate::providers::find(&rig.settings.provider).unwrap().has_instance_identity();
    let limit = Duration::from_secs(60);
    ContractTest {
        provider: &**provider,
        cluster: "test",
        machine_type,
        instance_identity,
        step_timeout: limit,
        on_passed: &|_| (),
    }
    .run()
    .await
    .unwrap();
    assert_eq!(rig.server_state().await["things"], json!([]));
}

#[tokio::test]
async fn the_contract_holds_through_grpc() {
    let mut rig = Fixture::new("gcp", "europe-west1", "e2-standard-2").await;
    let dir = tempfile::tempdir().unwrap();
    let socket = tokio_stream::wrappers::UnixListenerStream::new(
        tokio::net::UnixListener::bind(dir.path().join("socket")).unwrap(),
    );
    let service = rpc::cloud::provider_server::ProviderServer::new(external::ProviderServer(rig.provider));
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, socket));
    let outside = |endpoint| {
        from_config(
            &control::CloudSettings { provider: "external".into(), endpoint, ..rig.settings.clone() },
            CloudApiClient::with_lease(|| true),
        )
    };
    assert!(outside("http://example.com:80".into()).is_err());
    rig.provider = outside(format!("unix://{}/socket", dir.path().display())).unwrap();
    rig.settings.provider = "external".into();
    the_contract_holds_with_a_flaky_api(rig).await;
}

async fn a_leader_may_die_at_any_call(rig: Fixture) {
    check_failover_at_every_call(rig, "set").await;
}

async fn a_leader_may_die_at_any_call_with_a_flaky_api(rig: Fixture) {
    check_failover_at_every_call(rig, "set?rough=yes").await;
}

/// Kills the leader after each API call of each step in each resource's life cycle, and checks that the next leader
/// reaches the same result as an uninterrupted one.
async fn check_failover_at_every_call(mut rig: Fixture, fault_mode: &str) {
    let (machine, nodes) = rig.provision(2).await;
    let balancer = |port, to: usize| {
        DesiredCloudResource::Balancer(CloudLoadBalancer {
            listeners: vec![listener("TCP", port)],
            targets: vec![nodes[to].target()],
            ..CloudLoadBalancer::default()
        })
    };
    let disk = |to: usize| {
        DesiredCloudResource::Disk(CloudDisk {
            zone: machine.zone.clone(),
            gib: 10,
            instance: nodes[to].id.clone(),
            ..CloudDisk::default()
        })
    };
    let route = |to: usize| {
        DesiredCloudResource::Route(PodCidrRoute { cidr: "10.244.1.0/24".into(), target: nodes[to].target() })
    };
    let pool = |size| {
        DesiredCloudResource::Pool(CloudInstancePool { machine: machine.clone(), size, ..CloudInstancePool::default() })
    };
    let lives = [
        vec![balancer(80, 0), balancer(81, 1)],
        vec![disk(0), disk(1)],
        vec![route(0), route(1)],
        vec![pool(1), pool(2)],
        vec![DesiredCloudResource::Machine(machine.clone())],
    ];
    let before = outline(rig.server_state().await);
    let mut deaths = 0;
    for (life, steps) in lives.into_iter().enumerate() {
        let mut undisturbed = Vec::new();
        for call in 0.. {
            let name = format!("test-{life}{call:03}x");
            let mut seen = Vec::new();
            let earlier = deaths;
            rig.control_server(if call == 0 { "set" } else { fault_mode }).await;
            for step in steps.iter().map(Some).chain([None]) {
                deaths += usize::from(rig.execute_effect(&name, step, call).await);
                seen.push(outline(rig.server_state().await));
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
    println!("{}, {fault_mode}: {deaths} deaths", rig.settings.provider);
    assert!(deaths > 50);
}

/// Summarizes the fake cloud's state without names and addresses, which differ between runs.
fn outline(shown: Value) -> Value {
    let kinds = Vec::from_iter(
        items(&shown, "things").iter().map(|resource_json| resource_json.as_str().unwrap().split(' ').next()),
    );
    let ports = Vec::from_iter(
        items(&shown, "ports").iter().map(|port| ["port", "targets", "sources"].map(|field| &port[field])),
    );
    let holders = shown["machines"].as_object().unwrap().iter().filter(|(_, machine)| machine["disks"] != json!({}));
    json!([kinds, ports, Vec::from_iter(holders.map(|(name, _)| name))])
}

/// Counts the API calls of an idle cluster with 100 nodes, their routes and a load balancer. Then checks that the
/// load balancer is restored after an external deletion.
async fn an_idle_cluster_makes_few_api_calls(mut rig: Fixture) {
    let (_, nodes) = rig.provision(100).await;
    for (number, node) in nodes.iter().enumerate() {
        rig.create(
            "nodes",
            json!({"metadata": {"name": node.name}, "spec": {"podCIDR": format!("10.244.{number}.0/24")}}),
        )
        .await;
    }
    rig.create_service().await;
    rig.run_minutes(2).await;
    let before = rig.server_state().await;
    assert_eq!(
        (items(&before["ports"][0], "targets").len(), journal::all(&rig.replica.local_state(), "route").len()),
        (nodes.len(), nodes.len())
    );
    let calls = rig.run_minutes(60).await;
    println!("{}: {calls} calls in an idle hour", rig.settings.provider);
    assert!(calls <= 600);
    assert_eq!(rig.server_state().await["writes"], before["writes"]);
    rig.control_server("drop_balancers").await;
    rig.run_minutes(15).await;
    assert_eq!(items(&rig.server_state().await["ports"][0], "targets").len(), nodes.len());
}

async fn resources_of_other_owners_are_not_modified(rig: Fixture) {
    rig.provision(0).await;
    let balancer = |listener| {
        DesiredCloudResource::Balancer(CloudLoadBalancer { listeners: vec![listener], ..CloudLoadBalancer::default() })
    };
    rig.provider.ensure("test-web", &balancer(listener("TCP", 80))).await.unwrap();
    rig.control_server("disown").await;
    let before = rig.server_state().await;
    let other = balancer(LoadBalancerListener { sticky: true, ..listener("TCP", 81) });
    assert_eq!(rig.provider.ensure("test-web", &other).await.unwrap_err().cause, CloudErrorKind::NotOurs);
    rig.provider.remove("test-web", &other).await.unwrap();
    rig.provider.remove("test", &DesiredCloudResource::Network(Default::default())).await.unwrap();
    assert_eq!(rig.server_state().await["writes"], before["writes"]);
}

async fn api_errors_are_reported_with_advice(mut rig: Fixture) {
    rig.provision(0).await;
    rig.create_service().await;
    let permission = match rig.settings.provider.as_str() {
        "aws" => "ec2:CreateSecurityGroup",
        "azure" => "Microsoft.Network/publicIPAddresses/write",
        _ => "compute.addresses.insert",
    };
    for (failure, reason, words) in [
        ("denied", "PermissionDenied", permission),
        ("quota", "QuotaExceeded", "ask the provider for more"),
        ("expired", "Unauthenticated", "renew the credentials"),
        ("throttled", "Throttled", "less often"),
        ("", "EnsuredLoadBalancer", "is at"),
    ] {
        rig.control_server(&format!("set?refuse={failure}")).await;
        let calls = rig.run_minutes(11).await;
        println!("{}: {calls} calls in 11 minutes of {reason}", rig.settings.provider);
        assert!(calls <= if failure == "throttled" { 30 } else { 130 });
        let state = rig.replica.local_state();
        let says = |one: &Value| one["reason"] == reason && one["message"].as_str().unwrap().contains(words);
        let service =
            control::object::record::parse(state.get(&state::Key::new("", "services", "default", "web")).unwrap())
                .expect("readable");
        assert!(says(&service["status"]["conditions"][0]), "{service}");
        assert!(
            state
                .list(EVENTS, Some("default"))
                .any(|(_, event)| says(&control::object::record::parse(event).expect("readable")))
        );
    }
}

#[tokio::test]
async fn aws_has_application_load_balancers() {
    let rig = Fixture::new("aws", "eu-central-1", "m6i.large").await;
    let (_, nodes) = rig.provision(1).await;
    let before = outline(rig.server_state().await);
    let balancer = DesiredCloudResource::Balancer(CloudLoadBalancer {
        options: LoadBalancerSettings { application: true, ..LoadBalancerSettings::default() },
        listeners: vec![LoadBalancerListener { health_path: "/".into(), sticky: true, ..listener("TCP", 80) }],
        targets: vec![nodes[0].target()],
    });
    rig.provider.ensure("test-web", &balancer).await.unwrap();
    assert_eq!(rig.server_state().await["ports"][0]["targets"], json!([nodes[0].address]));
    rig.provider.remove("test-web", &balancer).await.unwrap();
    assert_eq!(outline(rig.server_state().await), before);
}
