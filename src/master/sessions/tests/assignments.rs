//! Tests that one tenant's objects cannot cut a node off from its master or from other tenants' pods.

use std::collections::BTreeSet;

use prost::Message as _;
use state::resource::{EVENTS, PODS};
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::sessions::assignment::AssignmentTracker;
use crate::sessions::feed::AssignmentFeed;

const MEGABYTE: usize = 1_000_000;

/// Stores a ConfigMap of `tenant`. It is padded with spaces, which is much faster than serializing a long string.
fn config_map(name: &str, bytes: usize) -> Command {
    let mut command = put("configmaps", &json!({"metadata": {"name": name, "namespace": "tenant", "uid": name}}));
    if let Some(state::op::OpKind::Put(put)) = &mut command.ops[0].kind {
        put.body = [&put.body[..], &vec![b' '; bytes]].concat().into();
    }
    command
}

fn pod_with_maps(name: &str, phase: &str, maps: std::ops::Range<usize>) -> Value {
    let mut pod = pod("tenant", name, phase);
    pod["spec"]["volumes"] = maps.map(|at| json!({"name": "v", "configMap": {"name": format!("m{at}")}})).collect();
    pod
}

/// A fake kubelet that tracks the objects in its assignments.
struct AssignmentTestKubelet {
    sessions: SessionManager,
    _senders: SessionWatchSenders,
    up: mpsc::Sender<Result<pb::NodeMessage, Status>>,
    down: MasterMessageStream,
    /// The currently assigned objects, as `resource/name`.
    objects: BTreeSet<String>,
    received_bytes: usize,
    largest_message_bytes: usize,
}

impl AssignmentTestKubelet {
    async fn connect(commands: impl IntoIterator<Item = Command>) -> Self {
        let (sessions, _senders) = sessions(cluster());
        for command in commands {
            assert_eq!(sessions.replica().propose(command).await.expect("a leader").rejection, None);
        }
        let (up, messages) = mpsc::channel(8);
        let node_json = json!({"status": node_status("192.0.2.1", "n1")}).to_string().into();
        let hello = pb::Hello {
            node: "n1".into(),
            uid: "n1".into(),
            node_json,
            wire_version: rpc::version::WIRE,
            ..Default::default()
        };
        up.send(Ok(pb::NodeMessage { message: Some(Up::Hello(hello)) })).await.expect("room");
        let down = sessions.open("n1".into(), "n1".into(), ReceiverStream::new(messages)).await.expect("a session");
        Self { sessions, _senders, up, down, objects: BTreeSet::new(), received_bytes: 0, largest_message_bytes: 0 }
    }

    async fn write(&self, command: Command) {
        assert_eq!(self.sessions.replica().propose(command).await.expect("a leader").rejection, None);
    }

    async fn send_heartbeat(&self) {
        let heartbeat = pb::NodeMessage { message: Some(Up::Heartbeat(pb::Heartbeat::default())) };
        self.up.send(Ok(heartbeat)).await.expect("an open session");
    }

    async fn receive(&mut self) -> Down {
        let message = self.down.next().await.expect("an open session").expect("no error");
        self.received_bytes += message.encoded_len();
        self.largest_message_bytes = self.largest_message_bytes.max(message.encoded_len());
        if let Some(Down::Assignment(part)) = &message.message {
            let text = |name: &pb::ObjectName| format!("{}/{}", name.resource, name.name);
            for name in &part.removed {
                self.objects.remove(&text(name));
            }
            self.objects.extend(part.objects.iter().filter_map(|object| object.name.as_ref()).map(text));
        }
        message.message.expect("a message")
    }

    /// Receives complete assignments until `is_done` holds. If it never does, the session times out and fails the test.
    async fn until(&mut self, is_done: impl Fn(&Self) -> bool) {
        self.send_heartbeat().await;
        while !(matches!(self.receive().await, Down::Assignment(part) if !part.is_partial) && is_done(self)) {}
    }

    fn has(&self, object: &str) -> bool {
        self.objects.contains(object)
    }

    fn count(&self, resource: &str) -> usize {
        self.objects.iter().filter(|object| object.starts_with(resource)).count()
    }
}

#[tokio::test(start_paused = true)]
async fn pods_beyond_a_budget_wait_alone_and_start_when_they_fit() {
    let maps = (0..45).map(|at| config_map(&format!("m{at}"), MEGABYTE));
    let pods = [
        pod_with_maps("large", "Pending", 0..45),
        pod_with_maps("first", "Pending", 0..15),
        pod_with_maps("second", "Pending", 15..30),
        pod_with_maps("third", "Pending", 30..45),
        pod_with_maps("sharing", "Pending", 0..15),
        pod_with_maps("many", "Pending", 100..4200),
        pod("other", "bystander", "Pending"),
    ];
    let mut node = AssignmentTestKubelet::connect(maps.chain(pods.iter().map(|pod| put("pods", pod)))).await;
    node.until(|_| true).await;
    assert_eq!((node.count("pods/"), node.count("configmaps/")), (7, 30));
    let waiting = Vec::from_iter(node.objects.iter().filter_map(|object| object.strip_prefix("overbudgetpods/")));
    assert_eq!(waiting, ["large", "many", "third"]);
    assert!(node.largest_message_bytes < 2 * MEGABYTE);

    // Withheld objects are not watched.
    for at in 30..45 {
        node.write(config_map(&format!("m{at}"), 10)).await;
    }
    node.until(|node| !node.has("overbudgetpods/third")).await;
    assert_eq!(node.count("configmaps/"), 45);
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_whose_config_maps_grow_stays_assigned() {
    let maps = (0..21).map(|at| config_map(&format!("m{at}"), 10));
    let pod = put("pods", &pod_with_maps("growing", "Running", 0..21));
    let mut node = AssignmentTestKubelet::connect(maps.chain([pod])).await;
    assert!(matches!(node.receive().await, Down::Welcome(_)));
    node.until(|_| true).await;
    for at in 0..20 {
        node.write(config_map(&format!("m{at}"), MEGABYTE)).await;
    }
    node.until(|node| node.has("overbudgetpods/growing") && node.count("configmaps/") == 17).await;
    assert!(node.has("pods/growing") && node.has("configmaps/m20"), "{:?}", node.objects);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_overtake_an_assignment() {
    let maps = (0..8).map(|at| config_map(&format!("m{at}"), MEGABYTE));
    let mut node =
        AssignmentTestKubelet::connect(maps.chain([put("pods", &pod_with_maps("a", "Running", 0..8))])).await;
    while !matches!(node.receive().await, Down::Assignment(_)) {}
    node.send_heartbeat().await;
    // In virtual time this returns when all other tasks are idle.
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(matches!(node.receive().await, Down::HeartbeatAck(_)));
}

#[tokio::test(start_paused = true)]
async fn a_config_map_that_changes_constantly_delays_only_its_namespace() {
    let mut node = AssignmentTestKubelet::connect([put("pods", &pod_with_maps("a", "Running", 0..1))]).await;
    let start = tokio::time::Instant::now();
    for round in 0..40 {
        node.write(config_map("m0", MEGABYTE + round)).await;
        let name = format!("bystander-{round}");
        node.write(put("pods", &pod("other", &name, "Pending"))).await;
        node.until(|node| node.has(&format!("pods/{name}"))).await;
    }
    assert_eq!(start.elapsed(), Duration::ZERO, "virtual time");
    assert!(node.received_bytes < 20 * MEGABYTE, "{}", node.received_bytes);
    let before = node.received_bytes;
    node.until(|node| node.received_bytes > before + MEGABYTE).await;
}

#[tokio::test(start_paused = true)]
async fn pods_beyond_the_budget_of_their_namespace_are_withheld_with_an_event() {
    let padded = |name: String, phase: &str| {
        let mut command = put("pods", &pod("tenant", &name, phase));
        if let Some(state::op::OpKind::Put(put)) = &mut command.ops[0].kind {
            put.body = [&put.body[..], &vec![b' '; MEGABYTE]].concat().into();
        }
        command
    };
    let running = (0..26).map(|at| padded(format!("running-{at}"), "Running"));
    let waiting = [pod("tenant", "waiting", "Pending"), pod("other", "bystander", "Pending")];
    let mut state = cluster();
    for command in waiting.iter().map(|pod| put("pods", pod)).chain(running) {
        state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &command);
    }
    let (sessions, _senders) = sessions(state);
    let (down, mut parts) = mpsc::channel(100);
    let assigned = AssignmentTracker::default();
    let feed =
        AssignmentFeed { sessions: sessions.clone(), node: "n1".into(), uid: "n1".into(), tracker: assigned, down };
    let _feed = AbortOnDropHandle::new(tokio::spawn(feed.run(sessions.state())));
    let mut full = parts.recv().await.expect("an assignment");
    while full.is_partial {
        let next = parts.recv().await.expect("the next part");
        full = pb::Assignment { objects: [full.objects, next.objects].concat(), ..next };
    }
    let names = Vec::from_iter(full.objects.iter().filter_map(|object| Some(object.name.as_ref()?.name.as_str())));
    assert_eq!((names.len(), names.contains(&"waiting")), (27, false));
    let mut events = sessions.replica().watch(WatchFilter::resource(EVENTS), full.revision);
    let batch = tokio::time::timeout(Duration::from_secs(60), events.next()).await.expect("an Event").expect("a batch");
    assert!(batch.events[0].key.name.starts_with("waiting."));
}

#[test]
fn a_panic_fails_one_item() {
    assert_eq!(catch_panic(&"item", || -> u8 { panic!("a bug") }), None);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_acknowledged_while_writes_and_assignments_wait() {
    let mut kubelet = AssignmentTestKubelet::connect([]).await;
    let sessions = kubelet.sessions.clone();
    let other_work = sessions.0.turns.acquire_many(MAX_RUNNABLE_WORK as u32).await.expect("an open semaphore");
    kubelet.write(put("pods", &pod("tenant", "web", "Pending"))).await;
    let status =
        pb::PodStatus { namespace: "tenant".into(), name: "web".into(), uid: "web".into(), status_json: "{}".into() };
    let write = pb::Write { id: 1, write: Some(pb::write::Write::PodStatus(status)) };
    kubelet.up.send(Ok(pb::NodeMessage { message: Some(Up::Write(write)) })).await.expect("an open session");
    let mut codes = Vec::new();
    for _ in 0..2 * HEARTBEAT_TIMEOUT.as_secs() {
        tokio::time::advance(Duration::from_secs(1)).await;
        kubelet.send_heartbeat().await;
        loop {
            match kubelet.receive().await {
                Down::HeartbeatAck(_) => break,
                Down::WriteResult(result) => codes.push(result.code),
                _ => {}
            }
        }
        assert_eq!(sessions.0.deps.heartbeats.age("n1"), Some(Duration::ZERO));
    }
    assert_eq!((codes, kubelet.objects.contains("pods/web")), (vec![429], false));
    drop(other_work);
    while !kubelet.objects.contains("pods/web") {
        kubelet.receive().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_quarantine_unassigns_no_pod_and_does_not_pass_for_an_absent_config_map() {
    objects::quarantine::load(&"fatal-pod  tenant\nm9000  tenant\n".repeat(2));
    let pods = [pod_with_maps("fatal-pod", "Running", 0..1), pod_with_maps("user", "Running", 9000..9002)];
    let maps = ["m0", "m9000", "m9001"].map(|name| config_map(name, 10));
    let commands = maps.into_iter().chain(pods.iter().map(|pod| put("pods", pod)));
    let mut node = AssignmentTestKubelet::connect(commands).await;
    node.until(|_| true).await;

    let expected =
        ["configmaps/m9001", "overbudgetpods/fatal-pod", "overbudgetpods/user", "pods/fatal-pod", "pods/user"];
    assert_eq!(Vec::from_iter(&node.objects), expected);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_new_pod_does_not_wait_for_other_reconnecting_nodes() {
    for is_bound_first in [true, false] {
        let bind = put("pods", &pod("tenant", "web", "Pending"));
        let mut kubelet = AssignmentTestKubelet::connect(is_bound_first.then(|| bind.clone())).await;
        let sessions = kubelet.sessions.clone();
        let turns = &sessions.0.full_assignment_turns;
        let _other_nodes = turns.try_acquire_many(MAX_RUNNABLE_FULL_ASSIGNMENTS as u32).expect("nothing has run");
        if !is_bound_first {
            kubelet.write(bind).await;
        }
        kubelet.until(|kubelet| kubelet.has("pods/web")).await;
    }
}

/// A node takes the removal of an unfinished pod for a forced deletion.
#[tokio::test(start_paused = true)]
async fn a_pod_stays_assigned_during_its_grace_period_even_beyond_the_budget() {
    let terminating = (0..30).map(|at| {
        let mut pod = pod("tenant", &format!("p{at}"), "Running");
        pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(300);
        let mut command = put("pods", &pod);
        if let Some(state::op::OpKind::Put(put)) = &mut command.ops[0].kind {
            put.body = [&put.body[..], &vec![b' '; MEGABYTE]].concat().into();
        }
        command
    });
    let waiting = put("pods", &pod("tenant", "waiting", "Pending"));
    let mut node = AssignmentTestKubelet::connect(terminating.chain([waiting])).await;
    node.until(|_| true).await;
    assert_eq!((node.count("pods/"), node.has("pods/waiting")), (30, false));

    let ops = vec![StoreTransactionOp::delete(PODS.key("tenant", "p0"))];
    node.write(Command { ops, ..Command::default() }).await;
    node.until(|node| !node.has("pods/p0")).await;
    assert_eq!(node.count("pods/"), 29);
}
