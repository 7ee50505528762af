//! Tests what API clients see of a Gateway on a running master.

use control::network::gateway::crds;
use control::object::json::{condition_status, items};
use control::object::private;
use http::Method;
use serde_json::{Value, json};

use super::*;

fn gateways(version: &str) -> String {
    format!("/apis/gateway.networking.k8s.io/{version}/namespaces/default/gateways")
}

pub(super) async fn get_when(api: &mut quota::AdminClient, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let mut polls = tokio::time::interval(Duration::from_millis(20));
    let start = polls.tick().await;
    loop {
        let (status, object) = api.send(Method::GET, path, Value::Null).await;
        if status == StatusCode::OK && holds(&object) {
            return object;
        }
        assert!(start.elapsed() < TIMEOUT, "{object}");
        polls.tick().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_gets_an_address_and_shows_its_claims_in_no_version() {
    let pool = "192.0.2.10";
    let one = start_first_master_with(|config| config.cluster_settings.set("load-balancer-pool", pool)).await;
    one.wait_for_leader().await;
    let mut api = one.api().await;
    for mut definition in crds::definitions().expect("definitions") {
        if definition["spec"]["names"]["kind"] == "Gateway" {
            for version in definition["spec"]["versions"].as_array_mut().expect("versions") {
                version["storage"] = (version["name"] == "v1beta1").into();
            }
        }
        let created =
            api.send(Method::POST, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
        assert_eq!(created.0, StatusCode::CREATED, "{created:?}");
    }
    let class = "/apis/gateway.networking.k8s.io/v1/gatewayclasses/hactl";
    get_when(&mut api, class, |class| !items(class, "status.supportedFeatures").is_empty()).await;
    get_when(&mut api, "/api/v1/namespaces/default", |_| true).await;

    let listener = json!({"name": "web", "port": 80, "protocol": "HTTP", "hostname": "shop.example"});
    let gateway = json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "Gateway",
        "metadata": {"name": "front"},
        "spec": {"gatewayClassName": "hactl", "listeners": [listener]},
    });
    let (status, created) = api.send(Method::POST, &gateways("v1"), gateway).await;
    assert!(status == StatusCode::CREATED && !created.to_string().contains(private::CLAIMS), "{created}");

    for version in ["v1", "v1beta1"] {
        let path = format!("{}/front", gateways(version));
        let gateway = get_when(&mut api, &path, |gateway| condition_status(gateway, "Programmed") == "True").await;
        assert_eq!(gateway["status"]["addresses"][0]["value"], "192.0.2.10");
        assert_eq!(gateway["metadata"]["generation"], 1);
        assert!(items(&gateway, "metadata.managedFields").iter().any(|entry| entry["subresource"] == "status"));
        assert!(!gateway.to_string().contains(private::CLAIMS), "{gateway}");
        assert_eq!(api.send(Method::PUT, &path, gateway.clone()).await, (StatusCode::OK, gateway));
    }
    one.stop().await;
}
