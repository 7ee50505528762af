//! Tests that a running master follows changes of the cluster's settings, and reports those that it cannot honour.

use http::Method;
use rpc::pki::{files, inspect};
use serde_json::{Value, json};

use super::*;
use crate::Check;

const SETTINGS: &str = "/api/v1/namespaces/kube-system/configmaps/hactl-settings";

async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let poll = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.expect(what);
}

async fn wait_until_stored(master: &RunningTestMaster) {
    let stored = async {
        while master.get(SETTINGS).await != StatusCode::OK {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, stored).await.expect("the settings are stored");
}

/// Replaces all settings through the API, once the leader has stored them.
pub(super) async fn replace(master: &RunningTestMaster, data: Value) {
    wait_until_stored(master).await;
    let mut api = master.api().await;
    let (_, mut object) = api.send(Method::GET, SETTINGS, Value::Null).await;
    object["data"] = data;
    let (status, response) = api.send(Method::PUT, SETTINGS, object).await;
    assert_eq!(status, StatusCode::OK, "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_take_effect_and_are_audited_to_the_last() {
    let dir = tempfile::tempdir().expect("tempdir");
    let log = dir.path().join("audit.log");
    let missing = dir.path().join("not-mounted");
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let is_logged = |facts: &[&str]| {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.lines().any(|line| facts.iter().all(|fact| line.contains(*fact)))
    };
    let is_reported = || {
        let raised = one.config.health.current();
        raised.of(Check::Snapshots).any(|problem| problem.message.contains("not-mounted"))
    };
    let has_name = || {
        let pem = PkiDir::new(&one.config.data_dir).credential(files::API).expect("readable").certificate_pem;
        inspect::server_names(&pem, files::API).expect("valid").iter().any(|name| name == "api.example")
    };

    replace(&one, json!({"audit-log-path": log, "snapshot-dir": missing, "tls-san": "api.example"})).await;
    wait_until("the change is audited", || is_logged(&["hactl.io/changed-settings", "tls-san"])).await;
    let (_, stored) = one.api().await.send(Method::GET, SETTINGS, Value::Null).await;
    let author = objects::meta::annotation(&stored, control::cluster_settings::CHANGED_BY);
    assert!(!["", crate::settings::USER].contains(&author), "{stored}");
    assert!(is_logged(&["hactl.io/changed-settings", author]));
    wait_until("the certificate has the name", has_name).await;
    wait_until("the folder is reported", is_reported).await;
    assert!(!missing.exists());

    replace(&one, json!({"snapshot-interval": "off"})).await;
    wait_until("the last request is audited", || is_logged(&[SETTINGS, r#""verb":"update""#, "system:masters"])).await;
    wait_until("the name and the problem are gone", || !has_name() && !is_reported()).await;
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_side_apply_takes_over_seeded_values() {
    let one = start_first_master_with(|config| {
        config.cluster_settings.set("event-ttl", "2h");
        config.cluster_settings.set("cluster-cidr", "10.8.0.0/16");
    })
    .await;
    one.wait_for_leader().await;
    wait_until_stored(&one).await;

    let mut api = one.api().await;
    for mut data in [json!({"event-ttl": "3h", "cluster-cidr": "10.8.0.0/16"}), json!({"max-pods": "7"})] {
        let metadata = json!({"name": "hactl-settings"});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        let request = Request::patch(format!("https://kubernetes{SETTINGS}?fieldManager=gitops"))
            .header("content-type", "application/apply-patch+yaml")
            .body(axum::body::Body::from(object.to_string()));
        let response = api.0.send_request(request.expect("a request")).await.expect("a response");
        assert_eq!(response.status(), StatusCode::OK);

        let (_, stored) = api.send(Method::GET, SETTINGS, Value::Null).await;
        data["cluster-cidr"] = "10.8.0.0/16".into();
        for name in ["event-ttl", "max-pods", "cluster-cidr"] {
            assert_eq!(stored["data"][name], data[name], "{name}");
        }
    }
    one.stop().await;
}
