//! Open streams end when their credential or permission is revoked, and only then.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::*;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
pub(super) const WEBSOCKET: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                         sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
pub(super) const ECHO: &str = "connection: upgrade\r\nupgrade: echo\r\n";
pub(super) const PLAIN: &str = "connection: close\r\n";
const NODE_SUMMARY: &str = "/hactl/v1/nodes?watch=true";
const DEADLINE: Duration = Duration::from_secs(11);

/// A server on which the ServiceAccount `app` and the user `jane` may do everything.
struct Fixture {
    api: TestApiServer,
    controls: replica::memory::TestControls,
    /// The `Authorization` header of `app`. The token is bound to the Secret `bound`.
    bearer: String,
}

impl Fixture {
    async fn new() -> Self {
        let (replica, controls) = replica::memory::start_controlled(state::State::default());
        let mut api = TestApiServer::with_replica(replica);
        api.post("/api/v1/namespaces", json!({"metadata": {"name": "default"}})).await;
        api.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
        let pod = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}]});
        api.post(PODS, json!({"metadata": {"name": "p"}, "spec": pod})).await;
        api.account("app").await;
        api.post("/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "bound"}})).await;
        aggregation::register(&api, "wardle.example.com", "v1", "True").await;

        let resources = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]});
        let paths = json!({"nonResourceURLs": ["*"], "verbs": ["*"]});
        let app = json!({"kind": "ServiceAccount", "name": "app", "namespace": "default"});
        let jane = json!({"kind": "User", "name": "jane"});
        let everyone = json!({"kind": "Group", "name": "system:authenticated"});
        for (name, rule, subject) in [("app", &resources, app), ("jane", &resources, jane), ("paths", &paths, everyone)]
        {
            api.post(&format!("{RBAC}/clusterroles"), json!({"metadata": {"name": name}, "rules": [rule]})).await;
            let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name});
            let binding = json!({"metadata": {"name": name}, "roleRef": role, "subjects": [subject]});
            let bound = api.post(&format!("{RBAC}/clusterrolebindings"), binding).await;
            assert_eq!(bound.status, StatusCode::CREATED, "{}", bound.text);
        }

        let spec = json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": "bound"}});
        let bearer = format!("Bearer {}", api.token("app", spec).await);
        api.user = None;
        Self { api, controls, bearer }
    }

    /// Sends a request, and returns a future that completes when the server closes its connection.
    async fn open(&self, path: &str, headers: &str) -> BoxFuture<'static, ()> {
        let mut connection = self.api.connection();
        let head = format!("GET {path} HTTP/1.1\r\nhost: h\r\nauthorization: {}\r\n{headers}\r\n", self.bearer);
        connection.write_all(head.as_bytes()).await.expect("sent");
        Box::pin(async move {
            connection.read_to_end(&mut Vec::new()).await.expect("read");
        })
    }

    async fn delete(&mut self, path: &str) {
        self.api.user = Some(UserIdentity::authenticated("admin", vec![MASTERS_GROUP.into()]));
        assert_eq!(self.api.delete(path, Value::Null).await.status, StatusCode::OK);
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_stream_ends_with_every_kind_of_revocation() {
    let streams = [
        (format!("{MAPS}?watch=true"), PLAIN),
        (format!("{MAPS}?watch=true"), WEBSOCKET),
        (format!("{PODS}/p/log?follow=true"), PLAIN),
        (format!("{PODS}/p/exec?command=cat&stdin=true&stdout=true"), WEBSOCKET),
        (format!("{PODS}/p/attach?stdin=true&stdout=true"), WEBSOCKET),
        (format!("{PODS}/p/portforward?ports=80"), WEBSOCKET),
        (format!("{PODS}/p:82/proxy/"), ECHO),
        (format!("{PODS}/p:82/proxy/"), PLAIN),
        ("/apis/wardle.example.com/v1/flunders/f/shell".to_owned(), ECHO),
        ("/apis/wardle.example.com/v1/flunders/endless".to_owned(), PLAIN),
        ("/apis/wardle.example.com/v1/flunders/silent".to_owned(), PLAIN),
        (NODE_SUMMARY.to_owned(), PLAIN),
    ];
    for (deleted, impersonation) in [
        (format!("{RBAC}/clusterrolebindings/app"), ""),
        ("/api/v1/namespaces/default/serviceaccounts/app".to_owned(), ""),
        ("/api/v1/namespaces/default/secrets/bound".to_owned(), ""),
        (format!("{RBAC}/clusterroles/app"), "impersonate-user: jane\r\n"),
        (format!("{RBAC}/clusterroles/jane"), "impersonate-user: jane\r\n"),
    ] {
        for (path, headers) in &streams {
            let mut fixture = Fixture::new().await;
            let mut closed = fixture.open(path, &format!("{headers}{impersonation}")).await;
            assert!(timeout(DEADLINE, &mut closed).await.is_err(), "{path} ended with its access intact");

            fixture.delete(&deleted).await;
            assert!(timeout(DEADLINE, closed).await.is_ok(), "{path} outlived {deleted}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_is_not_read_delivers_nothing_after_its_revocation() {
    let mut fixture = Fixture::new().await;
    fixture.api.user = Some(UserIdentity::authenticated("jane", Vec::new()));
    let path = format!("{MAPS}?watch=true");
    let unread = fixture.api.raw("GET", &path, &[], Vec::new()).await;
    let mut closed = fixture.open(&path, PLAIN).await;
    assert!(timeout(DEADLINE, &mut closed).await.is_err());

    fixture.delete(&format!("{RBAC}/clusterrolebindings/jane")).await;
    timeout(DEADLINE, closed).await.expect("the watch that is read ends");
    fixture.api.config_map("later", json!({})).await;
    assert_eq!(unread.into_body().collect().await.expect("a clean end").to_bytes(), "");
}

#[tokio::test(start_paused = true)]
async fn a_stream_survives_an_election_but_not_the_isolation_of_its_master() {
    let fixture = Fixture::new().await;
    let mut log = fixture.open(&format!("{PODS}/p/log?follow=true"), PLAIN).await;
    let mut summary = fixture.open(NODE_SUMMARY, PLAIN).await;
    assert!(timeout(Duration::from_secs(59), &mut log).await.is_err());

    fixture.controls.depose();
    assert!(timeout(Duration::from_secs(15), &mut log).await.is_err());
    fixture.controls.lead(9);
    assert!(timeout(Duration::from_secs(60), &mut log).await.is_err());

    fixture.controls.depose();
    timeout(Duration::from_secs(50), log).await.expect("the master may have missed a revocation");
    assert!(timeout(DEADLINE, &mut summary).await.is_err(), "the cluster API needs no leader");
}
