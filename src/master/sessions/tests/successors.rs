//! Tests of what a node is told so that no pod runs beside its successor: which pods may overlap, which writers wait
//! after a restore, and whether its Node was deleted.

use rpc::markers;
use rpc::revocation::removal_epoch;
use state::resource::{AUTOSCALERS, PODS};

use super::*;

/// A fake kubelet that keeps its session open, and tracks its assignment.
struct Node {
    up: mpsc::Sender<Result<pb::NodeMessage, Status>>,
    down: MasterMessageStream,
    /// The JSON of the assigned objects, by resource and name.
    objects: BTreeMap<(String, String), String>,
    assignments: usize,
}

impl Node {
    async fn connect(sessions: &SessionManager, name: &str, uid: &str) -> Result<Self, Status> {
        let hello =
            pb::Hello { node: name.into(), uid: uid.into(), wire_version: rpc::version::WIRE, ..Default::default() };
        let (up, messages) = mpsc::channel(8);
        up.send(Ok(pb::NodeMessage { message: Some(Up::Hello(hello)) })).await.expect("room");
        let down = sessions.open(name.into(), uid.into(), ReceiverStream::new(messages)).await?;
        Ok(Self { up, down, objects: BTreeMap::new(), assignments: 0 })
    }

    /// Applies the assignments of the next five seconds, or until the session ends.
    async fn follow(&mut self) {
        let heartbeat = pb::NodeMessage { message: Some(Up::Heartbeat(pb::Heartbeat::default())) };
        if self.up.send(Ok(heartbeat)).await.is_err() {
            return;
        }

        let deadline = tokio::time::Instant::now() + Duration::from_secs(5);
        while let Ok(Some(Ok(received))) = tokio::time::timeout_at(deadline, self.down.next()).await {
            let Some(Down::Assignment(assignment)) = received.message else { continue };
            self.assignments += 1;
            for name in assignment.removed {
                self.objects.remove(&(name.resource, name.name));
            }
            for object in assignment.objects {
                let name = object.name.expect("a name");
                self.objects.insert((name.resource, name.name), String::from_utf8_lossy(&object.json).into_owned());
            }
        }
    }

    fn get(&self, resource: &str, name: &str) -> Option<&str> {
        self.objects.get(&(resource.to_owned(), name.to_owned())).map(String::as_str)
    }

    /// Returns whether the writers of a namespace wait for the node `name`.
    fn waits_for(&self, namespace: &str, name: &str) -> bool {
        self.get(markers::WRITER_HOLD, namespace).is_some_and(|reason| reason.contains(&format!("node {name}")))
    }

    fn has_holds(&self) -> bool {
        self.objects.keys().any(|(resource, _)| resource == markers::WRITER_HOLD)
    }
}

async fn write(sessions: &SessionManager, command: Command) {
    assert_eq!(sessions.replica().propose(command).await.expect("a leader").rejection, None);
}

fn delete(keys: impl IntoIterator<Item = Key>) -> Command {
    Command { ops: keys.into_iter().map(StoreTransactionOp::delete).collect(), ..Command::default() }
}

/// Sends the report of a node, and returns the status code of the response.
async fn send_report(sessions: &SessionManager, node: &str, epoch: u64, pods: Vec<pb::StrayPod>) -> u32 {
    let write = Some(pb::write::Write::StrayPods(pb::StrayPods { epoch, pods }));
    sessions.write(node, node, pb::Write { id: 1, write }).await.code
}

/// Returns a state whose nodes have last reported in `epoch`, with a pod of `default` and one of `other` on `n1`. The
/// sessions of the tests are in epoch 1, so 0 stands for a restored snapshot.
fn reported_in(epoch: u64) -> State {
    let mut state = cluster();
    for node in ["n1", "n2"] {
        report(&mut state, node, epoch, Vec::new());
    }
    store(&mut state, "pods", &pod("default", "db-0", "Running"));
    store(&mut state, "pods", &pod("other", "web", "Running"));
    state
}

/// Starts a restored master, to which `n1` has connected and reported.
async fn restored() -> (SessionManager, SessionWatchSenders, Node) {
    let (sessions, senders) = sessions(reported_in(0));
    let mut node = Node::connect(&sessions, "n1", "n1").await.expect("a session");
    node.follow().await;
    assert_eq!(send_report(&sessions, "n1", 1, Vec::new()).await, 200);
    node.follow().await;
    assert!(node.waits_for("default", "n2") && node.waits_for("other", "n2"));
    (sessions, senders, node)
}

#[tokio::test(start_paused = true)]
async fn after_a_restore_writers_wait_until_every_node_has_stopped_those_of_their_namespace() {
    let (sessions, _senders, mut node) = restored().await;

    assert_eq!(send_report(&sessions, "n2", 0, Vec::new()).await, 200);
    node.follow().await;
    assert!(node.waits_for("other", "n2"), "a report of the old epoch says nothing");

    let reader = pb::StrayPod { writes_shared_storage: false, ..stray("other", "web") };
    send_report(&sessions, "n2", 1, vec![stray("default", "db-0"), reader]).await;
    node.follow().await;
    assert!(node.waits_for("default", "n2") && !node.waits_for("other", "n2"));

    send_report(&sessions, "n2", 1, vec![stray("default", "db-0"), stray("other", "invented")]).await;
    node.follow().await;
    assert!(node.waits_for("default", "n2") && !node.waits_for("other", "n2"), "a later report adds no hold");

    send_report(&sessions, "n2", 1, Vec::new()).await;
    node.follow().await;
    assert!(!node.has_holds());
}

#[tokio::test(start_paused = true)]
async fn no_writer_waits_for_a_machine_that_is_known_to_be_off() {
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    let tainted = json!({"metadata": {"name": "n2", "uid": "n2"}, "spec": {"taints": [taint]}});
    for declaration in [delete([Key::node("n2")]), put("nodes", &tainted)] {
        let (sessions, _senders, mut node) = restored().await;
        write(&sessions, declaration).await;
        node.follow().await;
        assert!(!node.has_holds());
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joined_after_the_snapshot_keeps_its_pods_and_holds_writers_while_it_runs() {
    let (sessions, _senders, mut node) = restored().await;
    send_report(&sessions, "n2", 1, Vec::new()).await;
    for _ in 0..8 {
        let rejection = Node::connect(&sessions, "n3", "n3").await.err().expect("a rejection");
        assert_eq!(removal_epoch(&rejection), None);
        node.follow().await;
        assert!(node.waits_for("default", "n3"));
    }

    for _ in 0..3 {
        node.follow().await;
    }
    assert!(!node.has_holds());
}

#[tokio::test(start_paused = true)]
async fn without_a_restore_no_node_holds_or_stops_the_pods_of_another() {
    // A node has no report if its kubelet has never sent one.
    let mut unreported = cluster();
    store(&mut unreported, "pods", &pod("default", "db-0", "Running"));
    for state in [reported_in(1), unreported] {
        let (sessions, _senders) = sessions(state);
        assert!(Node::connect(&sessions, "n3", "n3").await.is_err());
        assert_eq!(send_report(&sessions, "n2", 1, vec![stray("default", "db-0")]).await, 200);
        assert_eq!(send_report(&sessions, "n2", 1, vec![stray("default", &"x".repeat(300))]).await, 422);

        let mut node = Node::connect(&sessions, "n1", "n1").await.expect("a session");
        node.follow().await;
        assert!(!node.has_holds() && node.get("pods", "db-0").is_some());
        assert_eq!(node.assignments, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_master_that_has_seen_the_deletion_tells_a_node_that_it_was_removed() {
    let (sessions, _senders) = sessions(reported_in(1));
    let mut node = Node::connect(&sessions, "n1", "n1").await.expect("a session");
    node.follow().await;
    write(&sessions, delete([Key::node("n1"), PODS.key("default", "db-0")])).await;
    node.follow().await;
    assert!(node.get("pods", "db-0").is_some(), "the node would take that for a forced deletion");

    for is_replaced in [false, true] {
        if is_replaced {
            write(&sessions, put("nodes", &json!({"metadata": {"name": "n1", "uid": "new"}}))).await;
        }
        for (uid, expected) in [("n1", Some(1)), ("unknown", None)] {
            let rejection = Node::connect(&sessions, "n1", uid).await.err().expect("a rejection");
            assert_eq!(removal_epoch(&rejection), expected, "{uid}");
        }
    }
}

fn owned(mut object: Value, kind: &str, owner: &str) -> Value {
    let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner, "controller": true});
    object["metadata"]["ownerReferences"] = json!([owner]);
    object
}

fn workload(name: &str, replicas: i32, annotations: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default", "uid": name, "annotations": annotations},
        "spec": {"replicas": replicas, "selector": {}, "template": {}}})
}

#[tokio::test(start_paused = true)]
async fn a_node_is_told_when_its_pod_may_overlap_and_when_that_ends() {
    let none = json!({});
    let stateless = json!({"hactl.io/stateless": "true"});
    let deployment = |replicas, annotations| put("deployments.apps", &workload("web", replicas, annotations));
    let namespace = |annotations: &Value| {
        put("namespaces", &json!({"metadata": {"name": "default", "uid": "default", "annotations": annotations}}))
    };
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let autoscaler = json!({"metadata": {"name": "a", "namespace": "default", "uid": "a"},
        "spec": {"scaleTargetRef": target, "maxReplicas": 3}});

    let (sessions, _senders) = sessions(cluster());
    write(&sessions, deployment(2, &none)).await;
    write(&sessions, put("replicasets.apps", &owned(workload("set", 1, &none), "Deployment", "web"))).await;
    write(&sessions, put("pods", &owned(pod("default", "replica", "Running"), "ReplicaSet", "set"))).await;
    let mut node = Node::connect(&sessions, "n1", "n1").await.expect("a session");
    node.follow().await;
    assert!(node.get(markers::OVERLAP, "replica").is_some());

    let mut before = true;
    for (step, (change, expected)) in [
        (deployment(3, &none), true),
        (deployment(1, &none), false),
        (deployment(1, &stateless), true),
        (deployment(1, &none), false),
        (namespace(&stateless), true),
        (namespace(&none), false),
        (put("horizontalpodautoscalers.autoscaling", &autoscaler), true),
        (delete([AUTOSCALERS.key("default", "a")]), false),
    ]
    .into_iter()
    .enumerate()
    {
        node.assignments = 0;
        write(&sessions, change).await;
        node.follow().await;
        assert_eq!(node.get(markers::OVERLAP, "replica").is_some(), expected, "step {step}");
        assert_eq!(node.assignments, usize::from(expected != before), "step {step}");
        before = expected;
    }
}
