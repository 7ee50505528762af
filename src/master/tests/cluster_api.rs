//! Tests the documents of `/hactl/v1/*` against real masters.

use axum::body::Body;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::*;

/// The documents of one stream.
struct DocumentStream {
    body: hyper::body::Incoming,
    buffered: Vec<u8>,
}

impl DocumentStream {
    async fn open(master: &RunningTestMaster, name: &str) -> Self {
        let request = Request::get(format!("https://kubernetes/hactl/v1/{name}?watch=true")).body(Body::empty());
        let response = master.api().await.0.send_request(request.expect("a request")).await.expect("answers");
        assert_eq!(response.status(), StatusCode::OK);
        Self { body: response.into_body(), buffered: Vec::new() }
    }

    async fn until(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let mut last = Value::Null;
        let read = async {
            loop {
                while let Some(end) = self.buffered.iter().position(|byte| *byte == b'\n') {
                    last = serde_json::from_slice(&Vec::from_iter(self.buffered.drain(..=end))).expect("JSON");
                    if is_wanted(&last) {
                        return;
                    }
                }
                let frame = self.body.frame().await.expect("open").expect("a frame");
                self.buffered.extend_from_slice(&frame.into_data().expect("data"));
            }
        };
        let found = tokio::time::timeout(TIMEOUT, read).await;
        assert!(found.is_ok(), "the last document was {last}");
        last
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_stream_follows_the_leader_and_outlives_the_quorum() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let mut client = one.cluster_client().await;
    let ask = pb::CreateTokenRequest { master: true, ttl_seconds: 60, ..Default::default() };
    let token = async {
        loop {
            if let Ok(token) = client.create_token(ask.clone()).await {
                return token.into_inner().token;
            }
        }
    };
    let data = tempfile::tempdir().expect("tempdir");
    let options = ClusterJoinOptions {
        data_dir: data.path().to_owned(),
        address: one.addresses.api.to_string(),
        token: tokio::time::timeout(TIMEOUT, token).await.expect("a token in time"),
        master: Some(MasterJoinOptions {
            name: "master-2".into(),
            advertise_api: "127.0.0.1:1".into(),
            advertise_peer: "127.0.0.1:2".into(),
            kubeconfig: data.path().join("admin.kubeconfig"),
        }),
        node: None,
        version: String::new(),
        nonce: "of two".into(),
        replaces: None,
        epoch: 0,
    };
    let joined = join(&options).await.expect("joins");
    // Nothing listens at the advertised API address.
    let config = on_loopback(Config::new(data.path(), joined.cluster_id, 2));
    let two = start(Config { advertise_api: "127.0.0.1:1".into(), ..config }, data).await;

    let mut statuses = DocumentStream::open(&one, "status").await;
    let quorum = json!({"voters": 2, "reachable": 2, "required": 2, "failuresTolerated": 0});
    let first = statuses.until(|status| status["quorum"] == quorum && status["leader"].is_string()).await;
    assert_eq!((&first["servedBy"], first.get("nodes")), (&json!(one.config.name), None));
    assert_eq!(first["nodeCounts"], json!({"total": 1, "ready": 0}));

    for master in [&one, &two] {
        let names_port = |status: &Value| status["problems"].to_string().contains("open TCP port 1 to users");
        let mut statuses = DocumentStream::open(master, "status").await;
        statuses.until(|status| status["writeCommitted"] == true && names_port(status)).await;
    }

    // On a loaded machine a transfer can time out, and the first master can win the election again.
    let transfer = async {
        loop {
            let result = client.transfer_leader(pb::TransferLeaderRequest { to: 2 }).await;
            eprintln!("leadership transfer: {result:?}");
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    };
    let second = tokio::select! {
        second = statuses.until(|status| status["leader"] == "master-2") => second,
        () = transfer => unreachable!("the transfer is repeated without end"),
    };
    assert_eq!((&second["members"][0]["leader"], &second["members"][1]["leader"]), (&json!(false), &json!(true)));

    two.stop().await;
    // While the master stops, it already counts as failed but still responds.
    let is_silent = |status: &Value| status["problems"].to_string().contains("master master-2 does not respond");
    statuses
        .until(|status| status["leader"].is_null() && status["quorum"]["failuresTolerated"] == -1 && is_silent(status))
        .await;
    let (_, history) = one.api().await.send(Method::GET, "/hactl/v1/history", Value::Null).await;
    let timeline = objects::meta::list(&history, &["timeline"]);
    assert!(timeline.iter().any(|entry| entry["type"] == "Election" && entry["subject"] == "master-2"), "{history}");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_summarized_and_their_failure_is_predicted() {
    let one = start_first_master().await;
    one.wait_for_leader().await;
    let mut api = one.api().await;
    let node = json!({
        "metadata": {"name": "a", "labels": {"topology.kubernetes.io/zone": "east"}},
        "spec": {"unschedulable": true},
        "status": {"capacity": {"cpu": "4", "memory": "1Gi", "pods": "10"}, "allocatable": {"cpu": "3500m"}},
    });
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "250m", "memory": "1Mi"}}});
    let pod = |name: &str| json!({"metadata": {"name": name}, "spec": {"nodeName": "a", "containers": [container]}});
    const PODS: &str = "/api/v1/namespaces/default/pods";
    for (path, object) in [("/api/v1/nodes", node), (PODS, pod("p")), (PODS, pod("q"))] {
        // The namespace and its ServiceAccount appear shortly after the start.
        let created = async { while api.send(Method::POST, path, object.clone()).await.0 != StatusCode::CREATED {} };
        tokio::time::timeout(TIMEOUT, created).await.expect("created in time");
    }
    let summary = DocumentStream::open(&one, "nodes").await.until(|_| true).await;
    let expected = json!({
        "name": "a", "zone": "east", "ready": "Unknown", "unschedulable": true, "master": false,
        "pods": 2, "podsNotReady": 2, "podCapacity": 10,
        "cpu": {"allocatable": 3_500, "requested": 500, "used": null},
        "memory": {"allocatable": 1 << 30, "requested": 2 << 20, "used": null},
    });
    assert_eq!(summary["nodes"][0], expected);

    let master = format!("node={}", one.config.name);
    for (target, holds) in [("zone=east", json!(true)), (&master, json!(false)), ("node=none", Value::Null)] {
        let (status, report) = api.send(Method::GET, &format!("/hactl/v1/what-if?{target}"), Value::Null).await;
        assert_eq!(
            (&report["quorum"]["holds"], status == StatusCode::NOT_FOUND),
            (&holds, holds.is_null()),
            "{report}"
        );
    }
    one.stop().await;
}
