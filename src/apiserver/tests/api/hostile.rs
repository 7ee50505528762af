//! Malicious requests must be cheap to handle and get a clear `Status`.

use std::io::Write;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);
const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";
/// The key under which `serde_json` would parse a string as JSON again, if it had the feature `raw_value`.
const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// Returns an object that a parser with that feature takes for `value`.
fn disguised(value: Value) -> Value {
    json!({RESERVED_KEY: value.to_string()})
}

fn zipped(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(bytes).expect("into memory");
    encoder.finish().expect("into memory")
}

#[tokio::test]
async fn hostile_requests_get_a_clear_status() {
    let api = TestApiServer::new().await;
    let json = "application/json";
    let yaml = "application/yaml";
    let named = |rest: &str| format!(r#"{{"metadata":{{"name":"x"}},{rest}}}"#).into_bytes();
    let deployment = |replicas: &str| {
        deployment("x").to_string().replace("\"replicas\":2", &format!("\"replicas\":{replicas}")).into_bytes()
    };
    let strict = format!("{MAPS}?fieldValidation=Strict");
    let aliases = format!("data: &a [{}]\nx: [{}]\n", vec!["x"; 2000].join(","), vec!["*a"; 2000].join(","));
    let labels = |count: usize| (0..count).map(|n| format!("!l{n}")).collect::<Vec<_>>().join(",");
    let fields = vec!["metadata.name!%3Da"; 2000].join(",");
    for (what, method, path, media, body, reason, message) in [
        (
            "deep JSON",
            "POST",
            MAPS,
            json,
            named(&format!(r#""data":{}"#, "[".repeat(100_000))),
            "BadRequest",
            "recursion",
        ),
        ("deep YAML", "POST", MAPS, yaml, "- ".repeat(5_000).into_bytes(), "BadRequest", "recursion"),
        ("deep brackets", "POST", MAPS, yaml, "[".repeat(60_000).into_bytes(), "BadRequest", "nested brackets"),
        ("a number beyond all", "POST", DEPLOYMENTS, json, deployment("1e999"), "BadRequest", "out of range"),
        (
            "a large number",
            "POST",
            DEPLOYMENTS,
            json,
            deployment("99999999999999999999"),
            "BadRequest",
            "spec.replicas",
        ),
        (
            "a key twice",
            "POST",
            &strict,
            json,
            named(r#""data":{"a":"1","a":"2"}"#),
            "BadRequest",
            "duplicate field \"data.a\"",
        ),
        (
            "many small values",
            "POST",
            MAPS,
            json,
            named(&format!(r#""data":[{}0]"#, "0,".repeat(1_000_000))),
            "BadRequest",
            "250000 values",
        ),
        ("aliases of aliases", "POST", MAPS, yaml, aliases.into_bytes(), "BadRequest", "aliases"),
        ("a bomb", "POST", MAPS, json, zipped(&vec![b' '; 100 << 20]), "BadRequest", "not valid JSON"),
        ("no text", "POST", MAPS, json, named("\"data\":{\"a\":\"\u{0}\"}"), "BadRequest", "control character"),
        (
            "half a message",
            "POST",
            MAPS,
            "application/vnd.kubernetes.protobuf",
            b"k8s\0\x0a\xff\xff\xff\xff\x0f".to_vec(),
            "BadRequest",
            "malformed",
        ),
        (
            "an endless selector",
            "GET",
            &format!("{PODS}?labelSelector={}", labels(5_000)),
            json,
            Vec::new(),
            "BadRequest",
            "more than 1000 requirements",
        ),
        (
            "endless fields",
            "GET",
            &format!("{PODS}?fieldSelector={fields}"),
            json,
            Vec::new(),
            "BadRequest",
            "more than 1000 terms",
        ),
    ] {
        let headers = [("content-type", media), ("content-encoding", "gzip")];
        let headers = if what == "a bomb" { &headers[..] } else { &headers[..1] };
        let response = api.send(method, path, headers, body).await;
        assert_eq!(response.body["kind"], "Status", "{what}: {}", response.text);
        assert_eq!(response.body["reason"], reason, "{what}: {}", response.text);
        assert!(
            response.body["message"].as_str().is_some_and(|text| text.contains(message)),
            "{what}: {}",
            response.text
        );
        assert!(response.text.len() < 10_000, "{what}: an answer of {} bytes", response.text.len());
    }
}

#[tokio::test]
async fn patches_do_not_nest_beyond_what_can_be_read() {
    let api = TestApiServer::new().await;
    let created = api.post(REVISIONS, json!({"metadata": {"name": "r"}, "revision": 1, "data": {"x": {}}})).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let one = format!("{REVISIONS}/r");
    let deeper = |path: &str| {
        let nested = (0..60).fold(json!({}), |inner, _| json!({"x": inner}));
        json!([{"op": "add", "path": path, "value": nested}])
    };
    let first = api.patch(&one, "json-patch+json", deeper("/metadata/annotations")).await;
    assert_ne!(first.status, StatusCode::OK, "{}", first.text);
    let mut path = "/data/x".to_owned();
    let mut last = StatusCode::OK;
    while last == StatusCode::OK {
        last = api.patch(&one, "json-patch+json", deeper(&path)).await.status;
        path.push_str(&"/x".repeat(60));
    }
    assert_eq!(last, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(api.get(&one).await.body["metadata"]["name"], "r", "it can still be read");
}

#[tokio::test]
async fn the_deepest_accepted_object_is_readable_in_every_form() {
    let api = TestApiServer::new().await;
    let revision = |levels: usize| {
        let fields = (5..levels).fold(json!({}), |inner, _| json!({"f:x": inner}));
        let entry = json!({
            "manager": "m", "operation": "Apply", "apiVersion": "apps/v1", "fieldsType": "FieldsV1", "fieldsV1": fields,
        });
        json!({"metadata": {"name": "r", "managedFields": [entry]}, "revision": 1, "data": {}})
    };
    let rejected = api.post(REVISIONS, revision(objects::size::MAX_STORED_DEPTH + 1)).await;
    assert_eq!(rejected.body["details"]["causes"][0]["field"], "metadata.managedFields", "{}", rejected.text);
    let created = api.post(REVISIONS, revision(objects::size::MAX_STORED_DEPTH)).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);

    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for accept in ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf", table] {
        let list = api.send("GET", &format!("{REVISIONS}?pretty=1"), &[("accept", accept)], Vec::new()).await;
        assert_eq!(list.text.matches("f:x").count(), created.text.matches("f:x").count(), "{accept}");
    }

    let watch = api.raw("GET", &format!("{REVISIONS}?watch=1"), &[("accept", table)], Vec::new()).await;
    let event = watch.into_body().into_data_stream().next().await.expect("an event").expect("no error");
    let event: Value = serde_json::from_slice(&event).expect("a readable event");
    assert_eq!(event["object"]["rows"][0]["object"]["metadata"], created.body["metadata"]);
    assert_eq!(api.delete(&format!("{REVISIONS}/r"), Value::Null).await.status, StatusCode::OK);
}

#[tokio::test]
async fn a_reserved_key_in_a_body_is_stored_as_it_was_sent() {
    let api = TestApiServer::new().await;
    let attributes = disguised(json!({"a": "b"}));
    let volume = json!({"name": "v", "csi": {"driver": "example.com", "volumeAttributes": attributes}});
    let spec = json!({"containers": [{"name": "c", "image": "i:1"}], "volumes": [volume]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string();
    let as_protobuf = apiserver::codec::protobuf::encode(pod.as_bytes()).expect("a pod");
    let path = format!("{PODS}/p?fieldManager=test");

    for (method, path_of_create, media, body) in [
        ("POST", PODS, "application/json", pod.as_bytes()),
        ("POST", PODS, "application/yaml", pod.as_bytes()),
        ("POST", PODS, "application/vnd.kubernetes.protobuf", &as_protobuf),
        ("PATCH", &path, "application/apply-patch+yaml", pod.as_bytes()),
    ] {
        let created = api.send(method, path_of_create, &[("content-type", media)], body.to_vec()).await;
        assert_eq!(created.status, StatusCode::CREATED, "{media}: {}", created.text);
        let labelled = api.patch(&path, "merge-patch+json", json!({"metadata": {"labels": {"a": "b"}}})).await;
        assert_eq!(labelled.body["spec"]["volumes"][0]["csi"]["volumeAttributes"], attributes, "{media}");
        assert_eq!(api.delete(&path, Value::Null).await.status, StatusCode::OK, "{media}");
    }
}

#[tokio::test]
async fn a_reserved_key_means_nothing_in_a_pull_secret_or_a_sign_in() {
    let mut api = TestApiServer::new().await;
    let data = json!({".dockerconfigjson": disguised(json!("not an object")).to_string()});
    let secret = json!({"metadata": {"name": "s"}, "type": "kubernetes.io/dockerconfigjson", "stringData": data});
    let created = api.post("/api/v1/namespaces/default/secrets", secret).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);

    api.user = None;
    let headers = [("x-hactl-session", "a2V5LWtleS1rZXkta2V5LWtleS1rZXkta2V5LWtleS0")];
    let sign_in = json!({"token": "oidc:jane:60"});
    for (body, is_accepted) in [(sign_in.clone(), true), (disguised(sign_in), false)] {
        let response = api.send("POST", "/ui/auth/token", &headers, body.to_string().into_bytes()).await;
        assert_eq!(response.status.is_success(), is_accepted, "{body}: {}", response.text);
    }
}

#[tokio::test]
async fn a_webhook_can_add_a_reserved_key_but_no_excessive_depth() {
    use base64::prelude::{BASE64_STANDARD, Engine as _};

    let client = control::backend::FakeWebhookClient::new(|_, review| {
        let data = match review["request"]["name"].as_str() {
            Some("deep") => (0..objects::size::MAX_STORED_DEPTH).fold(json!(0), |inner, _| json!({"x": inner})),
            _ => disguised(json!({})),
        };
        let patch = BASE64_STANDARD.encode(json!([{"op": "add", "path": "/data", "value": data}]).to_string());
        let uid = &review["request"]["uid"];
        let response = json!({"uid": uid, "allowed": true, "patchType": "JSONPatch", "patch": patch});
        Some(Ok(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})))
    });
    let services = control::Services { webhook_client: Some(Arc::new(client)), ..Default::default() };
    let replica = TestApiServer::new().await.replica;
    let api =
        TestApiServer::with_services(replica, Default::default(), Arc::new(()), Arc::new(services), Arc::default());

    let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["*"], "resources": ["*"]});
    let webhook = json!({
        "name": "a.example.com", "clientConfig": {"url": "https://example.com"}, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    let configured = api.post(path, json!({"metadata": {"name": "w"}, "webhooks": [webhook]})).await;
    assert_eq!(configured.status, StatusCode::CREATED, "{}", configured.text);

    let created = api.post(REVISIONS, json!({"metadata": {"name": "reserved"}})).await;
    assert_eq!(created.body["data"], disguised(json!({})), "{}", created.text);
    let rejected = api.post(REVISIONS, json!({"metadata": {"name": "deep"}})).await;
    assert_eq!(rejected.body["details"]["causes"][0]["field"], "data.x", "{}", rejected.text);
}

#[tokio::test]
async fn slow_large_bodies_of_one_user_do_not_block_others() {
    let replica = TestApiServer::new().await.replica;
    let mut api = TestApiServer::with_limits(
        replica,
        apiserver::ApiServerLimits { large_bodies: 2, administrators: 0, ..apiserver::ApiServerLimits::default() },
    );
    let large = |name: &str| json!({"metadata": {"name": name}, "data": {"k": "x".repeat(100_000)}});
    // The first part of the body is already large, and the rest never arrives.
    let beginning = Bytes::from(large("never").to_string().into_bytes()).slice(..80_000);
    let body = futures::stream::iter([Ok::<_, std::io::Error>(beginning)]).chain(futures::stream::pending());
    let mut request = Request::post(MAPS).body(Body::from_stream(body)).expect("a request");
    request.extensions_mut().insert(api.user.clone().expect("somebody"));
    let mut slow = Box::pin(api.router.clone().oneshot(request));
    assert!(futures::FutureExt::now_or_never(&mut slow).is_none(), "it waits for the rest of its body");
    let rejected = api.post(MAPS, large("refused")).await;
    assert_eq!(rejected.status, StatusCode::TOO_MANY_REQUESTS, "{}", rejected.text);
    assert!(rejected.text.contains("limit on requests with a large body"), "{}", rejected.text);
    assert_eq!(api.config_map("small", json!({})).await.status, StatusCode::CREATED);
    let user = api.user.replace(UserIdentity::authenticated("other", vec![MASTERS_GROUP.into()]));
    assert_eq!(api.post(MAPS, large("other")).await.status, StatusCode::CREATED, "another user has room");
    api.user = user;
    drop(slow);
    assert_eq!(api.post(MAPS, large("later")).await.status, StatusCode::CREATED);
}

/// Reads copy the stored bytes. A stored body that is not valid JSON proves that it is never parsed.
#[tokio::test]
async fn reading_parses_nothing() {
    let api = TestApiServer::new().await;
    let kind = objects::ServedKindSet::builtin().by_resource("", "configmaps").expect("built in");
    let object = json!({"metadata": {"name": "odd", "namespace": "default", "uid": "u", "labels": {"a": "b"}}});
    let mut put = control::object::record::put(kind, &object).expect("complete");
    put.body = [&put.body[..], b" and no JSON"].concat().into();
    let outcome = api
        .replica
        .propose(state::Command { ops: vec![state::StoreTransactionOp::put(put)], ..Default::default() })
        .await;
    assert_eq!(outcome.expect("applied").rejection, None);
    for path in ["/odd", "", "?limit=1", "?labelSelector=a%3Db", "?fieldSelector=metadata.name%3Dodd"] {
        let response = api.get(&format!("{MAPS}{path}")).await;
        assert!(
            response.status == StatusCode::OK && response.text.contains("and no JSON"),
            "{path}: {}",
            response.text
        );
    }
    let watch = api.raw("GET", &format!("{MAPS}?watch=1"), &[], Vec::new()).await;
    let event = watch.into_body().into_data_stream().next().await.expect("an event").expect("no error");
    assert!(String::from_utf8_lossy(&event).contains("and no JSON"), "{event:?}");
}

#[tokio::test]
async fn malformed_frames_end_their_connection_and_nothing_else() {
    let api = TestApiServer::with_scheduled_pod("web").await;
    let websocket = format!(
        "GET {PODS}/web/exec?command=cat&stdin=1&stdout=1 HTTP/1.1\r\nhost: server\r\nconnection: Upgrade\r\n\
         upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         sec-websocket-protocol: v5.channel.k8s.io\r\n\r\n"
    );
    let spdy = format!(
        "POST {PODS}/web/exec?command=cat&stdin=1&stdout=1 HTTP/1.1\r\nhost: server\r\nconnection: Upgrade\r\n\
         upgrade: SPDY/3.1\r\nx-stream-protocol-version: v4.channel.k8s.io\r\ncontent-length: 0\r\n\r\n"
    );
    for (what, head, bytes) in [
        ("a frame that is not masked", &websocket, &[0x82, 2, 0, b'a'][..]),
        ("reserved bits", &websocket, &[0xf2, 0x80, 0, 0, 0, 0]),
        ("a frame of exabytes", &websocket, &[0x82, 0xff, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0]),
        ("a ping in parts", &websocket, &[0x09, 0x80, 0, 0, 0, 0]),
        ("a message that goes on from none", &websocket, &[0x80, 0x80, 0, 0, 0, 0]),
        ("another protocol", &spdy, b"GET / HTTP/1.1\r\n\r\n"),
        ("a frame of another version", &spdy, &[0x80, 2, 0, 1, 0, 0, 0, 0]),
        ("a control frame of 16 MB", &spdy, &[0x80, 3, 0, 1, 0, 0xff, 0xff, 0xff]),
        ("headers that are no zlib", &spdy, &[0x80, 3, 0, 1, 0, 0, 0, 12, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 2]),
    ] {
        let mut stream = api.connection();
        stream.write_all(head.as_bytes()).await.expect("sent");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(stream.read_u8().await.expect("an answer"));
        }
        assert!(response.starts_with(b"HTTP/1.1 101"), "{what}: {}", String::from_utf8_lossy(&response));
        stream.write_all(bytes).await.expect("sent");
        if what == "another protocol" {
            // These bytes parse as the header of a data frame whose payload never arrives.
            stream.shutdown().await.expect("ended");
        }
        let mut rest = Vec::new();
        let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest)).await.expect(what);
    }
    assert_eq!(api.get(&format!("{PODS}/web")).await.status, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn a_body_that_never_ends_gets_a_status() {
    let api = TestApiServer::new().await;
    let body = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
    let request = Request::post(MAPS).extension(api.user.clone().expect("somebody")).body(body).expect("a request");
    let response = api.router.oneshot(request).await.expect("infallible");
    let status = axum::body::to_bytes(response.into_body(), usize::MAX).await.expect("a Status");
    assert!(String::from_utf8_lossy(&status).contains("the request body did not arrive within"), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn a_master_without_a_leader_ends_watches_and_sends_goaway() {
    let (replica, controls) = replica::memory::start_controlled(state::State::default());
    let api = TestApiServer::with_replica(replica);
    let watch = api.raw("GET", &format!("{MAPS}?watch=true&allowWatchBookmarks=true"), &[], Vec::new()).await;
    controls.depose();
    assert!(watch.into_body().into_data_stream().next().await.is_none(), "not even a bookmark");
    let connection = apiserver::ClientConnectionHandle::default();
    let request = Request::get(MAPS).version(http::Version::HTTP_2).extension(connection.clone());
    let request = request.extension(api.user.clone().expect("somebody")).body(Body::empty()).expect("a request");
    assert_eq!(api.router.oneshot(request).await.expect("infallible").status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(connection.goaway.is_cancelled());
}

#[tokio::test]
async fn a_mistyped_annotation_gets_a_warning() {
    let api = TestApiServer::new().await;
    for (name, key, is_warned) in [("a", "hactl.io/at-most-onec", true), ("b", "hactl.io/at-most-once", false)] {
        let spec = json!({"containers": [{"name": "c", "image": "i:1"}]});
        let created =
            api.post(PODS, json!({"metadata": {"name": name, "annotations": {key: "true"}}, "spec": spec})).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        let warning = created.headers.get("warning").and_then(|text| text.to_str().ok()).unwrap_or_default();
        assert_eq!(warning.contains(&format!("metadata.annotations[{key}]: unknown")), is_warned, "{warning}");
    }
}
