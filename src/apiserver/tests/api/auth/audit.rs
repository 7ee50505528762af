//! The audit log has an event for each request when it ends, and one more for a stream when it opens.

use std::time::Duration;

use control::auth::authorizer::UserIdentity;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::revocation::{ECHO, PLAIN, WEBSOCKET};
use crate::{MAPS, PODS, TestApiServer};

/// An audit backend that keeps the events in memory.
#[derive(Default)]
pub struct RecordingAuditBackend(Mutex<Vec<String>>);

impl apiserver::AuditBackend for RecordingAuditBackend {
    fn write_event(&self, line: String) {
        self.0.lock().push(line);
    }
}

impl RecordingAuditBackend {
    pub fn take(&self) -> Vec<Value> {
        let lines = std::mem::take(&mut *self.0.lock());
        lines.iter().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }
}

#[tokio::test]
async fn resource_requests_are_audited() {
    let mut api = TestApiServer::new().await;
    api.audit_log.take();
    let body = json!({"metadata": {"name": "a"}, "data": {"k": "hunter2"}}).to_string().into_bytes();
    let headers = [
        ("content-type", "application/json"),
        ("user-agent", "kubectl/v1.33.0"),
        ("x-forwarded-for", "192.0.2.1, nonsense, 2001:db8::1"),
        ("impersonate-user", "jane"),
        ("impersonate-group", "system:masters"),
    ];
    let created = api.send("POST", &format!("https://kubernetes{MAPS}?fieldManager=m"), &headers, body).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    let lines = api.audit_log.take();
    let [line] = lines.as_slice() else { panic!("{lines:?}") };
    assert!(!line.to_string().contains("hunter2"), "{line}");
    for (pointer, value) in [
        ("/kind", json!("Event")),
        ("/apiVersion", json!("audit.k8s.io/v1")),
        ("/level", json!("Metadata")),
        ("/stage", json!("ResponseComplete")),
        ("/verb", json!("create")),
        ("/requestURI", json!(format!("{MAPS}?fieldManager=m"))),
        ("/user/username", json!("admin")),
        ("/impersonatedUser/username", json!("jane")),
        ("/userAgent", json!("kubectl/v1.33.0")),
        ("/objectRef", json!({"resource": "configmaps", "apiVersion": "v1", "namespace": "default", "name": "a"})),
        ("/sourceIPs", json!(["192.0.2.1", "2001:db8::1"])),
        ("/auditID", json!(created.headers["audit-id"].to_str().expect("text"))),
        ("/responseStatus/code", json!(201)),
        ("/annotations/authorization.k8s.io~1decision", json!("allow")),
        ("/requestReceivedTimestamp", json!("2026-01-01T00:00:00.000000Z")),
        ("/stageTimestamp", json!("2026-01-01T00:00:00.000000Z")),
    ] {
        assert_eq!(line.pointer(pointer), Some(&value), "{pointer}: {line}");
    }

    api.user = Some(UserIdentity::authenticated("eve", vec![]));
    for path in ["/livez", "/version", "/ui/"] {
        api.get(path).await;
    }
    assert_eq!(api.audit_log.take(), Vec::<Value>::new(), "probes and the console's files are not audited");
    assert_eq!(api.get(&format!("{PODS}/p")).await.status, StatusCode::FORBIDDEN);
    api.user = None;
    let bad = api.send("GET", PODS, &[("authorization", "Bearer forged")], Vec::new()).await;
    assert_eq!(bad.status, StatusCode::UNAUTHORIZED);
    let lines = api.audit_log.take();
    let brief: Vec<(&Value, &Value, &Value)> = lines
        .iter()
        .map(|line| {
            let decision = &line["annotations"]["authorization.k8s.io/decision"];
            (&line["user"]["username"], &line["responseStatus"]["code"], decision)
        })
        .collect();
    let eve = json!("eve");
    let nobody = json!("");
    assert_eq!(brief, [(&eve, &json!(403), &json!("forbid")), (&nobody, &json!(401), &Value::Null)]);
    assert!(!lines[1].to_string().contains("forged"), "{}", lines[1]);
}

#[tokio::test]
async fn pod_security_violations_are_audited() {
    let api = TestApiServer::new().await;
    let labels =
        json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/audit": "restricted"});
    let labelled =
        api.patch("/api/v1/namespaces/default", "merge-patch+json", json!({"metadata": {"labels": labels}})).await;
    assert_eq!(labelled.status, StatusCode::OK, "{}", labelled.text);
    api.audit_log.take();
    let host = json!({"hostPID": true, "containers": [{"name": "c", "image": "i"}]});
    let rejected = api.post(PODS, json!({"metadata": {"name": "p"}, "spec": host})).await;
    assert_eq!(rejected.status, StatusCode::FORBIDDEN, "{}", rejected.text);
    let lines = api.audit_log.take();
    let [line] = lines.as_slice() else { panic!("{lines:?}") };
    let found = |name: &str| line["annotations"][format!("pod-security.kubernetes.io/{name}")].as_str().unwrap_or("");
    assert_eq!(found("enforce-policy"), "baseline:latest");
    let violations = found("audit-violations");
    let begin =
        "would violate PodSecurity \"restricted:latest\": host namespaces (hostPID=true), allowPrivilegeEscalation";
    assert!(violations.starts_with(begin), "{violations}");
}

#[tokio::test]
async fn an_event_names_its_object_and_says_why_a_request_failed() {
    let mut api = TestApiServer::new().await;
    let last = |api: &TestApiServer| api.audit_log.take().pop().expect("an event");

    let created = api.post(MAPS, json!({"metadata": {"generateName": "a-"}})).await.body;
    assert_eq!(last(&api)["objectRef"]["name"], created["metadata"]["name"]);
    let name = objects::meta::name(&created);
    api.put(&format!("{MAPS}/{name}"), created.clone()).await;
    let updated = last(&api);
    for field in ["name", "uid", "resourceVersion"] {
        assert_eq!(updated["objectRef"][field], created["metadata"][field], "{field}");
    }
    api.get(&format!("{MAPS}?fieldSelector=metadata.name%3Db")).await;
    assert_eq!(last(&api)["objectRef"]["name"], "b");
    api.get("/apis").await;
    let discovery = last(&api);
    assert_eq!((&discovery["requestURI"], discovery.get("objectRef")), (&json!("/apis"), None));

    let invalid = api.post(MAPS, json!({"metadata": {"name": "c"}, "data": {"hunter 2": ""}})).await;
    assert!(invalid.text.contains("hunter 2"), "{}", invalid.text);
    let rejected = last(&api);
    assert_eq!(rejected["objectRef"]["name"], "c");
    assert_eq!(
        rejected["responseStatus"],
        json!({"metadata": {}, "status": "Failure", "code": 422, "reason": "Invalid"})
    );

    api.user = Some(UserIdentity::authenticated("eve", vec![]));
    api.send("GET", MAPS, &[("impersonate-user", "jane")], Vec::new()).await;
    let denied = last(&api);
    let message = objects::meta::text(&denied, &["responseStatus", "message"]);
    assert!(message.contains("jane") && message.contains("cannot impersonate"), "{denied}");
    assert_eq!((&denied["user"]["username"], denied.get("impersonatedUser")), (&json!("eve"), None));
}

#[tokio::test]
async fn a_token_can_be_traced_from_its_request_to_its_use() {
    let mut api = TestApiServer::new().await;
    api.account("app").await;
    let bearer = format!("Bearer {}", api.token("app", json!({})).await);
    api.user = None;
    api.send("GET", MAPS, &[("authorization", &bearer)], Vec::new()).await;

    let events = api.audit_log.take();
    let [.., issued, used] = events.as_slice() else { panic!("{events:?}") };
    let id = &issued["annotations"]["authentication.kubernetes.io/issued-credential-id"];
    assert_eq!(used["user"]["extra"]["authentication.kubernetes.io/credential-id"], json!([id]));
}

#[tokio::test(start_paused = true)]
async fn a_write_is_audited_although_its_client_disconnects() {
    let (replica, controls) = replica::memory::start_controlled(state::State::default());
    let api = TestApiServer::with_replica(replica);
    controls.pause();

    let request = api.post("/api/v1/namespaces", json!({"metadata": {"name": "a"}}));
    assert!(tokio::time::timeout(Duration::from_secs(1), request).await.is_err());
    let events = api.audit_log.take();
    let [event] = events.as_slice() else { panic!("{events:?}") };
    assert_eq!((&event["objectRef"]["name"], &event["responseStatus"]["code"]), (&json!("a"), &json!(504)));
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_stream_is_audited_when_it_opens_and_when_it_ends() {
    for (path, headers) in [
        (format!("{MAPS}?watch=true"), PLAIN),
        (format!("{MAPS}?watch=true"), WEBSOCKET),
        (format!("{PODS}/p/log?follow=true"), PLAIN),
        (format!("{PODS}/p/exec?command=cat&stdin=true&stdout=true"), WEBSOCKET),
        (format!("{PODS}/p/attach?stdin=true&stdout=true"), WEBSOCKET),
        (format!("{PODS}/p/portforward?ports=80"), WEBSOCKET),
        (format!("{PODS}/p:82/proxy/"), ECHO),
        ("/hactl/v1/nodes?watch=true".to_owned(), PLAIN),
    ] {
        let api = TestApiServer::with_scheduled_pod("p").await;
        api.audit_log.take();
        let mut connection = api.connection();
        let head = format!("GET {path} HTTP/1.1\r\nhost: h\r\n{headers}\r\n");
        connection.write_all(head.as_bytes()).await.expect("sent");
        let mut received = Vec::new();
        assert!(tokio::time::timeout(Duration::from_secs(1), connection.read_to_end(&mut received)).await.is_err());
        let opened = api.audit_log.take();
        let [opened] = opened.as_slice() else { panic!("{path}: {opened:?}") };
        assert_eq!(opened["stage"], "ResponseStarted", "{path}");

        drop(connection);
        tokio::time::sleep(Duration::from_secs(30)).await;
        let ended = api.audit_log.take();
        let [ended] = ended.as_slice() else { panic!("{path}: {ended:?}") };
        assert_eq!((&ended["stage"], &ended["auditID"]), (&json!("ResponseComplete"), &opened["auditID"]), "{path}");
    }
}
