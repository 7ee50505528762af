//! Tests of the start of a session, and of the heartbeat interval on a master with many nodes.

use futures::FutureExt as _;

use super::*;
use crate::leader::overload::extra_interval_seconds;

/// The two ends of a node's session.
struct TestSession {
    up: mpsc::Sender<Result<pb::NodeMessage, Status>>,
    down: MasterMessageStream,
}

impl TestSession {
    async fn open(sessions: &SessionManager, name: &str) -> Self {
        Self::open_with(sessions, name, pb::Hello::default()).await
    }

    async fn open_with(sessions: &SessionManager, name: &str, hello: pb::Hello) -> Self {
        let (up, messages) = mpsc::channel(1);
        let hello = pb::Hello { node: name.into(), uid: name.into(), wire_version: rpc::version::WIRE, ..hello };
        up.send(Ok(pb::NodeMessage { message: Some(Up::Hello(hello)) })).await.expect("room");
        let down = sessions.open(name.into(), name.into(), ReceiverStream::new(messages)).await.expect("a session");
        Self { up, down }
    }

    /// Sends a heartbeat and returns its acknowledgement.
    async fn heartbeat(&mut self, extra_interval_seconds: u32) -> pb::HeartbeatAck {
        let heartbeat = Up::Heartbeat(pb::Heartbeat { extra_interval_seconds, ..Default::default() });
        self.up.send(Ok(pb::NodeMessage { message: Some(heartbeat) })).await.expect("an open session");
        loop {
            let received = self.down.next().await.expect("an open session").expect("no error");
            if let Some(Down::HeartbeatAck(ack)) = received.message {
                return ack;
            }
        }
    }

    /// Reports every ping as failed, in the name of the node `witness`.
    async fn fail_pings(&mut self, witness: &str) {
        while let Some(received) = self.down.next().await {
            let Some(Down::Ping(request)) = received.expect("no error").message else { continue };
            let node = request.targets[0].node.clone();
            let results = vec![pb::PingResult { node, witness: witness.into(), ..Default::default() }];
            let response = Up::Ping(pb::PingResponse { id: request.id, results });
            self.up.send(Ok(pb::NodeMessage { message: Some(response) })).await.expect("an open session");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_senior_witness_is_always_asked_and_no_node_responds_in_its_name() {
    let mut state = cluster();
    let names = Vec::from_iter((1..=8).map(|number| format!("node-{number}")));
    for name in &names {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        store(&mut state, "nodes", &json!({"metadata": {"name": name, "uid": name}, "status": status}));
    }
    let (sessions, _senders) = sessions(state);
    let mut open = Vec::new();
    for name in &names {
        open.push(TestSession::open(&sessions, name).await);
    }

    let addresses = vec!["10.244.1.2".to_owned()];
    let target = pb::PingTarget { node: "n1".into(), addresses, witness: "node-8".into(), ..Default::default() };
    let senders = Mutex::new(Vec::new());
    let rounds = sessions.run_pings(|results| {
        senders.lock().extend(results.into_iter().map(|result| result.witness));
        std::future::ready(vec![target.clone()])
    });
    let nodes = futures::future::join_all(open.iter_mut().map(|session| session.fail_pings("node-8")));
    let one_round = tokio::time::timeout(Duration::from_millis(700), futures::future::join(rounds, nodes));
    one_round.await.expect_err("the rounds never end");

    let mut senders = senders.into_inner();
    senders.sort();
    assert_eq!(senders, ["node-2", "node-3", "node-4", "node-8"]);
}

#[tokio::test(start_paused = true)]
async fn the_interval_grows_only_beyond_500_nodes() {
    let mut state = cluster();
    let names = Vec::from_iter((1..=501).map(|number| format!("node-{number}")));
    names.iter().for_each(|name| store(&mut state, "nodes", &json!({"metadata": {"name": name, "uid": name}})));
    let (sessions, _senders) = sessions(state);
    let mut open = Vec::new();
    for name in &names {
        open.push(TestSession::open(&sessions, name).await);
        assert_eq!(open[0].heartbeat(0).await.extra_interval_seconds, u32::from(open.len() > 500), "{name}");
    }
    assert_eq!([1000, 1001, 2500, 10_000].map(extra_interval_seconds), [1, 2, 4, 4]);

    let new_leader = NodeHeartbeats::default();
    new_leader.start_grace_period(&sessions.state());
    tokio::time::advance(Duration::from_secs(3)).await;
    assert_eq!(new_leader.ages_ms()["node-1"], 2000, "a new leader allows for the longer interval");
}

#[tokio::test(start_paused = true)]
async fn silence_counts_from_the_end_of_the_announced_interval_on_every_master() {
    for (announced_seconds, silent_seconds) in [(0, 6), (3, 3), (u32::MAX, 2)] {
        let (sessions, _senders) = sessions(cluster());
        let mut session = TestSession::open(&sessions, "n1").await;
        session.heartbeat(announced_seconds).await;
        let own = &sessions.0.deps.heartbeats;
        let other = NodeHeartbeats::default();
        // A lapse of the leader lease does not shorten the interval.
        own.exclude_outage(Duration::from_millis(100));
        other.record_report(&own.report(sessions.nodes()));
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!(
            [own.age("n1"), other.age("n1")],
            [Some(Duration::from_secs(silent_seconds)); 2],
            "{announced_seconds}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_request_does_not_overtake_the_welcome() {
    let (sessions, _senders) = sessions(cluster());
    let mut session = TestSession::open(&sessions, "n1").await;
    // The session's task has not run yet, because the runtime has one thread.
    let request = sessions.open_stream(pb::StreamOpen { node: "n1".into(), ..Default::default() });
    assert!(request.now_or_never().is_none(), "the request waits for the node");
    let first = session.down.next().await.expect("an open session").expect("no error");
    assert!(matches!(first.message, Some(Down::Welcome(_))), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn only_a_ready_node_that_resumes_in_the_same_epoch_registers_later() {
    let mut state = cluster();
    store(&mut state, "nodes", &json!({"metadata": {"name": "unready", "uid": "unready"}}));
    let (sessions, _senders) = sessions(state);
    let _other = TestSession::open(&sessions, "n2").await;
    for (node, epoch, resumes, delay_ms) in
        [("n1", 1, true, 10), ("n1", 1, false, 0), ("n1", 0, true, 0), ("unready", 1, true, 0)]
    {
        let resume = resumes.then(pb::Resume::default);
        let hello = pb::Hello { node: node.into(), epoch, resume, ..Default::default() };
        assert_eq!(sessions.repeat_delay_ms(&sessions.state(), &hello), delay_ms, "{hello:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_falls_silent_after_it_resumes_is_not_registered() {
    let (sessions, _senders) = sessions(cluster());
    let _other = TestSession::open(&sessions, "n2").await;
    let revision = || sessions.state().get(&Key::node("n1")).expect("a Node").revision;
    let before = revision();

    let mut node = json!({"metadata": {"name": "n1"}, "status": node_status("192.0.2.1", "n1")});
    node["status"]["nodeInfo"]["kernelVersion"] = "newer".into();
    let resume = Some(pb::Resume::default());
    let hello = pb::Hello { epoch: 1, resume, node_json: node.to_string().into(), ..Default::default() };
    let mut session = TestSession::open_with(&sessions, "n1", hello).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(revision(), before);

    session.heartbeat(0).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(revision() > before);
}

#[tokio::test(start_paused = true)]
async fn the_hello_of_a_failed_node_is_no_heartbeat() {
    let mut state = cluster();
    let node = json!({
        "metadata": {"name": "failed", "uid": "failed"},
        "spec": {"taints": [{"key": control::failover::health::UNSTEADY, "effect": "PreferNoSchedule"}]},
        "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]},
    });
    store(&mut state, "nodes", &node);
    let (sessions, _senders) = sessions(state);
    let heartbeats = &sessions.0.deps.heartbeats;

    let _ready = TestSession::open(&sessions, "n1").await;
    let mut failed = TestSession::open(&sessions, "failed").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!([heartbeats.age("n1"), heartbeats.age("failed")], [Some(Duration::from_secs(1)), None]);

    failed.heartbeat(0).await;
    assert_eq!(heartbeats.age("failed"), Some(Duration::ZERO));
}
