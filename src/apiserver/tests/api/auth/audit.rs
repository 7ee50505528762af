//! The audit log has one event per resource request, written when the response has been sent.

use control::auth::authorizer::UserIdentity;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::{MAPS, PODS, TestApiServer, read_events};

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
        ("/objectRef", json!({"resource": "configmaps", "apiVersion": "v1", "namespace": "default"})),
        ("/responseStatus/code", json!(201)),
        ("/annotations/authorization.k8s.io~1decision", json!("allow")),
        ("/requestReceivedTimestamp", json!("2026-01-01T00:00:00.000000Z")),
        ("/stageTimestamp", json!("2026-01-01T00:00:00.000000Z")),
    ] {
        assert_eq!(line.pointer(pointer), Some(&value), "{pointer}: {line}");
    }

    api.user = Some(UserIdentity::authenticated("eve", vec![]));
    for path in ["/livez", "/version", "/apis", "/openapi/v3"] {
        api.get(path).await;
    }
    assert_eq!(api.audit_log.take(), Vec::<Value>::new(), "non-resource requests are not audited");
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
async fn a_watch_is_audited_when_it_ends() {
    let api = TestApiServer::new().await;
    api.config_map("a", json!({})).await;
    api.audit_log.take();
    let response = api.raw("GET", &format!("{MAPS}?watch=true"), &[], Vec::new()).await;
    let mut body = response.into_body().into_data_stream();
    read_events(&mut body, 1).await;
    assert_eq!(api.audit_log.take(), Vec::<Value>::new(), "the watch is still open");
    drop(body);
    let lines = api.audit_log.take();
    assert_eq!(lines.iter().map(|line| &line["verb"]).collect::<Vec<_>>(), ["watch"]);
}
