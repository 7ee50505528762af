//! Aggregated API servers: the proxy, and their part in discovery and OpenAPI.

use std::io::Read;

use axum::body::Body;
use control::aggregation::RemoteApiService;
use control::backend::BackendError;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::TestApiServer;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AGGREGATED: (&str, &str) = ("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");

/// A server of the kind Flunder. For any path other than its documents, it responds with the request that it got.
pub(super) struct FakeAggregatedServer;

#[async_trait::async_trait]
impl apiserver::AggregatedApiTransport for FakeAggregatedServer {
    async fn send(&self, api: &RemoteApiService, request: Request<Body>) -> Result<Response<Body>, BackendError> {
        if request.headers().contains_key("upgrade") {
            return Ok(upgrade_and_echo(request).await);
        }
        let body = match request.uri().path() {
            path if path == api.path() => json!({"resources": [
                {"name": "flunders", "kind": "Flunder", "namespaced": true, "verbs": ["get", 7]},
                {"name": "flunders/status", "kind": "Flunder", "verbs": ["get"]},
            ]}),
            "/openapi/v2" => json!({
                "paths": {(format!("{}/flunders", api.path())): {"get": {"x": {"$ref": "#/definitions/Flunder"}}}},
                "definitions": {"Flunder": {"type": "object"}, "Unused": {}},
            }),
            path if path.ends_with("/silent") => std::future::pending().await,
            path if path.ends_with("/endless") => {
                return Ok(Response::new(Body::from_stream(futures::stream::pending::<std::io::Result<String>>())));
            }
            path if path.ends_with("/moved") => {
                let redirect = Response::builder().status(302).header("location", "https://elsewhere/");
                return Ok(redirect.body(Body::empty()).expect("a response"));
            }
            _ => {
                let headers = request.headers().iter();
                let mut headers = Vec::from_iter(headers.map(|(name, value)| format!("{name}: {value:?}")));
                headers.sort();
                json!({"uri": request.uri().to_string(), "headers": headers})
            }
        };
        Ok(Response::new(Body::from(body.to_string())))
    }
}

/// Sends a request to a peer that accepts any upgrade and then repeats what it gets.
async fn upgrade_and_echo(request: Request<Body>) -> Response<Body> {
    let (near, mut far) = tokio::io::duplex(4096);
    tokio::spawn(async move {
        read_head(&mut far).await;
        far.write_all(b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n").await.expect("sent");
        let (mut read, mut write) = tokio::io::split(far);
        tokio::io::copy(&mut read, &mut write).await
    });
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.expect("connected");
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.expect("a response").map(Body::new)
}

async fn read_head(stream: &mut DuplexStream) -> Vec<u8> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.expect("a byte"));
    }
    head
}

pub(super) async fn register(api: &TestApiServer, group: &str, version: &str, available: &str) {
    let name = format!("{version}.{group}");
    let spec = json!({
        "group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 100,
        "service": {"namespace": "default", "name": "server"},
    });
    let mut created = api.post(API_SERVICES, json!({"metadata": {"name": name}, "spec": spec})).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    created.body["status"] = json!({"conditions": [{"type": "Available", "status": available}]});
    let updated = api.put(&format!("{API_SERVICES}/{name}/status"), created.body).await;
    assert_eq!(updated.status, StatusCode::OK, "{}", updated.text);
}

#[tokio::test]
async fn the_proxy_names_the_user_and_forwards_no_identity_of_the_client() {
    let api = TestApiServer::new().await;
    register(&api, "example.com", "v1", "True").await;
    let path = "/apis/example.com/v1/namespaces/default/flunders/a/forward/22/tcp?x=1";
    let forged = [("x-remote-user", "root"), ("x-remote-extra-a", "b"), ("authorization", "Bearer a"), ("x-own", "1")];
    let headers = [
        r#"x-own: "1""#,
        r#"x-remote-group: "system:authenticated""#,
        r#"x-remote-group: "system:masters""#,
        r#"x-remote-user: "admin""#,
    ];
    assert_eq!(api.send("GET", path, &forged, Vec::new()).await.body, json!({"uri": path, "headers": headers}));
    let impersonated = api.send("GET", path, &[("impersonate-user", "eve")], Vec::new()).await;
    assert_eq!(impersonated.status, StatusCode::FORBIDDEN, "{}", impersonated.text);
    for (path, status) in [
        ("/apis/example.com/v1/flunders/moved", StatusCode::BAD_GATEWAY),
        ("/apis/example.com/v1/flunders/%2E%2E/secrets", StatusCode::NOT_FOUND),
        ("/apis/example.com/v1/flunders/a%2Fsecret", StatusCode::NOT_FOUND),
        ("/apis/example.com/v2/flunders", StatusCode::NOT_FOUND),
        ("/apis/com/v1.example/flunders", StatusCode::NOT_FOUND),
    ] {
        assert_eq!(api.get(path).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn the_proxy_relays_an_upgraded_connection() {
    let api = TestApiServer::new().await;
    register(&api, "example.com", "v1", "True").await;
    let mut stream = api.connection();
    let head = "GET /apis/example.com/v1/flunders/a/console HTTP/1.1\r\nconnection: Upgrade\r\nupgrade: echo\r\n\r\n";
    stream.write_all(head.as_bytes()).await.expect("sent");
    assert!(read_head(&mut stream).await.starts_with(b"HTTP/1.1 101"));
    stream.write_u32(7).await.expect("sent");
    assert_eq!(stream.read_u32().await.expect("repeated"), 7);
}

#[tokio::test]
async fn one_user_cannot_take_all_connections_to_a_server() {
    let api = TestApiServer::new().await;
    register(&api, "example.com", "v1", "True").await;
    let path = "/apis/example.com/v1/flunders?watch=1";
    let mut unread = Vec::new();
    for _ in 0..40 {
        unread.push(api.raw("GET", path, &[], Vec::new()).await);
    }
    assert_eq!(api.get(path).await.status, StatusCode::TOO_MANY_REQUESTS);
    unread.pop();
    assert_eq!(api.get(path).await.status, StatusCode::OK);
}

#[tokio::test]
async fn an_unavailable_server_affects_only_its_own_api() {
    let api = TestApiServer::new().await;
    register(&api, "example.com", "v1", "True").await;
    register(&api, "example.org", "v1", "False").await;
    let groups = api.send("GET", "/apis", &[AGGREGATED], Vec::new()).await.body;
    let version = |name: &str| {
        let group = groups["items"].as_array().into_iter().flatten().find(|group| group["metadata"]["name"] == name);
        group.expect("listed")["versions"][0].clone()
    };
    assert_eq!(version("example.org"), json!({"version": "v1", "freshness": "Stale"}));
    assert_eq!(version("apps")["freshness"], "Current");
    let flunders = &version("example.com")["resources"][0];
    assert_eq!((&flunders["verbs"], &flunders["subresources"][0]["subresource"]), (&json!(["get"]), &json!("status")));
    for (path, status) in [
        ("/apis/example.com/v1", StatusCode::OK),
        ("/apis/example.org", StatusCode::OK),
        ("/apis/example.org/v1", StatusCode::SERVICE_UNAVAILABLE),
        ("/apis/example.org/v1/flunders", StatusCode::SERVICE_UNAVAILABLE),
    ] {
        assert_eq!(api.get(path).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn an_installed_server_takes_over_a_metrics_group() {
    let api = TestApiServer::new().await;
    register(&api, "metrics.k8s.io", "v1beta1", "True").await;
    register(&api, "custom.metrics.k8s.io", "v1beta1", "True").await;
    assert_eq!(api.get("/apis/metrics.k8s.io/v1beta1/nodes").await.body["uri"], "/apis/metrics.k8s.io/v1beta1/nodes");
    let versions = api.get("/apis/custom.metrics.k8s.io").await.body["versions"].clone();
    assert_eq!(versions, json!([{"groupVersion": "custom.metrics.k8s.io/v1beta1", "version": "v1beta1"}]));
    let builtin = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/default/pods/*/requests_per_second";
    assert_eq!(api.get(builtin).await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn a_builtin_metrics_api_serves_while_the_installed_server_is_unavailable() {
    let api = TestApiServer::new().await;
    for (group, builtin_version) in
        [("metrics.k8s.io", "v1beta1"), ("custom.metrics.k8s.io", "v1beta2"), ("external.metrics.k8s.io", "v1beta1")]
    {
        register(&api, group, "v1beta1", "False").await;
        let versions = api.get(&format!("/apis/{group}")).await.body["versions"].clone();
        let group_version = format!("{group}/{builtin_version}");
        assert_eq!(versions, json!([{"groupVersion": group_version, "version": builtin_version}]));
        assert_eq!(api.get(&format!("/apis/{group_version}")).await.status, StatusCode::OK, "{group}");
    }

    assert_eq!(api.get("/apis/metrics.k8s.io/v1beta1/nodes").await.body["kind"], "NodeMetricsList");
    let discovery = api.send("GET", "/apis", &[AGGREGATED], Vec::new()).await;
    assert!(!discovery.text.contains("Stale"), "{}", discovery.text);
}

#[tokio::test]
async fn openapi_v2_joins_builtin_custom_and_aggregated_kinds() {
    let api = TestApiServer::new().await;
    register(&api, "example.org", "v1", "True").await;
    let definition = objects::example_definition("example.com", "Widget", "widgets");
    let created = api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let plain = api.get("/openapi/v2").await;
    let names = ["io.k8s.api.apps.v1.Deployment", "com.example.v1.Widget", "Flunder", "Unused"];
    assert_eq!(names.map(|name| plain.body["definitions"][name].is_object()), [true, true, true, false]);

    let compressed = api.raw("GET", "/openapi/v2", &[("accept-encoding", "gzip")], Vec::new()).await;
    let compressed = compressed.into_body().collect().await.expect("a body").to_bytes();
    let mut text = String::new();
    flate2::read::GzDecoder::new(&compressed[..]).read_to_string(&mut text).expect("one valid gzip stream");
    assert!(text == plain.text && compressed.len() < text.len() / 2);
    let etag = plain.headers["etag"].to_str().expect("text");
    let cached = api.send("GET", "/openapi/v2", &[("if-none-match", etag)], Vec::new()).await;
    assert_eq!((cached.status, cached.body), (StatusCode::NOT_MODIFIED, Value::Null));

    let v3 = api.get("/openapi/v3/apis/example.com/v1").await.body;
    let schemas = &v3["components"]["schemas"];
    let metadata = schemas["com.example.v1.Widget"]["properties"]["metadata"]["allOf"][0]["$ref"].as_str();
    assert!(schemas[metadata.expect("a reference").trim_start_matches("#/components/schemas/")].is_object());
}
