//! Tests the creation, rotation and deletion of ServiceAccount token signing keys, and that token requests appear in
//! the audit log.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::{Value, json};

use super::quota::{AdminClient, HeartbeatSession};
use super::*;

const ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

impl RunningTestMaster {
    async fn rotate(&self, what: pb::rotate_request::What) -> Result<(), tonic::Status> {
        let mut steps = self.cluster_client().await.rotate(pb::RotateRequest { what: what.into() }).await?.into_inner();
        while steps.message().await?.is_some_and(|step| !step.done) {}
        Ok(())
    }
}

/// Requests a token, retrying until the ServiceAccount and the first signing key exist.
async fn token(api: &mut AdminClient) -> String {
    let issued = async {
        loop {
            let (status, response) = api.send(Method::POST, &format!("{ACCOUNT}/token"), json!({})).await;
            if status == StatusCode::CREATED {
                return response["status"]["token"].as_str().expect("a token").to_owned();
            }
            assert!(status == StatusCode::NOT_FOUND || status.is_server_error(), "{response}");
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, issued).await.expect("a token in time")
}

async fn are_valid(api: &mut AdminClient, tokens: &[&String]) -> Vec<bool> {
    let mut all = Vec::new();
    for token in tokens {
        let (status, response) = api.send(Method::POST, REVIEWS, json!({"spec": {"token": token}})).await;
        assert_eq!(status, StatusCode::CREATED, "{response}");
        all.push(response["status"]["authenticated"] == true);
    }
    all
}

/// Waits until a node is told that the key of `token` signs.
async fn wait_for_announcement(master: &RunningTestMaster, token: &str) {
    let key_id = rpc::pki::jws::unverified_key_id(token).expect("a header");
    let mut session = HeartbeatSession::open(master).await;
    let announced = async {
        loop {
            let message = session.down.message().await.expect("open").expect("open").message;
            if matches!(message, Some(pb::master_message::Message::Trust(trust)) if trust.token_key_id == key_id) {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, announced).await.expect("announced in time");
}

async fn key_count(api: &mut AdminClient) -> usize {
    let (_, set) = api.send(Method::GET, "/openid/v1/jwks", Value::Null).await;
    set["keys"].as_array().map_or(0, Vec::len)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_outlive_new_keys_until_the_former_ones_are_dropped() {
    use pb::rotate_request::What;
    let dir = tempfile::tempdir().expect("tempdir");
    let path = dir.path().join("audit.log");
    let one =
        start_first_master_with(|config| config.cluster_settings.set("audit-log-path", &path.to_string_lossy())).await;
    one.wait_for_leader().await;
    let mut api = one.api().await;
    let first = token(&mut api).await;
    assert_eq!(key_count(&mut api).await, 1);

    // A long-lived token Secret, for clients that cannot request a new token every hour.
    let secret = "/api/v1/namespaces/default/secrets/ci";
    let metadata = json!({"name": "ci", "annotations": {"kubernetes.io/service-account.name": "default"}});
    let wanted = json!({"type": "kubernetes.io/service-account-token", "metadata": metadata});
    let (status, made) = api.send(Method::POST, "/api/v1/namespaces/default/secrets", wanted).await;
    assert_eq!(status, StatusCode::CREATED, "{made}");
    let filled = async {
        loop {
            let (_, secret) = api.send(Method::GET, secret, Value::Null).await;
            if let Some(token) = secret["data"]["token"].as_str() {
                return String::from_utf8(STANDARD.decode(token).expect("base64")).expect("text");
            }
            tokio::task::yield_now().await;
        }
    };
    let long_lived = tokio::time::timeout(TIMEOUT, filled).await.expect("filled in time");
    assert_eq!(are_valid(&mut api, &[&long_lived]).await, [true]);

    one.rotate(What::TokenKey).await.expect("rotates");
    let second = token(&mut api).await;
    wait_for_announcement(&one, &second).await;
    assert_eq!((key_count(&mut api).await, are_valid(&mut api, &[&first, &second]).await), (2, vec![true, true]));
    // The signing keys still work after the encryption key is rotated.
    one.rotate(What::DataKey).await.expect("rotates");
    let third = token(&mut api).await;
    assert_eq!(are_valid(&mut api, &[&first, &second, &third]).await, [true, true, true]);

    one.rotate(What::TokenKeyFinish).await.expect("drops the former key");
    assert_eq!(
        (key_count(&mut api).await, are_valid(&mut api, &[&first, &second, &third]).await),
        (1, vec![false, true, true])
    );
    let nothing = one.rotate(What::TokenKeyFinish).await.expect_err("one key is left");
    assert!(nothing.message().contains("rotate-token-key"), "{nothing}");
    one.stop().await;

    let log = std::fs::read_to_string(path).expect("the audit log");
    assert!(!log.contains(&second), "no token is written down");
    let events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let of_token = |event: &&Value| event["objectRef"]["subresource"] == "token";
    let requested = events.iter().filter(of_token).find(|event| event["responseStatus"]["code"] == 201);
    let requested = requested.expect("a token was asked for");
    assert_eq!((&requested["verb"], &requested["user"]["groups"][0]), (&json!("create"), &json!("system:masters")));
    assert_eq!(requested["sourceIPs"], json!(["127.0.0.1"]));
    // Cluster operations are audited too, whether or not they succeed. Read-only calls are not.
    let rotations: Vec<(&Value, &Value)> = events
        .iter()
        .filter(|event| event["requestURI"] == "/hactl.v1.Cluster/Rotate")
        .inspect(|event| assert_eq!(event["user"]["username"], requested["user"]["username"]))
        .map(|event| (&event["annotations"]["hactl.io/about"], &event["responseStatus"]["code"]))
        .collect();
    let [key, data, finish] = ["WHAT_TOKEN_KEY", "WHAT_DATA_KEY", "WHAT_TOKEN_KEY_FINISH"].map(Value::from);
    let [fine, rejected] = [200, 400].map(Value::from);
    assert_eq!(rotations, [(&key, &fine), (&data, &fine), (&finish, &fine), (&finish, &rejected)]);
    assert!(!log.contains("/hactl.v1.Cluster/Status"));
}
