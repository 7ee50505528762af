//! Tests of the HTTP API against an in-memory store: verbs, errors, lists, watches and content negotiation.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

mod admission;
mod admission_policies;
mod aggregation;
mod auth;
mod custom_kinds;
mod definitions;
mod deletion;
mod discovery;
mod encodings;
mod eviction;
mod gateway_definitions;
mod hostile;
mod large_requests;
mod protobuf;
mod quarantine;
mod recorded;
mod reserved_objects;
mod resource_metrics;
mod response_formats;
mod served_versions;
mod subresources;
mod unstored;
mod writes;

use std::sync::Arc;

use apiserver::{
    Config, HealthCheckResult, HealthChecker, PodLogOptions, PodLogStream, PodRef, PodStream, PodStreamRequest,
    StreamError, StreamOpener,
};
use axum::body::Body;
use bytes::Bytes;
use control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tower::ServiceExt;

struct FakeDependencies;

impl HealthChecker for FakeDependencies {
    fn liveness(&self) -> Vec<HealthCheckResult> {
        Vec::new()
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        vec![HealthCheckResult { name: "leader", failure: Some("none is known".into()) }]
    }
}

#[async_trait::async_trait]
impl StreamOpener for FakeDependencies {
    async fn logs(&self, _: &UserIdentity, pod: PodRef, options: PodLogOptions) -> Result<PodLogStream, StreamError> {
        let text = format!("{} {} {} {:?}", pod.name, pod.node, options.container, options.tail_lines);
        let lines = futures::stream::iter([Ok(Bytes::from(text))]);
        // A followed log stays open without further output.
        Ok(if options.follow { lines.chain(futures::stream::pending()).boxed() } else { lines.boxed() })
    }

    async fn open(&self, _: &UserIdentity, pod: PodRef, session: PodStreamRequest) -> Result<PodStream, StreamError> {
        subresources::streams::open(pod, session)
    }
}

/// An API server on an in-memory store with the namespace `default`, and the user that requests are sent as.
struct TestApiServer {
    router: axum::Router,
    replica: replica::Replica,
    shutdown: tokio_util::sync::CancellationToken,
    user: Option<UserIdentity>,
    /// The recorded audit log.
    audit_log: Arc<auth::audit::RecordingAuditBackend>,
}

struct TestApiResponse {
    status: StatusCode,
    headers: http::HeaderMap,
    body: Value,
    text: String,
}

impl TestApiServer {
    async fn new() -> Self {
        let api = Self::with_replica(replica::memory::start());
        let created = api.post("/api/v1/namespaces", json!({"metadata": {"name": "default"}})).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        api
    }

    fn with_replica(replica: replica::Replica) -> Self {
        Self::with_limits(replica, apiserver::ApiServerLimits::default())
    }

    fn with_limits(replica: replica::Replica, limits: apiserver::ApiServerLimits) -> Self {
        Self::with_usage_source(replica, limits, Arc::new(()))
    }

    fn with_usage_source(
        replica: replica::Replica,
        limits: apiserver::ApiServerLimits,
        usages: Arc<dyn apiserver::ResourceUsageSource>,
    ) -> Self {
        Self::with_services(replica, limits, usages, Arc::default(), Arc::default())
    }

    fn with_services(
        replica: replica::Replica,
        limits: apiserver::ApiServerLimits,
        usages: Arc<dyn apiserver::ResourceUsageSource>,
        services: Arc<control::Services>,
        settings: Arc<control::Settings>,
    ) -> Self {
        let shutdown = tokio_util::sync::CancellationToken::new();
        let lines = Arc::new(auth::audit::RecordingAuditBackend::default());
        let audit: Arc<dyn apiserver::AuditBackend> = lines.clone();
        let config = Config {
            replica: replica.clone(),
            settings: tokio::sync::watch::channel(settings).1,
            services,
            streams: Arc::new(FakeDependencies),
            usages,
            aggregation: Arc::new(aggregation::FakeAggregatedServer),
            tokens: Some(Arc::new(auth::tokens::FakeTokenSigner)),
            oidc: Some(Arc::new(auth::console::FakeOidcProvider)),
            cluster_api: Some(Arc::new(FakeDependencies)),
            audit: Arc::new(move || Some(audit.clone())),
            health: Arc::new(FakeDependencies),
            metrics: None,
            limits: Arc::new(move || limits),
            now: Arc::new(|| "2026-01-01T00:00:00Z".parse().expect("a time")),
            seed: 1,
            version: "0.1.0".into(),
            commit: String::new(),
            shutdown: shutdown.clone(),
        };
        let user = Some(UserIdentity::authenticated("admin", vec![MASTERS_GROUP.into()]));
        Self { router: apiserver::service(config), replica, shutdown, user, audit_log: lines }
    }

    async fn raw(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Vec<u8>) -> Response<Body> {
        let mut request = Request::builder().method(method).uri(path);
        for (key, value) in headers {
            request = request.header(*key, *value);
        }
        let mut request = request.body(Body::from(body)).expect("a request");
        if let Some(user) = &self.user {
            request.extensions_mut().insert(user.clone());
        }
        self.router.clone().oneshot(request).await.expect("infallible")
    }

    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Vec<u8>) -> TestApiResponse {
        let (parts, body) = self.raw(method, path, headers, body).await.into_parts();
        let bytes = body.collect().await.expect("a body").to_bytes();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let body = serde_json::from_slice(&bytes).unwrap_or_default();
        TestApiResponse { status: parts.status, headers: parts.headers, body, text }
    }

    async fn get(&self, path: &str) -> TestApiResponse {
        self.send("GET", path, &[], Vec::new()).await
    }

    async fn post(&self, path: &str, body: Value) -> TestApiResponse {
        self.send("POST", path, &[("content-type", "application/json")], body.to_string().into_bytes()).await
    }

    async fn put(&self, path: &str, body: Value) -> TestApiResponse {
        // A missing Content-Type means JSON.
        self.send("PUT", path, &[], body.to_string().into_bytes()).await
    }

    async fn patch(&self, path: &str, kind: &str, body: Value) -> TestApiResponse {
        let media = format!("application/{kind}");
        self.send("PATCH", path, &[("content-type", &media)], body.to_string().into_bytes()).await
    }

    async fn delete(&self, path: &str, body: Value) -> TestApiResponse {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        self.send("DELETE", path, &[], body).await
    }

    async fn config_map(&self, name: &str, data: Value) -> TestApiResponse {
        let labels = json!({"name": name});
        self.post(MAPS, json!({"metadata": {"name": name, "labels": labels}, "data": data})).await
    }

    async fn pod(&self, name: &str) -> TestApiResponse {
        self.post(PODS, json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}}))
            .await
    }
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn deployment(name: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "c", "image": "i:1"}]},
            },
        },
    })
}

#[tokio::test]
async fn errors_match_kubernetes() {
    let api = TestApiServer::new().await;
    api.config_map("a", json!({})).await;
    let elsewhere = json!({"metadata": {"name": "b", "namespace": "other"}});
    let strict = format!("{MAPS}?fieldValidation=Strict");
    let stale = json!({"metadata": {"name": "a", "resourceVersion": "1"}});
    let lease = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l";
    for (method, path, body, code, reason, message) in [
        ("GET", "/nowhere", json!(null), 404, "NotFound", "could not find the requested resource"),
        ("GET", "/api/v1/namespaces/default/nothings", json!(null), 404, "NotFound", "could not find"),
        ("GET", "/apis/apps/v2/deployments", json!(null), 404, "NotFound", "could not find"),
        ("GET", "/api/v1/namespaces/default/pods/x", json!(null), 404, "NotFound", "pods \"x\" not found"),
        ("GET", "/openapi/v1", json!(null), 404, "NotFound", "could not find"),
        ("PUT", MAPS, json!({}), 405, "MethodNotAllowed", "does not allow this method"),
        ("DELETE", "/api/v1/namespaces", json!(null), 405, "MethodNotAllowed", "does not allow this method"),
        ("POST", "/api/v1/configmaps", json!({}), 405, "MethodNotAllowed", "does not allow"),
        (
            "POST",
            "/api/v1/namespaces/gone/configmaps",
            json!({"metadata": {"name": "x"}}),
            404,
            "NotFound",
            "namespaces \"gone\" not found",
        ),
        ("POST", MAPS, json!({"metadata": {"name": "a"}}), 409, "AlreadyExists", "configmaps \"a\" already exists"),
        ("POST", MAPS, elsewhere, 400, "BadRequest", "does not match the namespace"),
        (
            "POST",
            MAPS,
            json!({"kind": "Pod", "metadata": {"name": "x"}}),
            400,
            "BadRequest",
            "does not match the expected kind",
        ),
        (
            "POST",
            MAPS,
            json!({"metadata": {"name": "x"}, "data": 5}),
            400,
            "BadRequest",
            "cannot be handled as a ConfigMap",
        ),
        ("POST", MAPS, json!({"metadata": {}}), 422, "Invalid", "name or generateName is required"),
        (
            "POST",
            &strict,
            json!({"metadata": {"name": "x"}, "date": {}}),
            400,
            "BadRequest",
            "strict decoding error: unknown field \"date\"",
        ),
        (
            "PUT",
            "/api/v1/namespaces/default/configmaps/a",
            stale,
            409,
            "Conflict",
            "the object has been modified; please apply your changes to the latest version and try again",
        ),
        (
            "PUT",
            "/api/v1/namespaces/default/configmaps/b",
            json!({"metadata": {"name": "b"}}),
            404,
            "NotFound",
            "configmaps \"b\" not found",
        ),
        ("PUT", lease, json!({"metadata": {"name": "l", "uid": "u"}}), 409, "Conflict", "Precondition failed"),
        (
            "DELETE",
            "/api/v1/namespaces/default/configmaps/a",
            json!({"preconditions": {"uid": "no"}}),
            409,
            "Conflict",
            "the UID in the precondition (no)",
        ),
        ("DELETE", "/api/v1/namespaces/default", json!(null), 403, "Forbidden", "may not be deleted"),
        (
            "GET",
            "/api/v1/pods?fieldSelector=spec.nothing=1",
            json!(null),
            400,
            "BadRequest",
            "field label not supported",
        ),
        ("GET", "/api/v1/pods?labelSelector=a%20b", json!(null), 400, "BadRequest", "unable to parse requirement"),
        (
            "GET",
            "/api/v1/pods?resourceVersion=999&resourceVersionMatch=Never",
            json!(null),
            422,
            "Invalid",
            "resourceVersionMatch",
        ),
        ("GET", "/api/v1/pods?watch=1&sendInitialEvents=true", json!(null), 422, "Invalid", "sendInitialEvents"),
        (
            "POST",
            "/api/v1/namespaces/default/configmaps?dryRun=Some",
            json!({"metadata": {"name": "x"}}),
            422,
            "Invalid",
            "dryRun",
        ),
    ] {
        let sent = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let response = api.send(method, path, &[], sent).await;
        let what = format!("{method} {path} {body}: {}", response.text);
        assert_eq!(response.status.as_u16(), code, "{what}");
        assert_eq!(response.body["kind"], "Status", "{what}");
        assert_eq!(response.body["reason"], reason, "{what}");
        assert_eq!(response.body["code"], code, "{what}");
        assert!(response.body["message"].as_str().is_some_and(|m| m.contains(message)), "{what}");
    }
    let large = vec![b' '; 3 * 1024 * 1024 + 1];
    assert_eq!(api.send("POST", MAPS, &[], large).await.status, StatusCode::PAYLOAD_TOO_LARGE);
    for (media, code) in [("application/cbor", 415), ("text/plain", 415)] {
        assert_eq!(api.send("POST", MAPS, &[("content-type", media)], b"{}".to_vec()).await.status.as_u16(), code);
    }
    let apply = api.patch(&format!("{MAPS}/a"), "apply-patch+cbor", json!({})).await;
    assert_eq!((apply.status.as_u16(), apply.body["reason"].as_str()), (415, Some("UnsupportedMediaType")));
    let picky = api.send("GET", MAPS, &[("accept", "text/html")], Vec::new()).await;
    assert_eq!(picky.status, StatusCode::NOT_ACCEPTABLE);
}

#[tokio::test]
async fn kinds_of_every_group_are_stored_and_have_openapi_schemas() {
    let api = TestApiServer::new().await;
    let template = json!({
        "metadata": {"labels": {"a": "b"}},
        "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]},
    });
    let job = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
    let created = api.post("/apis/batch/v1/namespaces/default/jobs", job).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    assert_eq!(created.body["spec"]["completions"], 1, "{}", created.text);
    let uid = &created.body["metadata"]["uid"];
    assert_eq!(&created.body["spec"]["selector"]["matchLabels"]["batch.kubernetes.io/controller-uid"], uid);
    let index = api.get("/openapi/v3").await;
    for prefix in ["api/v1", "apis/apps/v1", "apis/batch/v1", "apis/rbac.authorization.k8s.io/v1"] {
        let url = index.body["paths"][prefix]["serverRelativeURL"].as_str().unwrap_or_default().to_owned();
        let document = api.get(&url).await;
        assert_eq!(document.status, StatusCode::OK, "{prefix}");
        let schemas = document.body["components"]["schemas"].as_object().map_or(0, serde_json::Map::len);
        assert!(schemas > 5, "{prefix} has {schemas} schemas");
    }
}

#[tokio::test]
async fn authorization_follows_roles_and_bindings() {
    let mut api = TestApiServer::new().await;
    const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    let role = json!({
        "metadata": {"name": "maps"},
        "rules": [
            {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "list", "patch"]},
            {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]},
        ],
    });
    assert_eq!(api.post(ROLES, role).await.status, StatusCode::CREATED);
    let binding = json!({
        "metadata": {"name": "eve"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "maps"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "eve"}],
    });
    let bound = api.post(BINDINGS, binding).await;
    assert_eq!(bound.status, StatusCode::CREATED, "{}", bound.text);
    api.config_map("a", json!({})).await;
    api.user = Some(UserIdentity::authenticated("eve", vec![]));
    assert_eq!(api.get(&format!("{MAPS}/a")).await.status, StatusCode::OK);
    assert_eq!(api.get("/api/v1/namespaces/default/secrets").await.status, StatusCode::FORBIDDEN);
    // An apply that would create needs more than `patch`.
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "b"}});
    let created = api.patch(&format!("{MAPS}/b?fieldManager=m"), "apply-patch+yaml", map).await;
    assert_eq!(created.status, StatusCode::FORBIDDEN, "{}", created.text);
    let more = json!({
        "metadata": {"name": "more"},
        "rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}],
    });
    let rejected = api.post(ROLES, more).await;
    assert_eq!(rejected.status, StatusCode::FORBIDDEN, "{}", rejected.text);
    assert!(rejected.text.contains("is attempting to grant RBAC permissions not currently held"), "{}", rejected.text);
}

#[tokio::test]
async fn impersonation_uses_the_permissions_of_the_impersonated_user() {
    let mut api = TestApiServer::new().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let eve = [("impersonate-user", "eve"), ("impersonate-group", "dev")];
    let rejected = api.send("GET", secrets, &eve, Vec::new()).await;
    assert_eq!(rejected.status, StatusCode::FORBIDDEN, "{}", rejected.text);
    assert!(rejected.text.contains("User \\\"eve\\\" cannot list"), "{}", rejected.text);
    let masters = [("impersonate-user", "eve"), ("impersonate-group", MASTERS_GROUP)];
    assert_eq!(api.send("GET", secrets, &masters, Vec::new()).await.status, StatusCode::OK);
    let nobody = api.send("GET", secrets, &[("impersonate-group", "dev")], Vec::new()).await;
    assert_eq!(nobody.status, StatusCode::BAD_REQUEST, "{}", nobody.text);
    api.user = Some(UserIdentity::authenticated("eve", vec![]));
    let rejected = api.send("GET", "/apis", &[("impersonate-user", "admin")], Vec::new()).await;
    assert_eq!(rejected.status, StatusCode::FORBIDDEN, "{}", rejected.text);
    assert!(rejected.text.contains("cannot impersonate resource"), "{}", rejected.text);
}

#[tokio::test]
async fn unauthenticated_and_unauthorized_requests_are_rejected() {
    let mut api = TestApiServer::new().await;
    api.user = None;
    for (path, code) in [("/api/v1/pods", 401), ("/apis", 401), ("/metrics", 401), ("/version", 200), ("/livez", 200)] {
        assert_eq!(api.get(path).await.status.as_u16(), code, "{path}");
    }
    api.user = Some(UserIdentity::authenticated("eve", vec![]));
    let rejected = api.get("/api/v1/namespaces/default/secrets/s").await;
    assert_eq!(rejected.status, StatusCode::FORBIDDEN);
    assert_eq!(
        rejected.body["message"],
        "secrets \"s\" is forbidden: User \"eve\" cannot get resource \"secrets\" in API group \"\" in the namespace \"default\""
    );
    assert_eq!(api.get("/apis").await.status, StatusCode::OK);
}

#[tokio::test]
async fn an_object_can_be_created_updated_and_deleted() {
    let api = TestApiServer::new().await;
    let created = api.post(DEPLOYMENTS, deployment("web")).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    assert_eq!(created.body["metadata"]["generation"], 1);
    assert_eq!(created.body["metadata"]["creationTimestamp"], "2026-01-01T00:00:00Z");
    assert_eq!(created.body["spec"]["strategy"]["type"], "RollingUpdate");
    let one = format!("{DEPLOYMENTS}/web");
    assert_eq!(api.get(&one).await.body, created.body);

    // A no-op write keeps the resourceVersion, and a write to the main resource cannot change the status.
    let same = api.patch(&one, "merge-patch+json", json!({"status": {"replicas": 7}})).await;
    assert_eq!(same.body["metadata"]["resourceVersion"], created.body["metadata"]["resourceVersion"]);
    let status = api
        .patch(
            &format!("{one}/status"),
            "merge-patch+json",
            json!({"status": {"replicas": 7}, "spec": {"replicas": 9}}),
        )
        .await;
    assert_eq!((&status.body["status"]["replicas"], &status.body["spec"]["replicas"]), (&json!(7), &json!(2)));
    assert_eq!(status.body["metadata"]["generation"], 1);

    let strategic = json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "i:2"}]}}}});
    let patched = api.patch(&one, "strategic-merge-patch+json", strategic).await;
    assert_eq!(patched.body["spec"]["template"]["spec"]["containers"][0]["image"], "i:2");
    assert_eq!(patched.body["metadata"]["generation"], 2);
    let ops = json!([{"op": "test", "path": "/spec/replicas", "value": 2}, {"op": "replace", "path": "/spec/replicas", "value": 4}]);
    assert_eq!(api.patch(&one, "json-patch+json", ops.clone()).await.body["spec"]["replicas"], 4);
    assert_eq!(api.patch(&one, "json-patch+json", ops).await.status, StatusCode::UNPROCESSABLE_ENTITY);

    let scale = api.get(&format!("{one}/scale")).await;
    assert_eq!((&scale.body["kind"], &scale.body["spec"]["replicas"]), (&json!("Scale"), &json!(4)));
    assert_eq!(scale.body["status"], json!({"replicas": 7, "selector": "app=web"}));
    let scaled = api.patch(&format!("{one}/scale"), "merge-patch+json", json!({"spec": {"replicas": 5}})).await;
    assert_eq!((&scaled.body["kind"], &scaled.body["spec"]["replicas"]), (&json!("Scale"), &json!(5)));
    let mut stale = scale.body.clone();
    stale["spec"]["replicas"] = 6.into();
    assert_eq!(api.put(&format!("{one}/scale"), stale).await.status, StatusCode::CONFLICT);

    // An invalid object gets one cause per validation error.
    let invalid = api.patch(&one, "merge-patch+json", json!({"spec": {"replicas": -1}})).await;
    assert_eq!(invalid.status, StatusCode::UNPROCESSABLE_ENTITY, "{}", invalid.text);
    assert_eq!(invalid.body["details"]["causes"][0]["field"], "spec.replicas");
    assert_eq!(invalid.body["details"]["kind"], "Deployment");

    let dry = api.delete(&format!("{one}?dryRun=All"), json!(null)).await;
    assert_eq!(dry.status, StatusCode::OK);
    let gone = api.delete(&one, json!({"propagationPolicy": "Background"})).await;
    assert_eq!(
        (&gone.body["status"], &gone.body["details"]["uid"]),
        (&json!("Success"), &created.body["metadata"]["uid"])
    );
    assert_eq!(api.get(&one).await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn warnings_names_and_dry_runs() {
    let api = TestApiServer::new().await;
    let warned = api.post(MAPS, json!({"metadata": {"generateName": "x-"}, "date": {}})).await;
    assert_eq!(warned.status, StatusCode::CREATED, "{}", warned.text);
    assert_eq!(warned.headers["warning"], "299 - \"unknown field \\\"date\\\"\"");
    let name = warned.body["metadata"]["name"].as_str().unwrap_or("").to_owned();
    assert!(name.starts_with("x-") && name.len() == 7, "{name}");
    let twice = br#"{"metadata": {"name": "d"}, "data": {"k": "1", "k": "2"}}"#.to_vec();
    let strict = api.send("POST", &format!("{MAPS}?fieldValidation=Strict"), &[], twice).await;
    let expected = "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: duplicate field \"data.k\"";
    assert_eq!(strict.body["message"], expected);
    let dry = api.post(&format!("{MAPS}?dryRun=All"), json!({"metadata": {"name": "dry"}})).await;
    assert_eq!(dry.status, StatusCode::CREATED);
    assert_eq!(api.get(&format!("{MAPS}/dry")).await.status, StatusCode::NOT_FOUND);
    let yaml = b"metadata:\n  name: yaml\ndata: {k: v}\n".to_vec();
    let created =
        api.send("POST", MAPS, &[("content-type", "application/yaml"), ("accept", "application/yaml")], yaml).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    assert!(created.text.contains("k: v"), "{}", created.text);
    let lease = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l";
    let created = api.put(lease, json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "me"}})).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let blind = api.put(lease, json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "you"}})).await;
    assert_eq!(blind.status, StatusCode::UNPROCESSABLE_ENTITY, "{}", blind.text);
}

#[tokio::test]
async fn recorded_protobuf_creates_objects() {
    let api = TestApiServer::new().await;
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/requests");
    for (file, path) in [
        ("create-namespace", "/api/v1/namespaces"),
        ("create-deployment", "/apis/apps/v1/namespaces/t133/deployments"),
        ("create-configmap", "/api/v1/namespaces/t133/configmaps"),
        ("create-secret", "/api/v1/namespaces/t133/secrets"),
    ] {
        let body = std::fs::read(directory.join(format!("kubectl-1.33-{file}.pb"))).expect("recorded");
        let headers = [
            ("content-type", "application/vnd.kubernetes.protobuf"),
            ("accept", "application/vnd.kubernetes.protobuf,application/json"),
        ];
        let created = api.send("POST", &format!("{path}?fieldValidation=Strict"), &headers, body).await;
        assert_eq!(created.status, StatusCode::CREATED, "{file}: {}", created.text);
    }
}

#[tokio::test]
async fn deletion_respects_grace_periods_and_finalizers() {
    let api = TestApiServer::new().await;
    let node = api.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    assert_eq!(node.status, StatusCode::CREATED, "{}", node.text);
    for name in ["a", "b", "c"] {
        let created = api.pod(name).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    }
    // An unscheduled pod is deleted at once.
    assert_eq!(api.delete(&format!("{PODS}/a"), json!(null)).await.body["kind"], "Pod");
    assert_eq!(api.get(&format!("{PODS}/a")).await.status, StatusCode::NOT_FOUND);
    for name in ["b", "c"] {
        let binding = json!({"metadata": {"name": name}, "target": {"kind": "Node", "name": "n"}});
        let bound = api.post(&format!("{PODS}/{name}/binding"), binding).await;
        assert_eq!(bound.status, StatusCode::CREATED, "{}", bound.text);
    }
    let again =
        api.post(&format!("{PODS}/b/binding"), json!({"metadata": {"name": "b"}, "target": {"name": "m"}})).await;
    assert_eq!(again.status, StatusCode::CONFLICT, "{}", again.text);
    let marked = api.delete(&format!("{PODS}/b"), json!(null)).await;
    assert_eq!(marked.body["metadata"]["deletionGracePeriodSeconds"], 30);
    assert_eq!(marked.body["metadata"]["deletionTimestamp"], "2026-01-01T00:00:30Z");
    let longer = api.delete(&format!("{PODS}/b"), json!({"gracePeriodSeconds": 60})).await;
    assert_eq!(longer.body["metadata"]["deletionGracePeriodSeconds"], 30);
    let shorter = api.delete(&format!("{PODS}/b?gracePeriodSeconds=5"), json!(null)).await;
    assert_eq!(shorter.body["metadata"]["deletionGracePeriodSeconds"], 5);
    api.delete(&format!("{PODS}/b"), json!({"gracePeriodSeconds": 0})).await;
    assert_eq!(api.get(&format!("{PODS}/b")).await.status, StatusCode::NOT_FOUND);
    let evicted = api.post(&format!("{PODS}/c/eviction"), json!({"metadata": {"name": "c"}})).await;
    assert_eq!(evicted.status, StatusCode::CREATED, "{}", evicted.text);
    assert!(api.get(&format!("{PODS}/c")).await.body["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(api.get(&format!("{PODS}/c/log?tailLines=3")).await.text, "c n c Some(3)");
    assert_eq!(api.get(&format!("{PODS}/c/log?container=x")).await.status, StatusCode::BAD_REQUEST);

    // Finalizers keep an object until they are gone.
    let held = json!({"metadata": {"name": "held", "finalizers": ["example.com/x"]}});
    api.post(MAPS, held).await;
    let one = format!("{MAPS}/held");
    assert!(api.delete(&one, json!(null)).await.body["metadata"]["deletionTimestamp"].is_string());
    let released = api.patch(&one, "merge-patch+json", json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(released.status, StatusCode::OK, "{}", released.text);
    assert_eq!(api.get(&one).await.status, StatusCode::NOT_FOUND);
    api.post(DEPLOYMENTS, deployment("owner")).await;
    let foreground = api.delete(&format!("{DEPLOYMENTS}/owner"), json!({"propagationPolicy": "Foreground"})).await;
    assert_eq!(foreground.body["metadata"]["finalizers"], json!(["foregroundDeletion"]));

    // A terminating namespace rejects new objects while its controller empties it.
    api.post("/api/v1/namespaces", json!({"metadata": {"name": "old"}})).await;
    let leaving = api.delete("/api/v1/namespaces/old", json!(null)).await;
    assert_eq!(leaving.body["status"]["phase"], "Terminating");
    let late = api.post("/api/v1/namespaces/old/configmaps", json!({"metadata": {"name": "x"}})).await;
    assert_eq!(late.status, StatusCode::FORBIDDEN, "{}", late.text);
    assert_eq!(late.body["details"]["causes"][0]["reason"], "NamespaceTerminating");
    let finalized = api.put("/api/v1/namespaces/old/finalize", json!({"metadata": {"name": "old"}, "spec": {}})).await;
    assert_eq!(finalized.status, StatusCode::OK, "{}", finalized.text);
    assert_eq!(api.get("/api/v1/namespaces/old").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn oversized_requests_and_objects_are_rejected_as_in_kubernetes() {
    let replica = TestApiServer::new().await.replica;
    let api = TestApiServer::with_limits(
        replica,
        apiserver::ApiServerLimits { body_bytes: 2 << 20, ..apiserver::ApiServerLimits::default() },
    );
    let large = |bytes: usize| json!({"text": "x".repeat(bytes)});
    let rejected = |response: &TestApiResponse, limit: &str| {
        let body = &response.body;
        assert_eq!(response.status, StatusCode::PAYLOAD_TOO_LARGE, "{}", response.text);
        assert_eq!((&body["reason"], &body["code"]), (&json!("RequestEntityTooLarge"), &json!(413)), "{body}");
        let message = body["message"].as_str().unwrap_or_default();
        assert!(message.starts_with(&format!("Request entity too large: limit is {limit}")), "{message}");
    };
    // The body limit applies to every kind of request.
    rejected(&api.config_map("body", large(2 << 20)).await, "2097152");
    rejected(&api.patch(&format!("{MAPS}/body"), "merge-patch+json", large(2 << 20)).await, "2097152");
    // The object limit applies however the object grew.
    let with = |name: &str, bytes: usize| {
        let mut object = deployment(name);
        object["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(bytes)]);
        object
    };
    rejected(&api.post(DEPLOYMENTS, with("object", 1_600_000)).await, "1572864");
    let created = api.post(DEPLOYMENTS, with("grows", 1_000_000)).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let more = json!({"metadata": {"annotations": {"more": "x".repeat(200_000)}},
        "spec": {"template": {"metadata": {"annotations": {"more": "x".repeat(200_000)}}}}});
    let one = format!("{DEPLOYMENTS}/grows");
    assert_eq!(api.patch(&one, "merge-patch+json", more.clone()).await.status, StatusCode::OK, "there is room yet");
    let args =
        json!([{"op": "add", "path": "/spec/template/spec/containers/0/command", "value": ["x".repeat(300_000)]}]);
    rejected(&api.patch(&one, "json-patch+json", args).await, "1572864");
    assert_eq!(api.get(&one).await.body["spec"]["template"]["spec"]["containers"][0]["command"], Value::Null);
    assert_eq!(api.get(&format!("{DEPLOYMENTS}/object")).await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn followed_logs_are_limited_per_user_and_in_total() {
    let all = TestApiServer::new().await;
    all.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    let created = all
        .post(
            PODS,
            json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}}),
        )
        .await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let limits = apiserver::ApiServerLimits {
        logs: 3,
        logs_per_user: 2,
        requests: 1,
        administrators: 0,
        ..apiserver::ApiServerLimits::default()
    };
    let mut api = TestApiServer::with_limits(all.replica, limits);
    let one = format!("{PODS}/p/log");
    let follow = format!("{one}?follow=true");
    let user = |name: &str| Some(UserIdentity::authenticated(name, vec![MASTERS_GROUP.into()]));
    let rejected = |response: &TestApiResponse, limit: &str| {
        let body = &response.body;
        assert_eq!(response.status, StatusCode::TOO_MANY_REQUESTS, "{}", response.text);
        assert_eq!(
            (&body["reason"], &response.headers["retry-after"]),
            (&json!("TooManyRequests"), &"1".parse().expect("a header"))
        );
        assert!(body["message"].as_str().unwrap_or_default().contains(limit), "{body}");
    };
    let mut open = Vec::new();
    for _ in 0..2 {
        let response = api.raw("GET", &follow, &[], Vec::new()).await;
        assert_eq!(response.status(), StatusCode::OK);
        let mut body = response.into_body().into_data_stream();
        assert!(body.next().await.is_some_and(|frame| frame.is_ok()), "the log has output");
        open.push(body);
    }
    rejected(&api.get(&follow).await, "this user's limit on streaming sessions");
    let plain = api.get(&one).await;
    assert_eq!(
        (plain.status, plain.text.as_str()),
        (StatusCode::OK, "p n c None"),
        "a log without follow counts as an ordinary request"
    );
    api.user = user("other");
    let last = api.raw("GET", &follow, &[], Vec::new()).await;
    assert_eq!(last.status(), StatusCode::OK, "another user has room");
    api.user = user("third");
    rejected(&api.get(&follow).await, "this master's limit on streaming sessions");
    // Closing a stream releases its permit.
    drop(open);
    assert_eq!(api.raw("GET", &follow, &[], Vec::new()).await.status(), StatusCode::OK);
    drop(last);
}

#[tokio::test]
async fn lists_select_and_page() {
    let api = TestApiServer::new().await;
    for name in ["a", "b", "c", "d", "e"] {
        api.config_map(name, json!({})).await;
    }
    let names = |response: &TestApiResponse| -> Vec<String> {
        response.body["items"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|item| item["metadata"]["name"].as_str().unwrap_or("").to_owned())
            .collect()
    };
    let all = api.get(MAPS).await;
    assert_eq!((&all.body["kind"], names(&all).len()), (&json!("ConfigMapList"), 5));
    for (query, want) in [
        ("labelSelector=name%20in%20(a,c)", vec!["a", "c"]),
        ("labelSelector=name%3Db", vec!["b"]),
        ("labelSelector=name%3Db&limit=500", vec!["b"]),
        ("labelSelector=name%3Db,name%3Dc", vec![]),
        ("labelSelector=name%3Db&fieldSelector=metadata.name!=b", vec![]),
        ("fieldSelector=metadata.name!=a", vec!["b", "c", "d", "e"]),
        ("fieldSelector=metadata.name=b&resourceVersion=0", vec!["b"]),
    ] {
        assert_eq!(names(&api.get(&format!("{MAPS}?{query}")).await), want, "{query}");
    }
    let first = api.get(&format!("{MAPS}?limit=2")).await;
    assert_eq!(
        (names(&first), &first.body["metadata"]["remainingItemCount"]),
        (vec!["a".into(), "b".into()], &json!(3))
    );
    // Later pages are served at the revision of the first page.
    api.delete(&format!("{MAPS}/c"), json!(null)).await;
    api.config_map("f", json!({})).await;
    let token = first.body["metadata"]["continue"].as_str().unwrap_or("").to_owned();
    let rest = api.get(&format!("{MAPS}?limit=9&continue={token}")).await;
    assert_eq!(names(&rest), ["c", "d", "e"], "{}", rest.text);
    assert_eq!(rest.body["metadata"]["resourceVersion"], first.body["metadata"]["resourceVersion"]);
    let version = first.body["metadata"]["resourceVersion"].as_str().unwrap_or("").to_owned();
    let exact = api.get(&format!("{MAPS}?resourceVersion={version}&resourceVersionMatch=Exact")).await;
    assert_eq!(names(&exact), ["a", "b", "c", "d", "e"]);

    // Another master under another leader serves the same page, because the token is self-contained and the history is
    // the same.
    let (replica, controls) = replica::memory::start_controlled(state::State::clone(&api.replica.local_state()));
    controls.lead(7);
    let other = TestApiServer::with_replica(replica);
    let rest = other.get(&format!("{MAPS}?limit=9&continue={token}")).await;
    assert_eq!(names(&rest), ["c", "d", "e"], "{}", rest.text);

    // After compaction, the list can continue only inconsistently.
    let compact = state::Command {
        ops: vec![state::StoreTransactionOp {
            kind: Some(state::op::OpKind::Compact(state::CompactHistoryOp {
                revision: api.replica.local_state().revision(),
            })),
        }],
        ..state::Command::default()
    };
    assert!(api.replica.propose(compact).await.is_ok_and(|outcome| outcome.rejection.is_none()));
    let expired = api.get(&format!("{MAPS}?limit=2&continue={token}")).await;
    assert_eq!((expired.status, &expired.body["reason"]), (StatusCode::GONE, &json!("Expired")));
    let fresh = expired.body["metadata"]["continue"].as_str().unwrap_or("").to_owned();
    assert_eq!(names(&api.get(&format!("{MAPS}?continue={fresh}")).await), ["d", "e", "f"]);
    let watch = api.get(&format!("{MAPS}?watch=true&resourceVersion={version}")).await;
    assert_eq!((watch.status, &watch.body["type"]), (StatusCode::OK, &json!("ERROR")), "{}", watch.text);
    assert_eq!((&watch.body["object"]["code"], &watch.body["object"]["reason"]), (&json!(410), &json!("Expired")));
}

#[tokio::test]
async fn tables_and_metadata() {
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
    const PARTIAL: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let api = TestApiServer::new().await;
    api.config_map("a", json!({"k": "v"})).await;
    let table = api.send("GET", MAPS, &[("accept", TABLE)], Vec::new()).await.body;
    assert_eq!((&table["kind"], &table["apiVersion"]), (&json!("Table"), &json!("meta.k8s.io/v1")));
    assert_eq!(table["columnDefinitions"][0]["name"], "Name");
    assert_eq!(table["rows"][0]["cells"], json!(["a", 1, "0s"]));
    assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
    let whole = api.send("GET", &format!("{MAPS}?includeObject=Object"), &[("accept", TABLE)], Vec::new()).await.body;
    assert_eq!(whole["rows"][0]["object"]["data"], json!({"k": "v"}));
    let one = api.send("GET", &format!("{MAPS}/a"), &[("accept", TABLE)], Vec::new()).await.body;
    assert_eq!(one["rows"].as_array().map(Vec::len), Some(1));
    let partial = api.send("GET", MAPS, &[("accept", PARTIAL)], Vec::new()).await.body;
    assert_eq!(partial["kind"], "PartialObjectMetadataList");
    assert_eq!((&partial["items"][0]["metadata"]["name"], &partial["items"][0]["data"]), (&json!("a"), &json!(null)));
    let pods = api.send("GET", PODS, &[("accept", TABLE)], Vec::new()).await.body;
    let wide = pods["columnDefinitions"].as_array().into_iter().flatten().filter(|c| c["priority"] == 1).count();
    assert!(wide >= 4, "{pods}");
}

#[tokio::test]
async fn large_lists_are_streamed_and_compressed() {
    let api = TestApiServer::new().await;
    let text = "x".repeat(20_000);
    for i in 0..20 {
        api.config_map(&format!("m{i:02}"), json!({"k": text})).await;
    }
    let plain = api.get(MAPS).await;
    assert_eq!(plain.body["items"].as_array().map(Vec::len), Some(20));
    let packed = api.raw("GET", MAPS, &[("accept-encoding", "gzip")], Vec::new()).await;
    assert_eq!(packed.headers()["content-encoding"], "gzip");
    let bytes = packed.into_body().collect().await.expect("a body").to_bytes();
    let mut text = String::new();
    let mut decoder = flate2::read::GzDecoder::new(bytes.as_ref());
    std::io::Read::read_to_string(&mut decoder, &mut text).expect("gzip");
    assert_eq!(text, plain.text);
}

/// Reads at least `count` events from a watch.
async fn read_events(body: &mut axum::body::BodyDataStream, count: usize) -> Vec<Value> {
    let mut out = Vec::new();
    while out.len() < count {
        let chunk = body.next().await.expect("a frame").expect("no error");
        for line in chunk.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            out.push(serde_json::from_slice(line).expect("JSON"));
        }
    }
    out
}

fn summarize(frames: &[Value]) -> Vec<String> {
    frames
        .iter()
        .map(|frame| {
            format!(
                "{} {}",
                frame["type"].as_str().unwrap_or(""),
                frame["object"]["metadata"]["name"].as_str().unwrap_or("-")
            )
        })
        .collect()
}

#[tokio::test]
async fn watches_show_every_change_once() {
    let api = TestApiServer::new().await;
    api.config_map("a", json!({})).await;
    let version = api.get(MAPS).await.body["metadata"]["resourceVersion"].as_str().unwrap_or("").to_owned();
    let watch = |query: String| {
        let api = &api;
        async move {
            let response = api.raw("GET", &format!("{MAPS}?watch=true&{query}"), &[], Vec::new()).await;
            assert_eq!(response.status(), StatusCode::OK, "{query}");
            response.into_body().into_data_stream()
        }
    };
    let mut after = watch(format!("resourceVersion={version}")).await;
    let mut fresh = watch(String::new()).await;
    let mut labelled = watch(format!("resourceVersion={version}&labelSelector=on")).await;
    let list = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut listed = watch(list.into()).await;

    let one = format!("{MAPS}/a");
    let on = api.patch(&one, "merge-patch+json", json!({"metadata": {"labels": {"on": "1"}}})).await;
    assert_eq!(on.status, StatusCode::OK, "{}", on.text);
    api.patch(&one, "merge-patch+json", json!({"metadata": {"labels": {"on": null}}})).await;
    api.config_map("b", json!({})).await;
    api.delete(&one, json!(null)).await;

    let got = read_events(&mut after, 4).await;
    assert_eq!(summarize(&got), ["MODIFIED a", "MODIFIED a", "ADDED b", "DELETED a"]);
    let revisions: Vec<u64> =
        got.iter().filter_map(|frame| frame["object"]["metadata"]["resourceVersion"].as_str()?.parse().ok()).collect();
    assert!(revisions.is_sorted_by(|a, b| a < b), "{revisions:?}");
    assert_eq!(revisions.last().copied(), Some(api.replica.local_state().revision()));
    assert_eq!(summarize(&read_events(&mut fresh, 5).await)[..2], ["ADDED a", "MODIFIED a"]);
    assert_eq!(summarize(&read_events(&mut labelled, 2).await), ["ADDED a", "DELETED a"]);
    let got = read_events(&mut listed, 6).await;
    assert_eq!(summarize(&got)[..3], ["ADDED a", "BOOKMARK -", "MODIFIED a"]);
    assert_eq!(got[1]["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");

    // A watch can resume at any retained revision, and ends cleanly when the server shuts down.
    let mut resumed = watch(format!("resourceVersion={}", revisions[1])).await;
    assert_eq!(summarize(&read_events(&mut resumed, 2).await), ["ADDED b", "DELETED a"]);
    api.shutdown.cancel();
    for stream in [after, fresh, labelled, listed, resumed] {
        assert_eq!(stream.count().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_send_a_bookmark_before_their_timeout() {
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let api = TestApiServer::new().await;
    let path = format!("{MAPS}?watch=true&resourceVersion=1&allowWatchBookmarks=true&timeoutSeconds=90");
    let response = api.raw("GET", &path, &[], Vec::new()).await;
    let text = response.into_body().collect().await.expect("a clean end").to_bytes();
    let lines: Vec<Value> = text
        .split(|b| *b == b'\n')
        .filter(|l| !l.is_empty())
        .map(|l| serde_json::from_slice(l).expect("JSON"))
        .collect();
    assert_eq!(summarize(&lines), ["BOOKMARK -", "BOOKMARK -"]);
    let future = api.get("/api/v1/pods?resourceVersion=999").await;
    assert_eq!(future.status, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(future.body["details"]["causes"][0]["reason"], "ResourceVersionTooLarge");
    api.config_map("a", json!({})).await;
    let path = format!("{MAPS}?watch=true&timeoutSeconds=1");
    let response = api.send("GET", &path, &[("accept", TABLE)], Vec::new()).await;
    assert_eq!(response.body["object"]["kind"], "Table", "{}", response.text);
    assert_eq!(response.body["object"]["rows"][0]["cells"][0], "a");
}
