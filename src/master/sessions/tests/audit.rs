//! Tests that the objects which a node reads and writes within its session are in the audit log.

use apiserver::AuditBackend;
use apiserver::filters::audit::AuditRequestInfo;
use control::auth::authorizer::UserIdentity;
use objects::meta;
use pb::write::Write;

use super::*;

#[derive(Default)]
struct RecordingBackend(Mutex<Vec<String>>);

impl AuditBackend for RecordingBackend {
    fn write_event(&self, line: String) {
        self.0.lock().push(line);
    }
}

impl RecordingBackend {
    /// Returns the new events as `VERB RESOURCE/SUBRESOURCE NAMESPACE/NAME CODE`.
    fn take(&self) -> Vec<String> {
        let summarize = |line: String| {
            let event: Value = serde_json::from_str(&line).expect("JSON");
            assert_eq!(event["user"]["username"], "system:node:n1");
            let [resource, subresource, namespace, name] =
                ["resource", "subresource", "namespace", "name"].map(|field| meta::text(&event, &["objectRef", field]));
            let verb = meta::text(&event, &["verb"]);
            format!("{verb} {resource}/{subresource} {namespace}/{name} {}", event["responseStatus"]["code"])
        };
        let lines = std::mem::take(&mut *self.0.lock());
        lines.into_iter().map(summarize).collect()
    }
}

/// Returns a handle for a call of `n1`, and its audit log.
fn audited(sessions: &SessionManager) -> (SessionManager, Arc<RecordingBackend>) {
    let log = Arc::new(RecordingBackend::default());
    let backend: Arc<dyn AuditBackend> = log.clone();
    let user = UserIdentity::node("n1");
    let auditor = CallAuditor::new(Arc::new(move || Some(backend.clone())), AuditRequestInfo::default(), user);
    let mut request = tonic::Request::new(());
    request.extensions_mut().insert(auditor);
    (sessions.for_call(&request), log)
}

/// Returns a cluster in which the pod `web` on `n1` mounts the Secret `used`.
fn cluster_with_pods() -> State {
    let mut state = cluster();
    let [mut web, mut going, mut foreign] = ["web", "going", "foreign"].map(|name| pod("tenant", name, "Pending"));
    web["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "used"}}]);
    going["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    foreign["spec"]["nodeName"] = "n2".into();
    for pod in [web, going, foreign] {
        store(&mut state, "pods", &pod);
    }
    for name in ["used", "unused"] {
        store(&mut state, "secrets", &json!({"metadata": {"name": name, "namespace": "tenant", "uid": name}}));
    }
    state
}

fn running(name: &str) -> Write {
    let status_json = json!({"phase": "Running"}).to_string().into();
    Write::PodStatus(pb::PodStatus { namespace: "tenant".into(), name: name.into(), uid: name.into(), status_json })
}

#[tokio::test(start_paused = true)]
async fn the_writes_of_a_node_are_audited_unless_they_change_nothing() {
    let (sessions, log) = audited(&sessions(cluster_with_pods()).0);
    let node = json!({"metadata": {"labels": {"disk": "ssd"}}, "status": node_status("192.0.2.1", "n1")});
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"kind": "Node", "name": "n1"}});
    let gone = pb::PodGone { namespace: "tenant".into(), name: "going".into(), uid: "going".into() };
    for (write, expected) in [
        (running("web"), "update pods/status tenant/web 200"),
        (running("web"), ""),
        (running("foreign"), "update pods/status tenant/foreign 403"),
        (Write::PodGone(gone), "delete pods/ tenant/going 200"),
        (Write::NodeStatus(node.to_string().into()), "update nodes/status /n1 200"),
        (Write::Event(event.to_string().into()), "create events/ default/e 201"),
    ] {
        sessions.write_off_session("n1", "n1", pb::Write { id: 1, write: Some(write) }).await;
        assert_eq!(log.take().join(", "), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_write_of_a_node_has_the_annotations_of_its_admission() {
    let group = "admissionregistration.k8s.io";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": ["pods/status"]});
    for (expression, code) in [("true", 200), ("false", 503)] {
        let policy = json!({
            "matchConstraints": {"resourceRules": [rule]},
            "validations": [{"expression": expression}],
            "auditAnnotations": [{"key": "pod", "valueExpression": "string(object.metadata.name)"}],
        });
        let binding = json!({"policyName": "a", "validationActions": ["Deny"]});
        let mut state = cluster_with_pods();
        for (resource, spec) in
            [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
        {
            let kind = objects::ServedKindSet::builtin().by_resource(group, resource).expect("a kind");
            let object = json!({"metadata": {"name": "a", "uid": resource}, "spec": spec});
            let put = control::object::record::put(kind, &object).expect("an object");
            let command = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
            let applied = state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &command);
            assert_eq!(applied.outcome.rejection, None);
        }

        let (sessions, log) = audited(&sessions(state).0);
        sessions.write("n1", "n1", pb::Write { id: 1, write: Some(running("web")) }).await;
        let event: Value = serde_json::from_str(&log.0.lock()[0]).expect("JSON");
        assert_eq!(event["responseStatus"]["code"], code, "{event}");
        assert_eq!(event["annotations"]["a/pod"], "web", "{event}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_is_audited_although_its_node_disconnects() {
    let (replica, controls) = replica::memory::start_controlled(cluster_with_pods());
    let (sessions, log) = audited(&sessions_on(replica, control::Services::default()).0);
    controls.pause();

    let writing = sessions.write("n1", "n1", pb::Write { id: 1, write: Some(running("web")) });
    assert!(tokio::time::timeout(Duration::from_secs(1), writing).await.is_err());
    assert_eq!(log.take(), ["update pods/status tenant/web 504"]);
}

#[tokio::test(start_paused = true)]
async fn the_objects_that_a_node_gets_are_audited_and_its_heartbeats_are_not() {
    let (sessions, _senders) = sessions(cluster_with_pods());
    let (sessions, log) = audited(&sessions);
    let (up, messages) = mpsc::channel(1);
    let send = async |message: Up| up.send(Ok(pb::NodeMessage { message: Some(message) })).await.expect("room");
    let hello =
        pb::Hello { node: "n1".into(), uid: "n1".into(), wire_version: rpc::version::WIRE, ..Default::default() };
    send(Up::Hello(hello)).await;
    let mut down = sessions.open("n1".into(), "n1".into(), ReceiverStream::new(messages)).await.expect("a session");
    let mut exchange_heartbeats = async || {
        for _ in 0..5 {
            send(Up::Heartbeat(pb::Heartbeat::default())).await;
            while let Ok(message) = tokio::time::timeout(Duration::from_secs(1), down.next()).await {
                message.expect("an open session").expect("no error");
            }
        }
    };

    exchange_heartbeats().await;
    let mut reads = log.take();
    reads.retain(|event| event.starts_with("get "));
    reads.sort();
    assert_eq!(reads, ["get pods/ tenant/going 200", "get pods/ tenant/web 200", "get secrets/ tenant/used 200"]);

    exchange_heartbeats().await;
    assert_eq!(log.take(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn many_secrets_of_the_network_feed_are_one_event() {
    let (sessions, log) = audited(&sessions(cluster()).0);
    for (count, expected) in [(0, ""), (1, "get secrets/ tenant/0 200"), (1000, "list secrets/ / 200")] {
        let keys = (0..count).map(|number| state::resource::SECRETS.key("tenant", format!("{number}")));
        sessions.auditor().record_route_secrets(keys);
        assert_eq!(log.take().join(", "), expected);
    }
}
