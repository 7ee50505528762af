//! ServiceAccount tokens: issuing, authentication, TokenReview, and rejection after a bound object is deleted.

use apiserver::TokenSigner;
use control::auth::authorizer::UserIdentity;
use http::StatusCode;
use serde_json::{Value, json};
use state::State;

use crate::{PODS, TestApiResponse, TestApiServer};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const SELF_SUBJECT_REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const PREFIX: &str = "signed:";

/// A fake token signer whose signature is a fixed prefix.
pub struct FakeTokenSigner;

#[async_trait::async_trait]
impl TokenSigner for FakeTokenSigner {
    async fn sign(&self, claims: &[u8], _: i64) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
        Ok(format!("{PREFIX}{}", String::from_utf8_lossy(claims)))
    }

    fn verify(&self, token: &str, _: &State) -> Option<Vec<u8>> {
        token.strip_prefix(PREFIX).map(|claims| claims.as_bytes().to_vec())
    }

    fn public_keys(&self, _: &State) -> (Value, &'static str) {
        (json!({"keys": [{"kid": "k"}]}), "ES256")
    }
}

impl TestApiServer {
    pub(super) async fn account(&self, name: &str) {
        let created = self.post(ACCOUNTS, json!({"metadata": {"name": name}})).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    }

    pub(super) async fn token(&self, name: &str, spec: Value) -> String {
        let response = self.request(name, spec).await;
        assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
        response.body["status"]["token"].as_str().expect("a token").to_owned()
    }

    async fn request(&self, name: &str, spec: Value) -> TestApiResponse {
        self.post(&format!("{ACCOUNTS}/{name}/token"), json!({"spec": spec})).await
    }

    /// Returns the user that a token authenticates as, or `None` if the token is rejected.
    async fn user_for_token(&self, token: &str) -> Option<Value> {
        let bearer = format!("Bearer {token}");
        let response = self.send("POST", SELF_SUBJECT_REVIEWS, &[("authorization", &bearer)], b"{}".to_vec()).await;
        match response.status {
            StatusCode::CREATED => Some(response.body["status"]["userInfo"].clone()),
            status => {
                assert_eq!(status, StatusCode::UNAUTHORIZED, "{}", response.text);
                None
            }
        }
    }

    async fn pod_of(&self, name: &str, account: &str) -> String {
        let volumes = json!([{"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]);
        let spec =
            json!({"serviceAccountName": account, "containers": [{"name": "c", "image": "i"}], "volumes": volumes});
        let created = self.post(PODS, json!({"metadata": {"name": name}, "spec": spec})).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        created.body["metadata"]["uid"].as_str().expect("a uid").to_owned()
    }
}

#[tokio::test]
async fn a_token_authenticates_as_its_service_account() {
    let mut api = TestApiServer::new().await;
    api.account("app").await;
    let response = api.request("app", json!({})).await;
    assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
    assert_eq!(response.body["kind"], "TokenRequest");
    assert_eq!(response.body["spec"]["expirationSeconds"], 3600);
    assert_eq!(response.body["spec"]["audiences"], json!([control::auth::tokens::ISSUER]));
    assert_eq!(response.body["status"]["expirationTimestamp"], "2026-01-01T01:00:00Z");
    let token = response.body["status"]["token"].as_str().expect("a token").to_owned();
    let elsewhere = api.token("app", json!({"audiences": ["vault"]})).await;
    let before = api.replica.local_state().revision();
    assert!(!api.token("app", json!({})).await.is_empty());
    assert_eq!(api.replica.local_state().revision(), before, "nothing is stored");

    let admin = api.user.take();
    let user = api.user_for_token(&token).await.expect("the token is valid");
    assert_eq!(user["username"], "system:serviceaccount:default:app");
    let groups = json!(["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"]);
    assert_eq!(user["groups"], groups);
    assert_eq!(api.user_for_token(&elsewhere).await, None, "the token has another audience");
    assert_eq!(api.user_for_token("signed:{}").await, None);
    assert_eq!(api.user_for_token("unsigned").await, None);
    // An invalid token is rejected even on paths that allow anonymous access.
    let bad = api.send("GET", "/version", &[("authorization", "Bearer unsigned")], Vec::new()).await;
    assert_eq!(bad.status, StatusCode::UNAUTHORIZED);
    // A client certificate takes precedence over a token.
    api.user = admin.clone();
    assert_eq!(api.user_for_token(&token).await.expect("an admin")["username"], "admin");

    let gone = api.delete(&format!("{ACCOUNTS}/app"), json!(null)).await;
    assert_eq!(gone.status, StatusCode::OK, "{}", gone.text);
    api.user = None;
    assert_eq!(api.user_for_token(&token).await, None, "the account is gone");
    api.user = admin;
    api.account("app").await;
    api.user = None;
    assert_eq!(api.user_for_token(&token).await, None, "another account of that name");
}

#[tokio::test]
async fn an_extended_token_is_due_after_an_hour_and_then_audited_as_stale() {
    let mut api = TestApiServer::new().await;
    api.account("app").await;
    api.pod_of("reader", "app").await;
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "reader"});
    let response = api.request("app", json!({"expirationSeconds": 3607, "boundObjectRef": bound})).await;
    assert_eq!(response.body["spec"]["expirationSeconds"], 3607, "{}", response.text);
    assert_eq!(response.body["status"]["expirationTimestamp"], "2026-01-01T01:00:07Z");

    let fresh = response.body["status"]["token"].as_str().expect("a token").to_owned();
    // The server's clock stands at 1767225600.
    let stale = fresh.replace(r#""warnafter":1767229207"#, r#""warnafter":1767225595"#);
    let warning = json!("subject: system:serviceaccount:default:app, seconds after warning threshold: 5");
    api.user = None;
    for (token, expected) in [(fresh, Value::Null), (stale, warning)] {
        assert!(api.user_for_token(&token).await.is_some());
        let event = api.audit_log.take().pop().expect("an event");
        assert_eq!(event["annotations"]["authentication.k8s.io/stale-token"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn long_running_requests_end_when_their_token_expires() {
    let mut api = TestApiServer::with_scheduled_pod("speaks").await;
    api.account("app").await;
    let binding = json!({
        "metadata": {"name": "app"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "name": "app", "namespace": "default"}],
    });
    let bound = api.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
    assert_eq!(bound.status, StatusCode::CREATED, "{}", bound.text);
    let bearer = format!("Bearer {}", api.token("app", json!({"expirationSeconds": 600})).await);
    api.user = None;
    for path in ["?watch=true&timeoutSeconds=31536000", "/speaks/log?follow=true"] {
        let began = tokio::time::Instant::now();
        let response = api.send("GET", &format!("{PODS}{path}"), &[("authorization", &bearer)], Vec::new()).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text);
        // The token's lifetime plus one minute of allowed clock skew.
        assert_eq!(began.elapsed().as_secs(), 660, "{path}");
    }
}

#[tokio::test]
async fn a_token_ends_with_the_pod_it_is_bound_to() {
    let mut api = TestApiServer::new().await;
    api.account("app").await;
    api.account("other").await;
    let uid = api.pod_of("p", "app").await;
    let bound = |uid: &str| json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid}});
    let token = api.token("app", bound(&uid)).await;
    for (account, spec, code, message) in [
        ("gone", json!({}), 404, "serviceaccounts \"gone\" not found"),
        ("other", bound(&uid), 400, "different serviceaccount name"),
        ("app", bound("old"), 409, "does not match the UID in record"),
        ("app", json!({"expirationSeconds": 599}), 422, "may not specify a duration less than 10 minutes"),
        ("app", json!({"expirationSeconds": (1_i64 << 32) + 1}), 422, "larger than 2^32 seconds"),
        ("app", json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "gone"}}), 404, "pods \"gone\""),
        ("app", json!({"boundObjectRef": {"apiVersion": "v1", "kind": "ConfigMap", "name": "p"}}), 400, "cannot bind"),
    ] {
        let response = api.request(account, spec.clone()).await;
        assert_eq!(response.status.as_u16(), code, "{spec}: {}", response.text);
        assert!(response.text.replace('\\', "").contains(message), "{}", response.text);
    }
    let admin = api.user.take();
    let user = api.user_for_token(&token).await.expect("the token is valid");
    assert_eq!(user["extra"]["authentication.kubernetes.io/pod-uid"], json!([uid]));
    api.user = admin;
    api.delete(&format!("{PODS}/p"), json!({"gracePeriodSeconds": 0})).await;
    api.user = None;
    assert_eq!(api.user_for_token(&token).await, None, "the pod is gone");
}

#[tokio::test]
async fn token_review_returns_the_user_of_a_token() {
    let mut api = TestApiServer::new().await;
    api.account("app").await;
    let token = api.token("app", json!({"audiences": ["vault", "other"]})).await;
    for (token, audiences, whose) in [
        (token.as_str(), json!(["vault", "third"]), Some(json!(["vault"]))),
        (&token, json!([]), None),
        (&token, json!(["third"]), None),
        ("forged", json!(["vault"]), None),
    ] {
        let response = api.post(REVIEWS, json!({"spec": {"token": token, "audiences": audiences}})).await;
        assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
        let status = &response.body["status"];
        match whose {
            Some(audiences) => {
                assert_eq!((&status["authenticated"], &status["audiences"]), (&json!(true), &audiences));
                assert_eq!(status["user"]["username"], "system:serviceaccount:default:app");
            }
            None => {
                assert_eq!(status["authenticated"], Value::Null, "{status}");
                assert!(
                    status["error"].as_str().is_some_and(|reason| reason.contains("invalid bearer token")),
                    "{status}"
                );
            }
        }
    }
    assert_eq!(api.post(REVIEWS, json!({"spec": {}})).await.status, StatusCode::BAD_REQUEST);
    api.user = Some(UserIdentity::authenticated("jane", vec![]));
    assert_eq!(api.post(REVIEWS, json!({"spec": {"token": token}})).await.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn a_node_gets_tokens_for_its_own_pods_only() {
    let mut api = TestApiServer::new().await;
    api.account("app").await;
    for name in ["n1", "n2"] {
        assert_eq!(api.post("/api/v1/nodes", json!({"metadata": {"name": name}})).await.status, StatusCode::CREATED);
    }
    let uid = api.pod_of("p", "app").await;
    let bind = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    assert_eq!(api.post(&format!("{PODS}/p/binding"), bind).await.status, StatusCode::CREATED);
    let bound = json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid}});
    for (node, spec, code) in [("n1", bound.clone(), 201), ("n1", json!({}), 403), ("n2", bound, 403)] {
        api.user = Some(UserIdentity::node(node));
        let response = api.request("app", spec.clone()).await;
        assert_eq!(response.status.as_u16(), code, "{node} {spec}: {}", response.text);
    }
}

#[tokio::test]
async fn openid_discovery_serves_the_public_keys() {
    let mut api = TestApiServer::new().await;
    api.account("app").await;
    let token = api.token("app", json!({})).await;
    api.user = None;
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", bearer.as_str())];
    let configuration = api.send("GET", "/.well-known/openid-configuration", &headers, Vec::new()).await;
    assert_eq!(configuration.status, StatusCode::OK, "{}", configuration.text);
    assert_eq!(configuration.body["issuer"], control::auth::tokens::ISSUER);
    assert!(configuration.body["jwks_uri"].as_str().is_some_and(|uri| uri.ends_with("/openid/v1/jwks")));
    let keys = api.send("GET", "/openid/v1/jwks", &headers, Vec::new()).await;
    assert_eq!(keys.headers["content-type"], "application/jwk-set+json");
    assert_eq!(keys.body, json!({"keys": [{"kid": "k"}]}));
    assert_eq!(api.send("POST", "/openid/v1/jwks", &headers, Vec::new()).await.status, StatusCode::FORBIDDEN);
    assert_eq!(api.get("/openid/v1/jwks").await.status, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn anonymous_resource_requests_are_rejected_despite_rbac() {
    let mut api = TestApiServer::new().await;
    let binding = json!({
        "metadata": {"name": "all"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "system:unauthenticated"}],
    });
    let bound = api.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
    assert_eq!(bound.status, StatusCode::CREATED, "{}", bound.text);
    api.user = None;
    for (path, code) in [("/version", 200), ("/livez", 200), ("/api", 200), (PODS, 401)] {
        assert_eq!(api.get(path).await.status.as_u16(), code, "{path}");
    }
}

#[tokio::test]
async fn only_valid_bootstrap_tokens_authenticate() {
    const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
    let mut api = TestApiServer::new().await;
    api.post("/api/v1/namespaces", json!({"metadata": {"name": "kube-system"}})).await;
    let whole = json!({
        "token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
        "auth-extra-groups": "system:bootstrappers:workers", "expiration": "2026-01-01T00:00:01Z",
    });
    for (field, value, is_valid) in [
        ("description", "nothing else", true),
        ("token-secret", "0123456789abcdeg", false),
        ("token-id", "abcdeg", false),
        ("expiration", "2026-01-01T00:00:00Z", false),
        ("expiration", "some day", false),
        ("usage-bootstrap-authentication", "false", false),
        ("auth-extra-groups", "system:masters", false),
    ] {
        let mut data = whole.clone();
        data[field] = value.into();
        let name = "bootstrap-token-abcdef";
        let secret = json!({"metadata": {"name": name}, "type": "bootstrap.kubernetes.io/token", "stringData": data});
        assert_eq!(api.post(SECRETS, secret).await.status, StatusCode::CREATED);
        let admin = api.user.take();
        let user = api.user_for_token("abcdef.0123456789abcdef").await;
        assert_eq!(user.is_some(), is_valid, "{field} {value}");
        if let Some(user) = user {
            assert_eq!(user["username"], "system:bootstrap:abcdef");
            let groups = ["system:bootstrappers", "system:bootstrappers:workers", "system:authenticated"];
            assert_eq!(user["groups"], json!(groups));
        }
        api.user = admin;
        assert_eq!(api.delete(&format!("{SECRETS}/{name}"), json!(null)).await.status, StatusCode::OK);
    }
}
