//! Tests that clients are moved away from a master that cannot serve.

use k8s_openapi::api::core::v1::Endpoints;
use kube::api::Api;
use lab::ProcessSignal;

use crate::support::{LocalTestCluster, eventually_async};

/// Waits until the Service `kubernetes` lists three masters, of which exactly those at `expected` are not ready.
async fn wait_for_unready(api: &Api<Endpoints>, expected: &[i64]) {
    eventually_async(&format!("the unready API ports are {expected:?}"), async || {
        let endpoints = api.get("kubernetes").await.map_err(|error| error.to_string())?;
        let subsets = endpoints.subsets.unwrap_or_default();
        let unready = subsets.iter().filter(|subset| subset.addresses.is_none());
        let ports = unready.flat_map(|subset| subset.ports.iter().flatten());
        let ports = Vec::from_iter(ports.map(|port| i64::from(port.port)));
        if subsets.len() == 3 && ports == expected { Ok(()) } else { Err(format!("{subsets:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_master_leaves_and_rejoins_the_ready_endpoints() {
    let local = LocalTestCluster::up(3, 0);
    let api: Api<Endpoints> = Api::namespaced(local.client("master-2").await, "default");
    let victim = local.lab.machine("master-1").expect("a machine");
    let port = local.plan()["masters"][0]["api"].as_i64().expect("a port");
    wait_for_unready(&api, &[]).await;

    victim.signal(ProcessSignal::Stop).expect("stopped");
    wait_for_unready(&api, &[port]).await;

    victim.signal(ProcessSignal::Continue).expect("continued");
    wait_for_unready(&api, &[]).await;
}
