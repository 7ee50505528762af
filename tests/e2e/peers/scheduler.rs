//! The unmodified kube-scheduler as a second scheduler, with only the permissions of `system:kube-scheduler`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

use serde_json::{Value, json};

use crate::fixtures::pods::{KubectlRunner, READY};
use crate::support::LocalTestCluster;

const NAME: &str = "second";

/// A kube-scheduler process. If the test fails, its log is printed.
struct KubeSchedulerProcess {
    process: Child,
    log: PathBuf,
}

impl KubeSchedulerProcess {
    fn start(cluster: &LocalTestCluster, program: PathBuf) -> Self {
        let [kubeconfig, config, log] =
            ["kubeconfig", "json", "log"].map(|end| cluster.dir().join(format!("{NAME}.{end}")));
        let admin = KubectlRunner(cluster.kubeconfig()).run("config view --raw --flatten --minify -o json", &[]);
        let mut credentials: Value = serde_json::from_str(&admin).expect("a kubeconfig");
        credentials["users"][0]["user"]["as"] = "system:kube-scheduler".into();
        fs::write(&kubeconfig, credentials.to_string()).expect("written");
        let settings = json!({
            "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": kubeconfig}, "profiles": [{"schedulerName": NAME}],
        });
        fs::write(&config, settings.to_string()).expect("written");
        let mut command = Command::new(program);
        command.args(["--secure-port=0", "--config"]).arg(config).stderr(File::create(&log).expect("a log file"));
        Self { process: command.spawn().expect("kube-scheduler starts"), log }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_else(|error| error.to_string())
    }
}

impl Drop for KubeSchedulerProcess {
    fn drop(&mut self) {
        let ended = self.process.kill().and_then(|()| self.process.wait());
        if std::thread::panicking() {
            eprintln!("--- kube-scheduler ({ended:?})\n{}", self.log());
        }
    }
}

/// Returns a pod for the second scheduler. `spec` holds additional fields.
fn pod(name: &str, mut spec: Value) -> Value {
    spec["schedulerName"] = NAME.into();
    spec["containers"] = json!([{"name": "main", "image": "hactl.local/sample:1"}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

#[test]
#[ignore = "run by `make test-long SUITE=peers`"]
fn kube_scheduler_places_pods_as_a_second_scheduler() {
    let program = super::install("kubernetes-server=1.34.3").join("kube-scheduler");
    let cluster = LocalTestCluster::up(1, 1);
    let kubectl = KubectlRunner(cluster.kubeconfig());
    let scheduler = KubeSchedulerProcess::start(&cluster, program);
    kubectl.create(&[
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}),
        pod("plain", json!({})),
        pod("stateful", json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]})),
        pod("selective", json!({"nodeSelector": {"disk": "ssd"}})),
    ]);
    kubectl.wait_for("pod/selective", "{.status.conditions[?(@.type=='PodScheduled')].reason}", "Unschedulable");
    kubectl.run("label nodes --all disk=ssd", &[]);
    for name in ["plain", "stateful", "selective"] {
        kubectl.wait_for(&format!("pod/{name}"), READY, "True");
        let events = format!("events --field-selector=reason=Scheduled,involvedObject.name={name}");
        kubectl.wait_for(&events, "{.items[*].reportingComponent}", NAME);
    }
    assert_ne!(kubectl.get("lease/kube-scheduler -n kube-system", "{.spec.holderIdentity}"), "");
    let log = scheduler.log();
    assert!(!["Failed to watch", "Server rejected event"].iter().any(|text| log.contains(text)), "{log}");
}
