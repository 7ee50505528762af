//! Tests the authorization of the paths below `/hactl/v1/`, and the termination of their streams.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use apiserver::{ApiServerLimits, ClusterApiBackend, ClusterDocumentStream, SubjectFilter, WhatIfError};
use bytes::Bytes;
use control::auth::authorizer::UserIdentity;
use control::diagnosis::{Cause, Entry};
use control::what_if::{FailureTarget, LostClaim, SitePrediction, WhatIfReport};
use futures::{StreamExt, stream};
use http::StatusCode;
use problem::{Code, Problem, Subject};
use serde_json::json;
use tokio::time::Instant;

use crate::{FakeDependencies, TestApiServer};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const STREAM: &str = "/hactl/v1/status?watch=true";

#[async_trait::async_trait]
impl ClusterApiBackend for FakeDependencies {
    async fn status(&self, filter: SubjectFilter) -> Bytes {
        let mut subjects = BTreeSet::from([Subject::object("Deployment", "own", "web")]);
        filter(&mut subjects);
        json!({"visible": subjects.len()}).to_string().into()
    }

    fn watch_status(&self, _filter: SubjectFilter) -> ClusterDocumentStream {
        self.watch_nodes()
    }

    fn history(&self) -> Bytes {
        Bytes::from_static(b"{}\n")
    }

    fn watch_nodes(&self) -> ClusterDocumentStream {
        stream::iter([self.history()]).chain(stream::pending()).boxed()
    }

    async fn diagnosis(&self) -> (Arc<[Entry]>, Duration) {
        let hidden = Problem::new(Code::QuotaExceeded, "hidden", "").about(Subject::object("Job", "own", "hidden"));
        let own = Problem::new(Code::NoReadyPod, "", "").about(Subject::object("Service", "own", "web"));
        let cause = Cause { upstream: vec![hidden], nodes: vec!["hidden".into()], ..Cause::from(own) };
        let entry = |(namespace, resource): (&str, &str)| Entry {
            namespace: namespace.into(),
            resource: resource.into(),
            name: "web".into(),
            cause: Some(cause.clone()),
            covered_by: (resource == "services").then_some("ingresses"),
            ..Entry::default()
        };
        let entries = [("own", "jobs"), ("own", "services"), ("own", "ingresses"), ("other", "pods")].map(entry);
        (entries.into(), Duration::from_secs(20))
    }

    async fn what_if(&self, target: FailureTarget) -> Result<WhatIfReport, WhatIfError> {
        let sites = Vec::from(["Service", "Ingress"].map(|kind| SitePrediction {
            hosts: Vec::new(),
            subject: Subject::object(kind, "own", "web"),
            services: Vec::new(),
            partial: false,
            recovers: false,
        }));
        match target {
            FailureTarget::Node(_) => {
                Ok(WhatIfReport { sites, claims: vec![LostClaim::default()], ..Default::default() })
            }
            FailureTarget::Zone(zone) => Err(WhatIfError::UnknownTarget(zone)),
        }
    }
}

async fn bind(api: &TestApiServer, kind: &str, subject: &str, role: &str) {
    let binding = json!({
        "metadata": {"name": subject},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": subject}],
    });
    let bound = api.post(&format!("{RBAC}/clusterrolebindings"), binding).await;
    assert_eq!(bound.status, StatusCode::CREATED, "{}", bound.text);
}

#[tokio::test]
async fn the_cluster_api_is_authorized_and_served_without_a_leader() {
    let (replica, controls) = replica::memory::start_controlled(state::State::default());
    let mut api = TestApiServer::with_replica(replica);
    let defaults = control::auth::rbac::defaults::all();
    let (_, viewer) = defaults.iter().find(|(key, _)| key.name == "hactl:cluster-viewer").expect("a default role");
    let paths = json!({"nonResourceURLs": ["/hactl/v1/*"], "verbs": ["get"]});
    let lists = json!({"apiGroups": [""], "resources": ["nodes", "pods"], "verbs": ["list"]});
    let services = json!({"apiGroups": [""], "resources": ["services"], "verbs": ["list"]});
    for (user, role) in [
        ("no-claims", json!({"metadata": {"name": "no-claims"}, "rules": [paths, lists, services]})),
        ("viewer", viewer.clone()),
        ("paths", json!({"metadata": {"name": "paths"}, "rules": [paths]})),
        ("lists", json!({"metadata": {"name": "lists"}, "rules": [lists]})),
        ("both", json!({"metadata": {"name": "both"}, "rules": [paths, lists]})),
    ] {
        let created = api.post(&format!("{RBAC}/clusterroles"), role).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        bind(&api, "User", user, objects::meta::name(&created.body)).await;
    }
    bind(&api, "Group", "system:unauthenticated", "hactl:cluster-viewer").await;
    controls.depose();

    for (path, code) in [
        ("other", 404),
        ("what-if?zone=z", 404),
        ("what-if", 400),
        ("what-if?node=n&zone=z", 400),
        ("history?watch=true", 400),
    ] {
        assert_eq!(api.get(&format!("/hactl/v1/{path}")).await.body["code"], code, "{path}");
    }
    assert_eq!(api.post("/hactl/v1/status", json!({})).await.status, StatusCode::METHOD_NOT_ALLOWED);
    for (user, codes) in [
        (Some("viewer"), [200, 200, 200, 200, 200]),
        (Some("both"), [200, 200, 200, 200, 403]),
        (Some("paths"), [200, 200, 403, 403, 403]),
        (Some("lists"), [403; 5]),
        (None, [401; 5]),
    ] {
        api.user = user.map(|name| UserIdentity::authenticated(name, Vec::new()));
        let paths = ["status", "history", "nodes", "nodes?watch=true", "what-if?node=n"];
        for (path, code) in paths.into_iter().zip(codes) {
            let response = api.raw("GET", &format!("/hactl/v1/{path}"), &[], Vec::new()).await;
            assert_eq!(response.status().as_u16(), code, "{user:?} {path}");
        }
    }
    for (user, listed) in [("viewer", 1), ("no-claims", 0)] {
        api.user = Some(UserIdentity::authenticated(user, Vec::new()));
        let report = api.get("/hactl/v1/what-if?node=n").await.body;
        assert_eq!(report["claims"].as_array().map(Vec::len), Some(listed), "{user}");
        assert_eq!(report["omittedClaims"], 1 - listed, "{user}");
        assert_eq!(report["sites"].as_array().map(Vec::len), Some(1 + listed), "{user}");
        assert_eq!(report["omittedSites"], 1 - listed, "{user}");
        assert_eq!(api.get("/hactl/v1/status").await.body["visible"], listed, "{user}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_the_cluster_api_counts_as_a_watch_and_ends() {
    let limits = ApiServerLimits { watches: 1, administrators: 0, ..ApiServerLimits::default() };
    let api = TestApiServer::with_limits(replica::memory::start(), limits);
    let open = api.raw("GET", STREAM, &[], Vec::new()).await;
    assert_eq!(api.get(STREAM).await.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(api.get("/hactl/v1/status").await.status, StatusCode::OK);
    drop(open);
    for seconds in [300, 0] {
        let began = Instant::now();
        assert_eq!(api.get(STREAM).await.text, "{}\n");
        assert_eq!(began.elapsed().as_secs(), seconds);
        api.shutdown.cancel();
    }
}

#[tokio::test]
async fn applications_are_shown_only_to_those_who_may_list_them() {
    let mut api = TestApiServer::with_replica(replica::memory::start());
    let rule = json!({"apiGroups": [""], "resources": ["pods", "events", "services"], "verbs": ["list"]});
    let binding = json!({
        "metadata": {"name": "tenant"},
        "roleRef": {"kind": "ClusterRole", "name": "tenant"},
        "subjects": [{"kind": "User", "name": "tenant"}],
    });
    for (path, object) in [
        ("/api/v1/namespaces".to_owned(), json!({"metadata": {"name": "own"}})),
        (format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "tenant"}, "rules": [rule]})),
        (format!("{RBAC}/namespaces/own/rolebindings"), binding),
    ] {
        let created = api.post(&path, object).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
    }

    let defaults = control::auth::rbac::defaults::all();
    for (user, name) in [("viewer", "system:aggregate-to-view"), ("operator", "hactl:cluster-viewer")] {
        let (_, role) = defaults.iter().find(|(key, _)| key.name == name).expect("a default role");
        let created = api.post(&format!("{RBAC}/clusterroles"), role.clone()).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
        bind(&api, "User", user, name).await;
    }

    let node = api.post("/api/v1/nodes", json!({"metadata": {"name": "hidden"}})).await;
    assert_eq!(node.status, StatusCode::CREATED, "{}", node.text);

    let named = |name| Some(UserIdentity::authenticated(name, Vec::new()));
    for (user, query, resources, workloads) in [
        (api.user.clone(), "", json!(["jobs", "ingresses", "pods"]), 2),
        (named("tenant"), "", json!(["services"]), 0),
        (named("viewer"), "", json!(["jobs", "ingresses", "pods"]), 2),
        (named("operator"), "", json!(["jobs", "ingresses", "pods"]), 2),
        (named("tenant"), "?namespace=other", json!([]), 0),
        (named("stranger"), "", json!([]), 0),
    ] {
        api.user = user;
        let document = api.get(&format!("/hactl/v1/applications{query}")).await.body;
        let listed = document["items"].as_array().expect("items").iter().map(|item| &item["resource"]);
        assert_eq!(json!(Vec::from_iter(listed)), resources);
        assert_eq!(document["workloads"], workloads);
        assert_eq!(document["complete"], workloads == 2);
        assert_eq!(document["ageSeconds"], 20);
    }

    let service = "namespace=own&resource=services&name=web";
    for (user, query, subjects, last_code) in [
        ("operator", service, json!(["Node", "Job", "Service"]), "NoReadyPod"),
        ("viewer", service, json!(["Job", "Service"]), "NoReadyPod"),
        ("tenant", service, json!(["Service"]), "NoReadyPod"),
        ("stranger", service, json!(["Service"]), "NotDiagnosed"),
        ("tenant", "namespace=other&resource=pods&name=web", json!(["Pod"]), "NotDiagnosed"),
        ("tenant", "namespace=other&resource=pods&name=absent", json!(["Pod"]), "NotDiagnosed"),
        ("tenant", "resource=nodes&name=absent", json!(["Node"]), "NotDiagnosed"),
    ] {
        api.user = named(user);
        let response = api.get(&format!("/hactl/v1/applications?{query}")).await;
        let problems = response.body["problems"].as_array().expect("problems");
        let kinds = Vec::from_iter(problems.iter().map(|problem| &problem["subject"]["kind"]));
        assert_eq!(json!(kinds), subjects, "{user} {query}");
        assert_eq!(problems[problems.len() - 1]["code"], last_code, "{user} {query}");
        assert_eq!(response.text.contains("hidden"), problems.len() > 1, "{user}: {}", response.text);
    }

    api.user = None;
    assert_eq!(api.get("/hactl/v1/applications").await.status, StatusCode::UNAUTHORIZED);
}
