//! Tests stream sessions on the hollow runtime, where `cat` and every port echo their input and `false` fails.

use std::time::Duration;

use tokio::sync::watch;

use super::super::{MAX_QUEUED_FRAMES, dispatch};
use super::*;
use crate::host::LinuxHost;
use crate::runtime::contract::labels;
use crate::runtime::hollow::{HollowRuntime, PRIVATE_PORT};
use crate::runtime::images::builtin;
use crate::runtime::{ContainerConfig, PodSandboxConfig};
use crate::stats::endpoint::StatsSources;
use crate::store::Store;
use crate::store::checkpoint::KubeletCheckpoint;
use crate::util::stream_limiter::StreamLimiter;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A node with one pod, `u1`, that has a sandbox and the container `web`.
async fn node() -> (Arc<HollowRuntime>, Arc<StreamingServer>) {
    let hollow = Arc::new(HollowRuntime::new("c", "n"));
    let sandbox =
        PodSandboxConfig { name: "sandbox".into(), labels: labels("u1", label::SANDBOX), ..Default::default() };
    let sandbox_id = Some(hollow.run_pod_sandbox(&sandbox, None).await.expect("started"));
    let image = builtin::load_sample(&*hollow).await;
    let spec =
        ContainerConfig { name: "web".into(), image, labels: labels("u1", "web"), sandbox_id, ..Default::default() };
    let id = hollow.create_container(&spec).await.expect("created");
    hollow.start_container(&id).await.expect("started");
    let store = Arc::new(Store::new(KubeletCheckpoint::default(), "node-1", Default::default(), 110));
    let streams = Arc::new(StreamLimiter::default());
    let stats = Arc::new(StatsSources {
        runtime: hollow.clone(),
        store: store.clone(),
        proxy: Default::default(),
        streams: streams.clone(),
        host: Arc::new(LinuxHost::default()),
        data_dir: std::path::PathBuf::new(),
        pod_logs_dir: None,
        certificate: watch::channel(Default::default()).1,
        cache: Default::default(),
        usage: watch::channel(None).1,
        metrics: Some(|| "recorded 1\n".to_owned()),
    });
    let host_ips = watch::channel(vec![[192, 0, 2, 1].into()]).1;
    let runtime = hollow.clone();
    let proxy = Default::default();
    let server = StreamingServer { runtime, store, host_ips, proxy, streams, stats, agent: None };
    (hollow, Arc::new(server))
}

/// The master's end of one stream under test.
struct MasterEnd {
    down: mpsc::Sender<pb::StreamFrame>,
    up: mpsc::Receiver<pb::StreamFrame>,
    task: tokio::task::JoinHandle<Result<pb::StreamFrame, StreamSessionError>>,
}

impl MasterEnd {
    fn open(server: &Arc<StreamingServer>, open: pb::StreamOpen) -> Self {
        let (up, from) = mpsc::channel(MAX_QUEUED_FRAMES);
        let (to, down) = mpsc::channel(MAX_QUEUED_FRAMES);
        let server = server.clone();
        let response = tokio::spawn(async move { dispatch(&server, &open, FrameChannels { up, down }).await });
        Self { down: to, up: from, task: response }
    }

    async fn send(&self, data: &'static [u8], eof: bool) {
        let frame = pb::StreamFrame { channel: STDIN, data: Bytes::from_static(data), eof, ..Default::default() };
        self.down.send(frame).await.expect("taken");
    }

    async fn receive(&mut self) -> pb::StreamFrame {
        tokio::time::timeout(TIMEOUT, self.up.recv()).await.expect("in time").expect("a frame")
    }

    async fn finish(self) -> Result<pb::StreamFrame, StreamSessionError> {
        tokio::time::timeout(TIMEOUT, self.task).await.expect("in time").expect("no panic")
    }
}

fn pod(container: &str) -> pb::StreamOpen {
    pb::StreamOpen { pod: "web".into(), uid: "u1".into(), container: container.into(), ..Default::default() }
}

fn exec(container: &str, program: &str) -> pb::StreamOpen {
    let stdio = Some(pb::Stdio { stdin: true, stdout: true, ..Default::default() });
    pb::StreamOpen { exec: Some(pb::ExecOptions { command: vec![program.into()], stdio }), ..pod(container) }
}

fn connect(port: u32) -> pb::StreamOpen {
    pb::StreamOpen { connect: Some(pb::ConnectOptions { port, ..Default::default() }), ..pod("") }
}

fn data_frame(data: &'static [u8]) -> pb::StreamFrame {
    pb::StreamFrame { channel: DATA, data: Bytes::from_static(data), ..Default::default() }
}

fn started() -> pb::StreamFrame {
    pb::StreamFrame { started: true, credit: INPUT_WINDOW_FRAMES, ..Default::default() }
}

#[tokio::test]
async fn exec_and_attach_relay_input_output_and_exit_code() {
    let (hollow, server) = node().await;
    let mut master = MasterEnd::open(&server, exec("web", "cat"));
    assert_eq!(master.receive().await, started());
    let size = Some(pb::TerminalSize { width: 80, height: 24 });
    master.down.send(pb::StreamFrame { channel: RESIZE, size, ..Default::default() }).await.expect("taken");
    master.send(b"hello", false).await;
    assert_eq!(master.receive().await, data_frame(b"hello"));
    master.send(b"", true).await;
    assert_eq!(master.finish().await.expect("ended"), final_frame(Some(0)));
    assert_eq!(MasterEnd::open(&server, exec("web", "false")).finish().await.expect("ended"), final_frame(Some(1)));
    assert_eq!(hollow.execs(), 0);

    let attach = pb::StreamOpen { attach: Some(pb::AttachOptions::default()), ..pod("web") };
    let mut master = MasterEnd::open(&server, attach);
    assert_eq!(master.receive().await, started());
    master.send(b"there", false).await;
    assert_eq!(master.receive().await, data_frame(b"there"));
    master.send(b"", true).await;
    assert_eq!(master.finish().await.expect("ended"), final_frame(Some(0)));
}

#[tokio::test]
async fn input_that_has_been_read_is_credited() {
    let (_, server) = node().await;
    for open in [exec("web", "cat"), connect(80)] {
        let mut master = MasterEnd::open(&server, open);
        assert_eq!(master.receive().await, started());
        for _ in 0..CREDIT_FRAMES {
            master.send(b"x", false).await;
        }
        let credit = loop {
            let frame = master.receive().await;
            if frame.data.is_empty() {
                break frame.credit;
            }
        };
        assert_eq!(credit, CREDIT_FRAMES);
    }
}

#[tokio::test]
async fn exec_is_killed_when_the_master_disconnects() {
    let (hollow, server) = node().await;
    let mut master = MasterEnd::open(&server, exec("web", "cat"));
    assert_eq!(master.receive().await, started());
    assert_eq!(hollow.execs(), 1);
    // The task that serves the stream is dropped when the master's call ends.
    master.task.abort();
    let ended = async {
        while hollow.execs() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, ended).await.expect("it ends");

    let master = MasterEnd::open(&server, exec("web", "cat"));
    let MasterEnd { down, up, task: response } = master;
    drop((down, up));
    assert!(tokio::time::timeout(TIMEOUT, response).await.expect("in time").expect("no panic").is_err());
    assert_eq!(hollow.execs(), 0);
}

#[tokio::test]
async fn port_forward_relays_until_both_directions_close() {
    let (_, server) = node().await;
    let mut master = MasterEnd::open(&server, connect(80));
    assert_eq!(master.receive().await, started());
    master.send(b"over", false).await;
    assert_eq!(master.receive().await, data_frame(b"over"));
    master.send(b"", true).await;
    assert_eq!(master.receive().await, pb::StreamFrame { eof: true, ..data_frame(b"") });
    assert_eq!(master.finish().await.expect("ended"), final_frame(None));
}

#[tokio::test]
async fn a_proxy_reaches_nothing_that_listens_on_the_loopback_alone() {
    let (_, server) = node().await;
    let port = u32::from(PRIVATE_PORT);
    assert_eq!(MasterEnd::open(&server, connect(port)).receive().await, started(), "a forwarded port does");
    let proxy = |port| pb::ConnectOptions { port, verb: "get".into(), resource: "pods".into(), ..Default::default() };
    let open = |port| pb::StreamOpen { connect: Some(proxy(port)), ..pod("") };
    assert_eq!(MasterEnd::open(&server, open(80)).receive().await, started());
    let refused = MasterEnd::open(&server, open(port)).finish().await.expect_err("refused");
    assert!(refused.message.contains("nobody listens there"), "{refused:?}");
}

#[tokio::test]
async fn kubelet_api_is_served_over_a_stream() {
    let (_, server) = node().await;
    for (path, want) in [
        ("/healthz", "200 OK"),
        ("/metrics", "recorded 1"),
        ("/metrics/cadvisor", "machine_memory_bytes"),
        ("/metrics/resource", "node_cpu_usage_seconds_total"),
        ("/stats/summary", "\"nodeName\":\"node-1\""),
        ("/pods", "PodList"),
        ("/exec", "404 page not found"),
    ] {
        let open = pb::StreamOpen { itself: Some(pb::NodeOptions::default()), ..Default::default() };
        let mut master = MasterEnd::open(&server, open);
        assert_eq!(master.receive().await, started());
        let request = format!("GET {path} HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n");
        let frame = pb::StreamFrame { channel: STDIN, data: request.into(), ..Default::default() };
        master.down.send(frame).await.expect("taken");
        let mut response = String::new();
        loop {
            let frame = master.receive().await;
            response.push_str(&String::from_utf8_lossy(&frame.data));
            if frame.eof {
                break;
            }
        }
        assert!(response.contains(want), "{path}: {response}");
        master.send(b"", true).await;
        assert_eq!(master.finish().await.expect("ended"), final_frame(None));
    }
}

#[tokio::test]
async fn streams_to_missing_containers_or_over_the_limit_are_rejected() {
    let (_, server) = node().await;
    let nowhere = pb::StreamOpen { uid: "u2".into(), ..connect(80) };
    for (open, code, text) in [
        (exec("other", "cat"), 404, "container not found (\"other\")"),
        (exec("-sandbox-", "cat"), 404, "container not found"),
        (pb::StreamOpen { uid: "u2".into(), ..exec("web", "cat") }, 404, "container not found"),
        (nowhere, 404, "does not run"),
        (connect(70_000), 400, "no port"),
    ] {
        let refused = MasterEnd::open(&server, open).finish().await.expect_err("refused");
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(refused.message.contains(text), "{refused:?}");
    }
    let all: Vec<_> = std::iter::from_fn(|| server.streams.try_acquire("").ok()).collect();
    let refused = MasterEnd::open(&server, exec("web", "cat")).finish().await.expect_err("full");
    assert_eq!(refused.code, 503, "{refused:?}");
    drop(all);
}
