//! An operator built on the kube crate. It copies the count of each Counter into an owned ConfigMap and into its
//! status.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Client, Resource, ResourceExt};
use kube_runtime::controller::{Action, Controller};
use kube_runtime::watcher;
use serde_json::json;

/// The APIs that the operator writes to.
struct CounterOperator {
    resource: ApiResource,
    counters: Api<DynamicObject>,
    config_maps: Api<ConfigMap>,
}

async fn reconcile(counter: Arc<DynamicObject>, operator: Arc<CounterOperator>) -> kube::Result<Action> {
    let name = counter.name_any();
    let count = &counter.data["spec"]["count"];
    let parameters = PatchParams::apply("counter").force();
    let config_map = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "ownerReferences": [counter.controller_owner_ref(&operator.resource)]},
        "data": {"count": count.to_string()},
    });
    operator.config_maps.patch(&name, &parameters, &Patch::Apply(config_map)).await?;
    let status = json!({"apiVersion": operator.resource.api_version, "kind": "Counter", "status": {"count": count}});
    operator.counters.patch_status(&name, &parameters, &Patch::Apply(status)).await?;
    Ok(Action::await_change())
}

/// The operator's main function. It is declared as a test so that this program can serve as the operator's binary.
#[tokio::test]
#[ignore = "runs in a pod of `make test-long SUITE=operators`"]
async fn run_in_pod() {
    let client = Client::try_from(kube::Config::incluster().expect("this runs in a pod")).expect("a client");
    let kind = GroupVersionKind::gvk("example.com", "v1", "Counter");
    let (resource, _) = kube::discovery::pinned_kind(&client, &kind).await.expect("discovery lists Counter");
    let counters = Api::default_namespaced_with(client.clone(), &resource);
    let config_maps = Api::default_namespaced(client);
    Controller::new_with(counters.clone(), watcher::Config::default(), resource.clone())
        .owns(config_maps.clone(), watcher::Config::default())
        .run(
            reconcile,
            |_, _, _| Action::requeue(Duration::from_millis(200)),
            Arc::new(CounterOperator { resource, counters, config_maps }),
        )
        .for_each(|result| async move { println!("{:?}", result.map(|(counter, _)| counter.name)) })
        .await;
}
