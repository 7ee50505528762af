//! Tests that a hundred concurrent streams through all masters, closed from either side, leak no resources.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, AttachParams, AttachedProcess, Portforwarder};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::support::{LocalTestCluster, eventually, eventually_async, text};
use crate::{IMAGE, KubectlWithContext, count_processes};

const EXECS: usize = 50;
const FORWARDS: usize = 50;
/// A Perl server that greets each client and keeps the connection open. It uses no modules, because the image has none.
const SERVER: &str = r#"socket(S,2,1,0)or die;bind(S,pack("S n x12",2,7000))or die;listen(S,128)or die;
while(accept(my $c,S)){syswrite($c,"hello");push @all,$c}"#;
/// The command line of the exec processes, which echo their input.
const ECHO_COMMAND: &str = "cat -u";

pub async fn check_no_leaks(local: &LocalTestCluster, kubectl: &KubectlWithContext<'_>) {
    let container = serde_json::json!({"name": "server", "image": IMAGE, "imagePullPolicy": "IfNotPresent",
        "command": ["perl", "-e", SERVER]});
    let pod = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "busy"},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}});
    let made = kubectl.output_with_stdin(&["apply", "-f", "-"], pod.to_string().as_bytes());
    assert!(made.status.success(), "{}", text(&made.stderr));
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/busy", "--timeout=180s"]);
    let path = "jsonpath={.status.containerStatuses[0].containerID}";
    let id = kubectl.ok(&["get", "pod", "busy", "-o", path]).trim_start_matches("docker://").to_owned();
    let masters = local.masters();

    // Warm up, so that pooled connections are part of the baseline.
    drop(open(local, &masters, masters.len(), masters.len()).await);
    eventually("the first ones have ended", || {
        let left = count_processes(&id, ECHO_COMMAND);
        if left == 0 { Ok(()) } else { Err(format!("{left} run")) }
    });
    eventually("the first streams have ended", || {
        let now = resource_counts(local, kubectl);
        let free = masters.iter().all(|master| now[&format!("streams of {master}")] == 0);
        // The node's one stream carries its metrics.
        if free && now["streams of the node"] == 1 { Ok(()) } else { Err(format!("{now:?}")) }
    });
    let before = median_counts(local, kubectl);

    let (mut execs, mut forwards) = open(local, &masters, EXECS, FORWARDS).await;
    assert_eq!(count_processes(&id, ECHO_COMMAND), EXECS);
    let during = resource_counts(local, kubectl);
    assert_eq!(during["streams of the node"], EXECS + FORWARDS + 1, "{during:?}");

    // Half of the clients disconnect.
    execs.truncate(EXECS / 2);
    forwards.truncate(FORWARDS / 2);
    eventually("their programs have ended, and no others", || {
        let left = count_processes(&id, ECHO_COMMAND);
        if left == EXECS / 2 { Ok(()) } else { Err(format!("{left} run")) }
    });
    for exec in &mut execs {
        exec.assert_echoes().await;
    }
    // The pod is deleted, and the other clients see their streams end.
    kubectl.ok(&["delete", "pod", "busy"]);
    for exec in &mut execs {
        until_end(&mut exec.from).await;
    }
    for forward in &mut forwards {
        until_end(&mut forward.stream).await;
    }
    drop((execs, forwards));
    eventually("nothing is left", || {
        let now = resource_counts(local, kubectl);
        let more: Vec<_> = now.iter().filter(|(what, count)| **count > before[*what]).collect();
        if more.is_empty() { Ok(()) } else { Err(format!("{more:?}, before {before:?}")) }
    });

    // The node dies, and every client sees its stream end, whichever master it uses.
    assert!(kubectl.output_with_stdin(&["apply", "-f", "-"], pod.to_string().as_bytes()).status.success());
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/busy", "--timeout=180s"]);
    let (execs, _) = open(local, &masters, masters.len(), 0).await;
    local.ok(&["local", "kill", "node-1"]);
    for mut exec in execs {
        until_end(&mut exec.from).await;
    }
    local.ok(&["local", "start", "node-1"]);
    eventually("no master holds a stream", || {
        let now = resource_counts(local, kubectl);
        let free = masters.iter().all(|master| now[&format!("streams of {master}")] == 0);
        if free { Ok(()) } else { Err(format!("{now:?}")) }
    });
}

struct ExecSession {
    _process: AttachedProcess,
    to: Box<dyn tokio::io::AsyncWrite + Unpin>,
    from: Box<dyn AsyncRead + Unpin>,
}

impl ExecSession {
    async fn assert_echoes(&mut self) {
        self.to.write_all(b"hello").await.expect("taken");
        expect_greeting(&mut self.from).await;
    }
}

struct PortForwardSession {
    _forwarder: Forwarder,
    stream: DuplexStream,
}

/// A port forwarder that is aborted on drop, like a client that is killed.
struct Forwarder(Portforwarder);

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Opens and verifies this many exec sessions and forwarded connections, spread over the masters.
async fn open(
    local: &LocalTestCluster,
    masters: &[String],
    execs: usize,
    forwards: usize,
) -> (Vec<ExecSession>, Vec<PortForwardSession>) {
    let mut pods = Vec::new();
    for master in masters {
        pods.push(Api::<Pod>::default_namespaced(local.client(master).await));
    }
    let open_exec = async |api: &Api<Pod>| {
        let params = AttachParams { stdin: true, stdout: true, stderr: false, ..AttachParams::default() };
        let mut process = eventually_async("a program runs", async || {
            api.exec("busy", ECHO_COMMAND.split(' '), &params).await.map_err(|error| error.to_string())
        })
        .await;
        let to = process.stdin().expect("stdin");
        let from = process.stdout().expect("stdout");
        let mut exec = ExecSession { to: Box::new(to), from: Box::new(from), _process: process };
        exec.assert_echoes().await;
        exec
    };
    let open_forward = async |api: &Api<Pod>| {
        let mut forwarder = eventually_async("a port is forwarded", async || {
            api.portforward("busy", &[7000]).await.map_err(|error| error.to_string())
        })
        .await;
        let mut stream = forwarder.take_stream(7000).expect("a stream");
        expect_greeting(&mut stream).await;
        PortForwardSession { _forwarder: Forwarder(forwarder), stream }
    };
    let next = |at: usize| &pods[at % pods.len()];
    futures::future::join(
        futures::future::join_all((0..execs).map(|at| open_exec(next(at)))),
        futures::future::join_all((0..forwards).map(|at| open_forward(next(at)))),
    )
    .await
}

async fn expect_greeting(from: &mut (impl AsyncRead + Unpin)) {
    let mut greeting = [0; 5];
    from.read_exact(&mut greeting).await.expect("an answer");
    assert_eq!(&greeting, b"hello");
}

async fn until_end(from: &mut (impl AsyncRead + Unpin)) {
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(crate::support::WAIT_TIMEOUT, from.read_to_end(&mut rest)).await;
    // An error also counts as the end of the stream.
    drop(ended.expect("the stream ends"));
}

/// Returns the median of each count over several samples. Probes and pooled connections come and go in an idle cluster,
/// so two samples seldom agree in all counts.
fn median_counts(local: &LocalTestCluster, kubectl: &KubectlWithContext<'_>) -> BTreeMap<String, usize> {
    const SAMPLES: usize = 5;
    let mut samples = BTreeMap::<String, Vec<usize>>::new();
    for (what, count) in (0..SAMPLES).flat_map(|_| resource_counts(local, kubectl)) {
        samples.entry(what).or_default().push(count);
    }
    let median = |mut counts: Vec<usize>| *counts.select_nth_unstable(SAMPLES / 2).1;
    samples.into_iter().map(|(what, counts)| (what, median(counts))).collect()
}

/// Returns the numbers of streams, tasks, sockets and pipes that the masters and the node hold.
fn resource_counts(local: &LocalTestCluster, kubectl: &KubectlWithContext<'_>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    let metric = |page: &str, name: &str| -> usize {
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        line.map_or(0, |value| value as usize)
    };
    for master in local.masters() {
        let page = KubectlWithContext { context: &master, ..*kubectl }.ok(&["get", "--raw", "/metrics"]);
        counts.insert(
            format!("streams of {master}"),
            metric(&page, "hactl_bound_used{setting=\"api-streaming-sessions\"}"),
        );
        counts.insert(format!("tasks of {master}"), metric(&page, "hactl_tasks"));
        counts.insert(format!("descriptors of {master}"), descriptors(local, &master));
    }
    let page = kubectl.ok(&["get", "--raw", "/api/v1/nodes/node-1/proxy/metrics"]);
    counts.insert("streams of the node".to_owned(), metric(&page, "hactl_kubelet_streams"));
    counts.insert("tasks of the node".to_owned(), metric(&page, "hactl_tasks"));
    counts.insert("descriptors of the node".to_owned(), descriptors(local, "node-1"));
    counts
}

/// Returns the number of sockets and pipes that one process of the cluster has open, without the connections between
/// masters. Raft opens one at any time, such as when a busy leader is late, and keeps it. A relayed stream has a task.
fn descriptors(local: &LocalTestCluster, name: &str) -> usize {
    let process = std::fs::read(local.dir().join(name).join("process.json")).expect("it was started");
    let process: serde_json::Value = serde_json::from_slice(&process).expect("JSON");
    let process = PathBuf::from(format!("/proc/{}", process["pid"]));
    let open = std::fs::read_dir(process.join("fd")).expect("it runs").flatten();
    let links = Vec::from_iter(open.filter_map(|entry| std::fs::read_link(entry.path()).ok()));

    let between_masters = peer_sockets(local, &process);
    let links = links.iter().map(|link| link.to_string_lossy()).filter(|link| !between_masters.contains(&**link));
    links.filter(|link| ["socket:", "pipe:"].iter().any(|kind| link.starts_with(kind))).count()
}

/// Returns the sockets that have a master's peer port at either end, as the links in `/proc/PID/fd` name them.
fn peer_sockets(local: &LocalTestCluster, process: &Path) -> BTreeSet<String> {
    let plan = local.plan();
    let masters = plan["masters"].as_array().expect("masters").iter();
    let ports = Vec::from_iter(masters.map(|master| format!(":{:04X}", master["peer"].as_u64().expect("a port"))));

    let table = std::fs::read_to_string(process.join("net/tcp")).expect("it runs");
    let rows = table.lines().map(|row| Vec::from_iter(row.split_whitespace()));
    let rows = rows.filter(|row| ports.iter().any(|port| row[1].ends_with(port) || row[2].ends_with(port)));
    rows.map(|row| format!("socket:[{}]", row[9])).collect()
}
