//! Objects that abort the masters or a node are quarantined, and no running pod notices. The abort is planted in debug
//! builds; see [`objects::quarantine::planted`].

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use objects::quarantine::{CRASH_LOG, planted};
use problem::{Code, Subject};
use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, KubectlRunner, READY, pod};
use crate::support::status::Status;
use crate::support::tools::TestToolsImage;
use crate::support::{LocalTestCluster, eventually, eventually_promptly, run, text};

const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
const NODE: &str = "node-1";
/// The `RestartSec` of `deploy/hactl.service`.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The time within which the cluster serves again and names the object.
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);

#[test]
fn objects_that_abort_hactl_are_quarantined_and_can_be_deleted() {
    let _tools = TestToolsImage::load();
    let environment = vec![("HACTL_MUTANT".to_owned(), planted::MUTANT.to_owned())];
    let cluster = &LocalTestCluster::up_with_environment(LocalTestCluster::fresh(), 3, 1, &[], environment);
    let kubectl = &KubectlRunner(cluster.kubeconfig());
    let bystander = start_pod(kubectl, "bystander");

    std::thread::scope(|scope| {
        let mut supervisors = Vec::new();
        for name in MASTERS.into_iter().chain([NODE]) {
            let (supervisor, stopped) = mpsc::channel();
            supervisors.push(supervisor);
            scope.spawn(move || supervise(cluster, name, &stopped));
        }

        let subject = Subject::object("Pod", "default", "fatal-to-masters");
        quarantine_running_pod(cluster, kubectl, &subject.name, planted::MASTER_MARKER, &subject);
        quarantine_running_pod(cluster, kubectl, "fatal-to-the-node", planted::NODE_MARKER, &Subject::node(NODE));
    });

    assert!(is_running(&bystander));
    assert_eq!(kubectl.get("pod/bystander", "{.status.containerStatuses[0].restartCount}"), "0");
    eventually("nothing is quarantined", || status(cluster)?.check_absent(Code::ObjectQuarantined));
}

fn quarantine_running_pod(
    cluster: &LocalTestCluster,
    kubectl: &KubectlRunner,
    name: &str,
    marker: &str,
    subject: &Subject,
) {
    let container = start_pod(kubectl, name);
    let marked_at = Instant::now();
    // The master may abort before it responds.
    let _ = kubectl.try_run("annotate pod", &[name, &format!("note={marker}")]);

    eventually_promptly("all masters serve, and the status names the pod", || {
        for master in MASTERS {
            // A Table is built from the parsed pods.
            kubectl.try_run("get pods --request-timeout=5s --context", &[master])?;
        }
        status(cluster)?.find(Code::ObjectQuarantined, subject, &[&format!("pods/default/{name}")])
    });
    assert!(marked_at.elapsed() < RECOVERY_LIMIT, "{name}: recovered after {:?}", marked_at.elapsed());
    let crashes = crash_counts(cluster);
    start_pod(kubectl, &format!("after-{name}"));
    assert!(is_running(&container), "{name} was stopped");

    kubectl.run("delete pod --timeout=60s", &[name]);
    eventually("its container stops", || if is_running(&container) { Err("it runs") } else { Ok(()) });
    assert_eq!(crash_counts(cluster), crashes);
}

/// Restarts a process whenever it has ended, as systemd does, until the sender of `stopped` is dropped.
fn supervise(cluster: &LocalTestCluster, name: &str, stopped: &mpsc::Receiver<()>) {
    while stopped.recv_timeout(RESTART_DELAY) == Err(RecvTimeoutError::Timeout) {
        let record = std::fs::read(cluster.dir().join(name).join("process.json")).expect("a process record");
        let record: Value = serde_json::from_slice(&record).expect("JSON");
        if std::fs::read_link(format!("/proc/{}/exe", record["pid"])).is_err() {
            // It fails if the process aborts again.
            cluster.hactl(&["local", "start", name]);
        }
    }
}

/// Creates a pod, waits until it is Ready, and returns the ID of its container.
fn start_pod(kubectl: &KubectlRunner, name: &str) -> String {
    kubectl.create(&[pod(name, IDLE, json!({}), json!({}))]);
    let pod = format!("pod/{name}");
    kubectl.wait_for(&pod, READY, "True");
    kubectl.get(&pod, "{.status.containerStatuses[0].containerID}").replace("docker://", "")
}

fn is_running(container: &str) -> bool {
    !run("docker", &["ps", "--quiet", "--filter", &format!("id={container}")]).trim().is_empty()
}

fn status(cluster: &LocalTestCluster) -> Result<Status, String> {
    let output = cluster.hactl(&["cluster", "status", "-o", "json"]);
    Status::parse(&[text(&output.stdout), text(&output.stderr)].concat())
}

fn crash_counts(cluster: &LocalTestCluster) -> Vec<Option<usize>> {
    let paths = MASTERS.into_iter().chain([NODE]).map(|name| cluster.dir().join(name).join(CRASH_LOG));
    paths.map(|path| std::fs::read_to_string(path).ok().map(|log| log.lines().count())).collect()
}
